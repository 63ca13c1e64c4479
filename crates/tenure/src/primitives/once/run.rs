//! A run in progress, and the writes of its record.

use std::future::Future;
use std::time::Duration;

use super::LOG_TARGET;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::contract::{Record, Released};
use crate::primitives::lease::Lease;
use crate::primitives::run_record::{LastRun, RunRecord, RunState, StoredRun};

/// The delay between two attempts to write a record.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The outcome of [`Once::run`](super::Once::run).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the job may have failed"]
pub enum JobOutcome<T, E> {
    /// The job ran and returned this value.
    Succeeded(T),
    /// The job ran and returned this error.
    Failed(E),
    /// The job has already run, or is running.
    Skipped(LastRun),
}

impl<T, E> JobOutcome<T, E> {
    /// Returns the job's value, or `None` if the job was skipped.
    ///
    /// # Errors
    /// The job's error, if it failed.
    pub fn into_result(self) -> Result<Option<T>, E> {
        match self {
            JobOutcome::Succeeded(value) => Ok(Some(value)),
            JobOutcome::Failed(error) => Err(error),
            JobOutcome::Skipped(_) => Ok(None),
        }
    }
}

/// The outcome of [`Once::begin`](super::Once::begin). Unpack it with [`into_run`](Begun::into_run).
#[derive(Debug)]
#[must_use = "a run that is dropped has failed, and the job is skipped for the rest of its period"]
pub enum Begun {
    /// The caller should run the job now.
    #[doc(alias = "Started")]
    Now(Run),
    /// The job has already run, or is running.
    #[doc(alias = "Skipped")]
    Already(LastRun),
}

impl Begun {
    /// Returns the run that has begun.
    ///
    /// # Errors
    /// The last run, if the job is skipped.
    pub fn into_run(self) -> Result<Run, LastRun> {
        match self {
            Begun::Now(run) => Ok(run),
            Begun::Already(last) => Err(last),
        }
    }
}

/// A run in progress. It counts as failed if it is dropped before [`succeed`](Run::succeed), or if its process dies.
#[derive(Debug)]
#[must_use = "a run that is dropped has failed"]
pub struct Run {
    lease: Lease,
    record: RunRecord,
    began: Moment,
    /// Boxing keeps [`Begun`] small.
    previous: Box<Previous>,
}

/// What the store had recorded before a run began.
#[derive(Debug)]
pub(super) struct Previous {
    pub(super) run: Option<StoredRun>,
    pub(super) read_at: Moment,
}

impl Previous {
    /// Writes the record back, so that the job is due exactly when it was before.
    pub(super) async fn restore(&self, lease: &Lease) -> Result<()> {
        let elapsed = lease.now().since(self.read_at);
        let record = self.run.as_ref().map_or_else(RunRecord::blank, |run| run.rewritten(elapsed));
        write_with_retries(lease, &record).await.map(drop)
    }
}

impl Run {
    pub(super) fn new(lease: Lease, record: RunRecord, began: Moment, previous: Previous) -> Run {
        Run { lease, record, began, previous: Box::new(previous) }
    }

    /// Returns the lease that is held during the run. It provides the fencing token and reports a loss.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Runs the job, and cancels it if the lease is lost. See [`Lease::run`].
    ///
    /// # Errors
    /// As for [`Lease::run`].
    ///
    /// # Cancel safety
    /// Dropping the future drops the job. The run continues.
    pub async fn run<T>(&self, job: impl Future<Output = T>) -> Result<T> {
        self.lease.run(job).await
    }

    /// Records that the job succeeded, and releases the lock.
    ///
    /// # Errors
    /// `Lost` if the lease had been lost. The record then shows this run as failed, or shows another run. `Unavailable`
    /// if the record could not be written within one TTL. The lock is then released in the background.
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock. The record may show the run as failed.
    #[doc(alias("finish", "complete"))]
    pub async fn succeed(self) -> Result<Released> {
        self.finish(RunState::Done, "succeed").await
    }

    /// Records that the job failed, and releases the lock.
    ///
    /// # Errors
    /// As for [`succeed`](Run::succeed).
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock.
    pub async fn fail(self) -> Result<Released> {
        self.finish(RunState::Failed, "fail").await
    }

    /// Withdraws a run whose job could not start, and releases the lock. The previous record is restored, so the next
    /// caller runs the job. Do not call this if the job has done anything, because it would then run twice.
    ///
    /// A caller that arrived during this run has skipped the job, unless it retries failed runs. If the store was
    /// slow to begin the run, a late copy of that write can still leave the run recorded as failed.
    ///
    /// # Errors
    /// As for [`succeed`](Run::succeed).
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock. The record may show the run as failed.
    #[doc(alias("cancel", "rollback"))]
    pub async fn abandon(self) -> Result<Released> {
        self.previous.restore(&self.lease).await.map_err(|error| error.called("abandon"))?;
        self.lease.release().await
    }

    /// Records that the job succeeded, but keeps the lock. Use it to hold the lock for a while after the work.
    ///
    /// # Errors
    /// As for [`succeed`](Run::succeed).
    ///
    /// # Cancel safety
    /// A request in flight completes. The record may show the run as failed.
    pub async fn record_success(&self) -> Result<()> {
        self.record(RunState::Done, "record_success").await
    }

    /// Records that the job failed, but keeps the lock.
    ///
    /// # Errors
    /// As for [`succeed`](Run::succeed).
    ///
    /// # Cancel safety
    /// A request in flight completes.
    pub async fn record_failure(&self) -> Result<()> {
        self.record(RunState::Failed, "record_failure").await
    }

    /// Runs `job`, records its outcome and releases the lock.
    pub(super) async fn complete<T, E>(
        self,
        job: impl AsyncFnOnce(&Lease) -> Result<T, E>,
    ) -> Result<JobOutcome<T, E>> {
        let outcome = self.run_and_record(job).await?;
        self.release_after_end().await;
        Ok(outcome)
    }

    async fn run_and_record<T, E>(
        &self,
        job: impl AsyncFnOnce(&Lease) -> Result<T, E>,
    ) -> Result<JobOutcome<T, E>> {
        // A closing client must keep the lock until the outcome is recorded.
        let _guard = self.lease.guard_work();
        let mut ended_as = None;
        let result = self.run(async {
            let result = job(&self.lease).await;
            ended_as = Some(final_state(result.is_ok()));
            result
        });
        let result = result.await;
        // The store may still have the lock of a lost lease. A success that it records is not repeated.
        let recorded = match ended_as {
            Some(state) => self.record(state, "run").await,
            None => Ok(()),
        };
        match result? {
            Ok(value) => recorded.map(|()| JobOutcome::Succeeded(value)).map_err(Error::maybe),
            // A run without a recorded end also counts as failed, so the job's own error matters more.
            Err(error) => Ok(JobOutcome::Failed(error)),
        }
    }

    /// Releases the lock of a run whose outcome is settled, so that a failure is only worth a warning.
    async fn release_after_end(self) {
        let key = self.lease.key().clone();
        if let Err(error) = self.lease.release().await {
            tracing::warn!(target: LOG_TARGET, %key, %error, "the run has ended, but the release failed and is retried in the background");
        }
    }

    pub(crate) async fn record(&self, state: RunState, operation: &'static str) -> Result<()> {
        let record = self.record.ended(state, self.lease.now().since(self.began));
        write_with_retries(&self.lease, &record).await.map(drop).map_err(|error| error.called(operation))
    }

    pub(crate) async fn finish(self, state: RunState, operation: &'static str) -> Result<Released> {
        self.record(state, operation).await?;
        self.lease.release().await
    }
}

pub(crate) fn final_state(succeeded: bool) -> RunState {
    if succeeded { RunState::Done } else { RunState::Failed }
}

/// Writes the record, and retries for one TTL while the store is unavailable. The write is idempotent. On success, this
/// returns the error of an earlier attempt that may still reach the store, if there was one.
///
/// The lease alone does not bound the retries, because a store that is full still renews it.
pub(super) async fn write_with_retries(lease: &Lease, record: &RunRecord) -> Result<Option<Error>> {
    let record = Record(record.encode().into());
    let give_up_at = lease.now() + lease.ttl();
    let mut unanswered = None;
    loop {
        match lease.write_record(&record).await {
            Err(error)
                if error.kind() == ErrorKind::Unavailable && lease.is_held() && lease.now() < give_up_at =>
            {
                tracing::debug!(target: LOG_TARGET, key = %lease.key(), %error, "the run record was not written; retrying");
                if error.may_have_taken_effect() {
                    unanswered = Some(error);
                }
                tokio::time::sleep(WRITE_RETRY_DELAY).await;
            }
            written => return written.map(|()| unanswered),
        }
    }
}
