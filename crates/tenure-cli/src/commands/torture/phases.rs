//! The phases of a run: faults, recovery, work without faults, and a final inspection of the store.

use std::time::{Duration, Instant};

use tenure::{ErrorKind, Retry, Tenure};
use tenure_lab::judge::{History, What};

use super::faults::Injector;
use super::operator::{Operator, Schedule};
use super::pool::WorkerPool;
use super::{Result, STEP, format_counts};
use crate::output::progress::Progress;

/// How many TTLs a lock may outlast the work. A request that failed at the very end may leave an extended one behind.
const CLEANUP_TTLS: u32 = 4;
/// Replicas that have just joined acknowledge no write for about a second.
const FIRST_GRANT: Retry = Retry::new(20, Duration::from_millis(500));

/// Waits until the store grants every key. A Redis that has just started grants none, so faults would meet no holder.
pub(super) async fn await_first_grants(tenure: &Tenure, keys: &[String]) -> Result<()> {
    if !matches!(tenure.guarantees().engine, "redis" | "cluster") {
        return Ok(());
    }
    for key in keys {
        tenure.mutex(key.as_str()).acquire_retrying(&FIRST_GRANT).await?.release().await?;
    }
    Ok(())
}

/// Injects faults for `span`, and until the schedule's operations are done.
pub(super) async fn inject(
    pool: &mut WorkerPool,
    injector: &mut Injector<'_>,
    schedule: Option<Schedule>,
    span: Duration,
) -> Result<()> {
    if let Some(schedule) = &schedule {
        injector.injected.extend(schedule.operations.iter().map(|operation| (*operation, 0)));
        // An operation may be performed only once, so it must not come before the load.
        pool.wait_until_working().await?;
    }
    let deadline = Instant::now() + span;
    let operator =
        schedule.map(|schedule| Operator::start(schedule, deadline, pool.recorder())).transpose()?;
    let mut progress = Progress::new();
    let mut shown = None;
    loop {
        let continues = match &operator {
            Some(operator) => operator.poll(&mut injector.injected)?,
            None => Instant::now() < deadline,
        };
        if !continues {
            return Ok(injector.end(pool)?);
        }
        injector.step(pool)?;
        let left = deadline.saturating_duration_since(Instant::now()).as_secs();
        if shown.replace(left) != Some(left) {
            progress.show(&format!("{left} s left; faults: {}", format_counts(&injector.injected)));
        }
        tokio::time::sleep(STEP).await;
    }
}

/// Lets the workers recover and run without faults, stops them, and returns the history. All keys begin with `prefix`.
pub(super) async fn conclude(
    pool: &mut WorkerPool,
    tenure: &Tenure,
    prefix: &str,
    ttl: Duration,
    restart_wait: Duration,
    span: Duration,
) -> Result<History> {
    let mut progress = Progress::new();
    progress.show("fault injection has ended; the workers are recovering");
    // The leases of killed workers expire, disconnected workers reconnect, and a new Redis primary begins to grant.
    tokio::time::sleep(ttl * 2 + Duration::from_secs(1) + restart_wait).await;
    pool.record(u32::MAX, What::Calm);
    tokio::time::sleep(ttl.max(span / 10)).await;
    // The clients are still connected when the store is inspected. Closing them would hide a lock that they have
    // forgotten.
    let stopped = pool.stop_working().await;
    progress.show("checking the history");
    let holders = still_held(tenure, prefix, ttl).await?;
    // A worker that hangs behind a forgotten lock is a symptom, and the history shows the cause.
    if holders == 0 {
        stopped?;
        pool.exit().await?;
    }
    pool.record(u32::MAX, What::End { holders, waiters: 0, listeners: 0 });
    Ok(pool.history()?)
}

/// How many keys are still held after every TTL has had time to end.
async fn still_held(tenure: &Tenure, prefix: &str, ttl: Duration) -> Result<usize> {
    // This client has not been watching the locks, so on some engines it sees them for longer than their TTLs.
    let deadline = Instant::now() + ttl * CLEANUP_TTLS + tenure.engine().takeover_delay().unwrap_or_default();
    loop {
        let is_last = Instant::now() > deadline;
        match tenure.list_held(prefix, 1000).await {
            Ok(listing) if listing.keys.is_empty() || is_last => return Ok(listing.keys.len()),
            // This client was idle during the faults, so it may have to reconnect first.
            Err(error) if error.kind() != ErrorKind::Unavailable || is_last => return Err(error.into()),
            _ => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}
