//! The flash sale's slow tests, which `cargo xtask nightly` runs.

#[path = "../support/mod.rs"]
mod support;

mod browser;
mod buyer_page;
mod dashboard;
mod dead_node;
#[path = "../../../tenure-testkit/tests/support/releases.rs"]
mod releases;
mod search;
mod slow_database;

mod compatibility {
    mod mixed_fleet;
}

mod load {
    mod bench;
    mod demo;
}

mod release {
    mod alone {
        mod kills;
    }
}
