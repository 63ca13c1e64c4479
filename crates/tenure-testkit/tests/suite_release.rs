//! The large cases on the transports and lock variants that the nightly run omits.

mod contenders;

use std::process::ExitCode;

use tenure_testkit::suite::main_where;

fn main() -> ExitCode {
    main_where(contenders::CONTENDERS, contenders::quick, |test| test.is_repetition)
}
