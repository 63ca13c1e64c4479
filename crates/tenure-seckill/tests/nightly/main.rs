//! Most tests of the flash sale, which `cargo xtask nightly` runs. `tests/it` has the few that every change must pass.

#[path = "../support/mod.rs"]
mod support;

mod answers;
mod arrival;
mod batches;
mod browser;
mod buyer_page;
mod cache_losses;
mod dashboard;
mod database;
mod dead_node;
mod edges;
mod epochs;
mod events;
mod fairness;
mod faults;
mod flags;
mod hours;
mod isolation;
mod late_writes;
mod locked_rows;
mod new_epochs;
mod permanent_errors;
mod pipelining;
mod preparation;
mod readiness;
#[path = "../../../tenure-testkit/tests/support/releases.rs"]
mod releases;
mod removal;
mod repeats;
mod replies;
mod sales;
mod search;
mod security;
mod served;
mod sharing;
mod shop_day;
mod slow_database;
mod start;
mod strict;
mod turns;
mod unique_keys;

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
