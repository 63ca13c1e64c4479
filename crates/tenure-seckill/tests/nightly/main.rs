//! The flash sale's slow tests, which `cargo xtask nightly` runs.

#[path = "../support/mod.rs"]
mod support;

mod bench;
mod browser;
mod dashboard;
mod dead_node;
mod kills;
mod programs;
mod released;
mod search;
