//! The slow tests of the command, which `cargo xtask nightly` runs on every store.

mod cron;
mod dialling;
mod doctor;
#[path = "../support/examined.rs"]
mod examined;
mod examples;
mod how_locks_work;
mod recipes;
mod rejected_certificates;
#[path = "../../../tenure-testkit/tests/support/releases.rs"]
mod releases;
mod restore;
mod slow_replies;
#[path = "../support/mod.rs"]
mod support;
mod suspend;
mod torture;
#[path = "../support/tortured.rs"]
mod tortured;

mod compatibility {
    mod frameworks;
    mod mixed_fleet;
    pub(crate) mod python;
    mod released;
}

mod load {
    mod bench;
    pub(crate) mod cron;
    mod cron_status;
    pub(crate) mod maintenance;
    mod many;
    mod python;
    mod supervised;
}

mod release {
    mod maintenance;
    mod torture;

    mod alone {
        mod cron;
        mod windows;
    }
}
