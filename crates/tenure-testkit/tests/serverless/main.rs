//! The quick tests that need no server: the simulators and the history checker.

mod cas;
mod chaos;
mod judge;
mod model;
mod sim;
mod simulator;
#[path = "../support/mod.rs"]
mod support;
mod votes;
mod wire_checks;
