//! Writes the records of a job under its lock.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use super::LOG_TARGET;
use super::record::{RunRecord, StoredRun};
use crate::base::error::{Error, Result};
use crate::base::time::Moment;
use crate::core::local_queue::Turn;
use crate::primitives::lease::Lease;

/// The delay between two attempts to write a record.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// What the store had recorded at some moment.
#[derive(Clone, Debug)]
pub(super) struct Previous {
    pub(super) stored: Option<StoredRun>,
    pub(super) read_at: Moment,
}

impl Previous {
    /// Returns the record to write back at `now`, so that the job is due exactly when it was before.
    pub(super) fn record(&self, now: Moment) -> RunRecord {
        self.stored.as_ref().map_or_else(RunRecord::blank, |stored| stored.rewritten(now.since(self.read_at)))
    }
}

/// The lock of a job, with the number of records that have been written under it.
#[derive(Debug)]
pub(super) struct Recorder {
    pub(super) lease: Lease,
    writes: AtomicU32,
}

impl Recorder {
    pub(super) fn new(lease: Lease) -> Recorder {
        Recorder { lease, writes: AtomicU32::new(0) }
    }

    pub(super) fn next_number(&self) -> u32 {
        self.writes.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// See [`write`].
    pub(super) async fn write(&self, record: &RunRecord) -> Result<Option<Error>> {
        write(self.lease.turn(), self.next_number(), record).await
    }

    pub(super) async fn restore(&self, previous: &Previous) -> Result<()> {
        self.write(&previous.record(self.lease.now())).await.map(drop)
    }
}

/// Writes a record, and retries for one TTL while the store is unavailable. On success, this returns the error of an
/// earlier attempt that may still reach the store, if there was one.
///
/// The lease alone does not bound the retries, because a store that is full still renews it.
pub(super) async fn write(turn: &Turn, number: u32, record: &RunRecord) -> Result<Option<Error>> {
    let Turn { core, hold, .. } = turn;
    let began = core.background.now();
    let mut numbered = record.numbered(hold.owner(), number);
    let mut unanswered = None;
    loop {
        let Err(error) = core.engine.write_record(&hold.lock_entry(), &numbered).await else {
            return Ok(unanswered);
        };
        if !error.is_unavailable() || !hold.report_is_held() || core.background.now() >= began + hold.ttl() {
            return Err(if unanswered.is_some() { error.maybe() } else { error });
        }
        tracing::debug!(target: LOG_TARGET, key = %turn.key(), %error, "the run record was not written; retrying");
        if error.may_have_taken_effect() {
            unanswered = Some(error);
        }
        tokio::time::sleep(WRITE_RETRY_DELAY).await;
        numbered = record.aged(core.background.now().since(began)).numbered(hold.owner(), number);
    }
}
