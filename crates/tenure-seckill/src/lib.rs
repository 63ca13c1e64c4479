//! A flash sale that never oversells, even while its servers fail.
//!
//! An order passes these layers in turn. Each layer can reject it, and only the database can accept it.
//!
//! | layer | rejects | without it |
//! | --- | --- | --- |
//! | rules ([`admission`]) | buyers who are blocked or exceed a rate limit | the later layers do more work |
//! | [`cache`], behind a sold-out flag in each node | buyers who come too late or already have an order | the database rejects them |
//! | the backlog limit of the [`service`] | requests that would wait too long | requests time out |
//! | a lock for each buyer ([`turns`]) | nobody: a buyer's second request waits for the first | the database rejects the second |
//! | the [`database`] | every buyer, once nothing is left | there is no sale |
//!
//! [`service`] combines the layers, [`http`] exposes them, and [`reconcile`] repairs the cache after a crash.
//!
//! This library exists for the `seckill` command and its tests. Any release may change its API.

pub mod admission;
mod batcher;
mod breaker;
pub mod cache;
mod crash_points;
pub mod database;
pub mod http;
pub mod reconcile;
pub mod sale;
pub mod service;
mod timeout_parameter;
pub mod turns;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Returns the time by this machine's clock, in milliseconds since 1970.
#[must_use]
pub fn now_ms() -> i64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

/// Formats a time in milliseconds since 1970 as a date in UTC. Earlier times are shown as 1970.
fn utc(ms: i64) -> String {
    jiff::Timestamp::from_second(ms.max(0) / 1000).unwrap_or(jiff::Timestamp::MAX).to_string()
}
