//! A flash sale that never sells more than there is: many want to buy, few units are left, and anything may fail.
//!
//! An order passes these layers. Each can say no; only the last one says yes.
//!
//! | layer | stops | without it |
//! | --- | --- | --- |
//! | [`admission`] | buyers that are denied, or exceed a rate limit | the next ones do more work |
//! | `sold_out`, a flag in each node | late buyers, for a moment | the next one does |
//! | [`cache`] | buyers that are late, or have bought already | the database does |
//! | [`turns`] | two requests of one buyer at a time | the database refuses the second |
//! | [`books`] | all buyers, once nothing is left | there is no sale |
//!
//! [`service`] puts them together, [`reconcile`] repairs what a crash left between them.

pub mod admission;
pub mod books;
pub mod cache;
mod gate;
pub mod http;
mod limit;
mod operator;
mod points;
pub mod reconcile;
pub mod sale;
pub mod service;
mod sold_out;
pub mod turns;

/// The time by this machine's clock, in milliseconds since 1970.
#[must_use]
pub fn now_ms() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// A time in milliseconds since 1970 as people read it, in UTC; for those before 1970, 1970.
fn utc(ms: i64) -> String {
    jiff::Timestamp::from_second(ms.max(0) / 1000).unwrap_or(jiff::Timestamp::MAX).to_string()
}
