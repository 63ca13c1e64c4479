//! Keeps the result of a service's run that the store has not recorded, and writes it when the store returns.
//!
//! The run's own lock has ended by then. The client acquires it under a new owner, and replaces the record only if that
//! still names the run's owner and has no end. The result can therefore never replace another run. No other lock is
//! taken under this module's mutex.

use std::collections::BTreeMap;
use std::time::Duration;

use super::LOG_TARGET;
use super::record::{JobLock, RunRecord, StoredRun};
use super::recorder::Recorder;
use crate::base::error::Result;
use crate::base::key::{Key, Owner};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::primitives::lock::Lock;

/// The results that a client keeps, at most one for each job.
#[derive(Default)]
pub(crate) struct KeptResults(Mutex<BTreeMap<Key, KeptResult>>);

#[derive(Clone)]
pub(super) struct KeptResult {
    pub(super) owner: Owner,
    pub(super) record: RunRecord,
    pub(super) ended_at: Moment,
}

impl KeptResults {
    pub(super) fn keep(&self, key: &Key, result: KeptResult) {
        self.0.lock().insert(key.clone(), result);
    }

    fn get(&self, key: &Key) -> Option<KeptResult> {
        self.0.lock().get(key).cloned()
    }

    /// Another caller of this client may have kept a later result meanwhile.
    fn forget(&self, key: &Key, owner: Owner) {
        self.0.lock().retain(|kept_key, kept| kept_key != key || kept.owner != owner);
    }
}

/// Records the result that is kept for a job, if there is one. It stays if this fails or is cancelled, and the call
/// fails with `TimedOut` while the job's lock is held.
pub(super) async fn record(lock: &Lock) -> Result<()> {
    let key = lock.key()?;
    let results = lock.tenure().kept_results();
    let Some(kept) = results.get(key) else { return Ok(()) };
    // Another run that has begun would otherwise have to end first.
    if unfinished_run(lock, kept.owner).await?.is_some() {
        let recorder = Recorder::new(lock.acquire_for_job(None, Some(Duration::ZERO)).await?);
        if let Some(stored) = unfinished_run(lock, kept.owner).await? {
            let record = kept.record.aged(recorder.lease.now().since(kept.ended_at));
            recorder.write(&record.with_amendments_of(&stored)).await?;
            tracing::info!(target: LOG_TARGET, %key, "the result of the last run has been recorded after all");
        }
        let _ = recorder.lease.release().await?;
    }
    results.forget(key, kept.owner);
    Ok(())
}

/// Returns the job's record, if it is that of a run by `owner` without an end.
async fn unfinished_run(lock: &Lock, owner: Owner) -> Result<Option<StoredRun>> {
    let stored = RunRecord::read(&lock.tenure().inspect_holders(lock.key()?).await?, JobLock::AsInView)?;
    Ok(stored.filter(|stored| stored.unfinished_owner() == Some(owner)))
}
