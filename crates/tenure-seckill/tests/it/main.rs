//! Tests the service on real databases and caches, with injected faults.

#[path = "../support/mod.rs"]
mod support;

mod answers;
mod arrival;
mod batches;
mod cache_losses;
mod crashes;
mod database;
mod edges;
mod epochs;
mod events;
mod fairness;
mod faults;
mod flags;
mod hours;
mod isolation;
mod late_writes;
mod ledger;
mod locked_rows;
mod migration;
mod new_epochs;
mod openapi;
mod permanent_errors;
mod pipelining;
mod preparation;
mod readiness;
mod removal;
mod repeats;
mod replies;
mod sales;
mod search;
mod secrets;
mod security;
mod served;
mod sharing;
mod shop_day;
mod start;
mod strict;
mod turns;
mod unique_keys;
