//! Runs the quick cases of the conformance suite on every engine.

mod contenders;

use std::process::ExitCode;

use tenure_testkit::suite::{When, main_at};

fn main() -> ExitCode {
    main_at(When::Quick, contenders::CONTENDERS, contenders::quick)
}
