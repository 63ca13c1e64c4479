//! Tests the service on real databases and caches, with injected faults.

#[path = "../support/mod.rs"]
mod support;

mod answers;
mod batches;
mod books;
mod cache_losses;
mod crashes;
mod edges;
mod epochs;
mod events;
mod fairness;
mod faults;
mod flags;
mod hours;
mod late_writes;
mod locked_rows;
mod migration;
mod openapi;
mod permanent_errors;
mod readiness;
mod released;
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
mod turns;
