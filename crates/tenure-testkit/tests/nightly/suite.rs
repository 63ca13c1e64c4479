//! The cases that [`suite`](../suite.rs) leaves to the nightly tests: in guises, behind other transports, and the expensive ones.

#[path = "../contenders/mod.rs"]
mod contenders;

use std::process::ExitCode;

use tenure_testkit::suite::{When, main_at};

fn main() -> ExitCode {
    main_at(When::Nightly, contenders::CONTENDERS, contenders::quick)
}
