//! A run in progress, and the ways to end it.

use std::future::Future;
use std::sync::Arc;

use super::kept_result::KeptResult;
use super::record::{LastRun, RunRecord, RunState};
use super::recorder::{Previous, Recorder};
use super::withdrawal::Unstarted;
use super::{LOG_TARGET, ScheduledTime};
use crate::base::error::Result;
use crate::base::key::{Key, Token};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::Released;
use crate::core::renewer;
use crate::primitives::lease::Lease;

/// Longer causes are truncated.
const MAX_CAUSE_CHARS: usize = 200;

/// The outcome of [`Once::run`](super::Once::run).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the job may have failed"]
pub enum JobOutcome<T, E> {
    /// The job ran and returned this value.
    Succeeded(T),
    /// The job ran and returned this error.
    Failed(E),
    /// The job has already run, is running, or is not due. A tick has succeeded, or precedes one that has run.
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
    /// The job has already run, is running, or is not due. A tick has succeeded, or precedes one that has run.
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
    pub(super) recorder: Recorder,
    pub(super) record: Arc<Mutex<RunRecord>>,
    began: Moment,
    /// Whether the client [keeps a result](super::kept_result) that it cannot record.
    keeps_result: bool,
    /// What the store had recorded before the run began.
    pub(super) previous: Box<Previous>,
    /// This field is dropped after the lease, so that the release does not wait for the log.
    end_events: Box<Mutex<Vec<EndEvent>>>,
}

/// Logs the end of a job when it is dropped.
#[derive(Debug)]
struct EndEvent {
    key: Key,
    token: Token,
    outcome: &'static str,
    cause: Option<String>,
    recorded: bool,
}

impl Drop for EndEvent {
    fn drop(&mut self) {
        let EndEvent { key, token, outcome, cause, recorded } = &*self;
        tracing::info!(target: LOG_TARGET, %key, %token, outcome, cause, recorded, "the job has ended");
    }
}

impl Run {
    pub(super) fn new(recorder: Recorder, record: RunRecord, began: Moment, previous: Previous) -> Run {
        Run {
            recorder,
            record: Arc::new(Mutex::new(record)),
            began,
            keeps_result: false,
            previous: Box::new(previous),
            end_events: Box::default(),
        }
    }

    pub(super) fn keeping_its_result(self) -> Run {
        Run { keeps_result: true, ..self }
    }

    /// Returns the lease that is held during the run. It provides the fencing token and reports a loss.
    pub fn lease(&self) -> &Lease {
        &self.recorder.lease
    }

    /// Returns the scheduled time that this run serves. See [`Lease::scheduled_at`].
    #[must_use]
    pub fn scheduled_at(&self) -> Option<&ScheduledTime> {
        self.lease().scheduled_at()
    }

    /// Returns how many consecutive runs have failed before this one.
    #[doc(hidden)]
    #[must_use]
    pub fn earlier_failures(&self) -> u32 {
        self.record.lock().details.failures
    }

    /// Sets the exit status that is recorded with the end of the run, for a job that is a program.
    pub fn set_exit_status(&self, status: u8) {
        self.record.lock().details.exit_status = Some(status);
    }

    /// Sets the cause of a failure, which is recorded with the end of the run. Every user of the store can read it. It
    /// is truncated to 200 characters.
    pub fn set_cause(&self, cause: &str) {
        self.record.lock().details.cause = Some(cause.chars().take(MAX_CAUSE_CHARS).collect());
    }

    /// Runs the job, and cancels it if the lease is lost. See [`Lease::run`].
    ///
    /// # Errors
    /// As for [`Lease::run`].
    ///
    /// # Cancel safety
    /// Dropping the future drops the job. The run continues.
    pub fn run<T>(&self, job: impl Future<Output = T>) -> impl Future<Output = Result<T>> {
        self.lease().run(job)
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

    /// Leaves the run to another replica, and releases the lock. See [`JobRun::hand_back`](super::JobRun::hand_back).
    ///
    /// # Errors and cancel safety
    /// As for [`fail`](Run::fail).
    #[doc(hidden)]
    pub async fn hand_back(self) -> Result<Released> {
        self.record.lock().details.is_handed_back = true;
        self.finish(RunState::Failed, "hand_back").await
    }

    /// Withdraws a run whose job could not start, and releases the lock. The previous record is restored, so the next
    /// caller runs the job. Do not call this if the job has done anything, because it would then run twice.
    ///
    /// A caller that arrived during this run has skipped the job, unless it has a tick or retries failed runs. The job
    /// is due again immediately, so pause before you call [`next_run`](super::Once::next_run).
    ///
    /// # Errors
    /// As for [`succeed`](Run::succeed). Other clients may then see a failed run, but this client does not.
    ///
    /// # Cancel safety
    /// The withdrawal continues in the background.
    #[doc(alias("cancel", "rollback"))]
    pub async fn abandon(self) -> Result<Released> {
        Unstarted::new(self).withdraw().await.map_err(|error| error.called("abandon"))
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

    /// Releases the lock of a run whose outcome is settled, so that a failure is only worth a warning.
    pub(super) async fn release_after_end(self) {
        let key = self.lease().key().clone();
        if let Err(error) = self.recorder.lease.release().await {
            tracing::warn!(target: LOG_TARGET, %key, %error, "the run has ended, but the release failed and is retried in the background");
        }
    }

    async fn record(&self, state: RunState, operation: &'static str) -> Result<()> {
        if state == RunState::Done && self.lease().turn().hold.was_asked_to_stop() {
            return Err(self.lease().with_context(operation, renewer::lost()));
        }
        self.write_end(state, operation).await
    }

    pub(super) async fn write_end(&self, state: RunState, operation: &'static str) -> Result<()> {
        let lease = self.lease();
        let ended_at = lease.now();
        let record = {
            let mut latest = self.record.lock();
            *latest = latest.ended(state, ended_at.since(self.began));
            latest.clone()
        };
        // A write that fails reports a loss itself, so this is read first.
        let keeps_result = self.keeps_result && !lease.turn().hold.was_asked_to_stop();
        let written = self.recorder.write(&record).await;
        if written.is_err() && keeps_result {
            let result = KeptResult { owner: lease.owner(), record, ended_at };
            lease.tenure().kept_results().keep(lease.key(), result);
        }
        self.log_end_after_release(state, written.is_ok());
        written.map(drop).map_err(|error| error.called(operation))
    }

    pub(super) fn log_end_after_release(&self, state: RunState, recorded: bool) {
        let lease = self.lease();
        let details = self.record.lock().details.clone();
        let outcome = match state {
            _ if details.is_handed_back => "handed back",
            RunState::Done => "succeeded",
            RunState::Running | RunState::Failed => "failed",
        };
        let event = EndEvent {
            key: lease.key().clone(),
            token: lease.token(),
            outcome,
            cause: details.cause,
            recorded,
        };
        self.end_events.lock().push(event);
    }

    async fn finish(self, state: RunState, operation: &'static str) -> Result<Released> {
        self.record(state, operation).await?;
        self.recorder.lease.release().await
    }
}
