//! The cases that [`suite`](../suite.rs) leaves to the nightly run: lock variants, other transports, and expensive
//! cases.

#[path = "../contenders/mod.rs"]
mod contenders;

use std::process::ExitCode;

use tenure_testkit::suite::{When, main_where};

fn main() -> ExitCode {
    main_where(contenders::CONTENDERS, contenders::quick, |test| {
        test.when == When::Nightly && !test.is_repetition
    })
}
