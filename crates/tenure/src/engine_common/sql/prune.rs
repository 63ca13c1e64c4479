//! What the SQL engines have in common when they prune.
//!
//! A batch may scan a whole table, so it runs on a dedicated connection with its own timeout. On a pooled connection it
//! could delay renewals.

use std::time::Duration;

use tokio::runtime::Handle;

use super::codec::micros;
use super::errors::request_timed_out;
use crate::base::error::{Result, closed};
use crate::contract::{Cursor, PrunePage};

/// The maximum number of rows that one batch deletes from a table. MySQL deletes them one by one, so its procedures
/// divide a batch into several transactions.
pub(crate) const BATCH_ROWS: i32 = 5_000;
/// The timeout of one batch, including its connection.
const BATCH_TIMEOUT: Duration = Duration::from_secs(60);
/// No key has been unused for longer than this. The limit keeps the arithmetic in the database from overflowing.
const MAX_IDLE: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Runs one batch on the client's runtime, because the caller's may have no I/O driver or timer.
pub(crate) async fn run_batch(
    runtime: &Handle,
    batch: impl Future<Output = Result<PrunePage>> + Send + 'static,
) -> Result<PrunePage> {
    let task = runtime.spawn(async { tokio::time::timeout(BATCH_TIMEOUT, batch).await });
    task.await.map_err(|_| closed().maybe())?.map_err(|_| request_timed_out(BATCH_TIMEOUT))?
}

pub(crate) fn idle_micros(idle: Duration) -> i64 {
    micros(idle.min(MAX_IDLE))
}

/// Describes a batch. Each batch searches from the start, so the cursor only says that more rows may be left.
///
/// Locked rows can fill a part of a batch, so a batch need not be full. However, a small batch must be the last,
/// because a busy application keeps adding keys.
pub(crate) fn page(keys: i64, records: i64) -> PrunePage {
    let has_more = keys.max(records) >= i64::from(BATCH_ROWS) / 10;
    let count = |rows: i64| u64::try_from(rows).unwrap_or(0);
    PrunePage { keys: count(keys), records: count(records), next: has_more.then(|| Cursor(String::new())) }
}
