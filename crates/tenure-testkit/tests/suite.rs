//! Every engine against every case of the suite that is quick.

mod contenders;

use std::process::ExitCode;

use tenure_testkit::suite::{When, main_at};

fn main() -> ExitCode {
    main_at(When::Quick, contenders::CONTENDERS, contenders::quick)
}
