//! Tests the service on real databases and caches, with injected faults.

#[path = "../support/mod.rs"]
mod support;

mod answers;
mod batches;
mod books;
mod crashes;
mod edges;
mod fairness;
mod faults;
mod openapi;
mod released;
mod replies;
mod sales;
mod secrets;
mod security;
mod served;
mod sharing;
mod shop_day;
mod turns;
