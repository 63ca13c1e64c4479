//! The slow tests of the command, which `cargo xtask nightly` runs on every store.

mod bench;
mod dialling;
mod doctor;
#[path = "../support/examined.rs"]
mod examined;
mod examples;
mod frameworks;
mod history;
mod maintenance;
mod many;
mod mixed_fleet;
mod python;
mod recipes;
mod released;
#[path = "../support/mod.rs"]
mod support;
mod suspend;
mod torture;
