//! The quick tests that need no server: the simulators, the history checker and SQLite.

mod cas;
mod chaos;
mod judge;
mod model;
mod sim;
mod simulator;
mod sqlite;
#[path = "../support/mod.rs"]
mod support;
mod votes;
