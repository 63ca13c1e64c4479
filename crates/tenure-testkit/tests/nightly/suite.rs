//! The cases that [`suite`](../suite.rs) leaves to the nightly run: lock variants, other transports, and expensive
//! cases.

#[path = "../contenders/mod.rs"]
mod contenders;

use std::process::ExitCode;

use tenure_testkit::suite::{When, main_at};

fn main() -> ExitCode {
    main_at(When::Nightly, contenders::CONTENDERS, contenders::quick)
}
