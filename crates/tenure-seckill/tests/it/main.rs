//! Tests the service on real databases and caches, with one test for each kind of failure. The module of the same name
//! in `tests/nightly` has the other cases.
//!
//! A test whose name contains `postgres` or `mysql` also runs on the other versions of that server.

#[path = "../support/mod.rs"]
mod support;

mod cache_losses;
mod crashes;
mod database;
mod fairness;
mod faults;
mod late_writes;
mod ledger;
mod locked_rows;
mod migration;
mod openapi;
mod permanent_errors;
mod preparation;
mod readiness;
mod replies;
mod secrets;
mod security;
mod served;
mod sharing;
mod unique_keys;
