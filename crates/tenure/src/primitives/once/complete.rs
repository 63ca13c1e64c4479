//! Runs a job to its end and records the outcome, by one rule for async and blocking jobs.
//!
//! | The job | The record |
//! | --- | --- |
//! | Did not start, because the lease was lost | The previous one |
//! | Returned, and was not asked to stop | Its result, if the store still has the lock |
//! | Returned or was cancelled after `close`, `max_hold` or the deadline of a stop | A failure |
//! | Returned or was cancelled after it was told of another loss | None, which also counts as a failure |

use std::sync::{Arc, OnceLock};

use super::record::RunState;
use super::run::{JobOutcome, Run};
use super::withdrawal::Unstarted;
use crate::base::error::{Error, Result};
use crate::core::hold::LossCause;
use crate::core::work::WorkGuard;
use crate::primitives::guarded;
use crate::primitives::lease::Lease;
use crate::primitives::work_loop::Failure;

/// The state in which a job has ended, if it did so without being asked to stop.
#[derive(Clone, Default)]
struct OwnEnd(Arc<OnceLock<RunState>>);

impl OwnEnd {
    fn note<T, E>(&self, lease: &Lease, result: Result<T, E>) -> Result<T, E> {
        if !lease.turn().hold.was_asked_to_stop() {
            self.0.get_or_init(|| if result.is_ok() { RunState::Done } else { RunState::Failed });
        }
        result
    }
}

impl Run {
    /// Runs `job`, records its outcome and releases the lock.
    pub(super) async fn complete<T, E>(
        self,
        job: Box<impl AsyncFnOnce(&Lease) -> Result<T, E>>,
    ) -> Result<JobOutcome<T, E>> {
        let lease = self.lease();
        let guard = lease.guard_work();
        let end = OwnEnd::default();
        let work = Box::pin(async { end.note(lease, (*job)(lease).await) });
        let (result, _event) = guarded::run(std::slice::from_ref(lease), work).await;
        self.conclude("run", guard, end, result).await
    }

    /// Like [`complete`](Run::complete), for a job that names the cause of its failure. A failed outcome has the
    /// message.
    pub(super) async fn complete_with_cause(
        self,
        job: impl Future<Output = Result<(), Failure>>,
    ) -> Result<JobOutcome<(), String>> {
        let lease = self.lease();
        let guard = lease.guard_work();
        let end = OwnEnd::default();
        let work = Box::pin(async {
            let result = job.await.inspect_err(|failure| self.set_cause(&failure.cause));
            end.note(lease, result.map_err(|failure| failure.message))
        });
        let (result, _event) = guarded::run(std::slice::from_ref(lease), work).await;
        self.conclude("start", guard, end, result).await
    }

    /// Like [`complete`](Run::complete), for a job that runs on a blocking thread.
    pub(super) async fn complete_blocking<T: Send + 'static, E: Send + 'static>(
        self,
        job: impl FnOnce(&Lease) -> Result<T, E> + Send + 'static,
    ) -> Result<JobOutcome<T, E>> {
        let guard = self.lease().guard_work();
        let end = OwnEnd::default();
        let end_of_thread = end.clone();
        let result = self.lease().spawn_blocking(move |lease| end_of_thread.note(lease, job(lease))).await;
        self.conclude("run_blocking", guard, end, result).await
    }

    /// `guard` makes a closing client keep the lock until the outcome is recorded.
    async fn conclude<T, E>(
        self,
        operation: &'static str,
        guard: WorkGuard,
        end: OwnEnd,
        result: Result<Result<T, E>>,
    ) -> Result<JobOutcome<T, E>> {
        let result = match result {
            Err(error) if !error.may_have_taken_effect() => {
                let unstarted = Unstarted::new(self);
                drop(guard);
                drop(unstarted);
                return Err(error);
            }
            result => result,
        };
        let recorded = match end.0.get() {
            // The store may still have the lock of a lost lease. A success that it records is not repeated.
            Some(state) => self.write_end(*state, operation).await,
            None => self.record_stop(operation).await,
        };
        drop(guard);
        let outcome = match result? {
            Ok(value) => recorded.map(|()| JobOutcome::Succeeded(value)).map_err(Error::maybe)?,
            // A run without a recorded end also counts as failed, so the job's own error matters more.
            Err(error) => JobOutcome::Failed(error),
        };
        self.release_after_end().await;
        Ok(outcome)
    }

    async fn record_stop(&self, operation: &'static str) -> Result<()> {
        let loss = self.lease().loss();
        if let Some(cause) = loss {
            self.set_cause(&cause.to_string());
        }
        if matches!(loss, Some(LossCause::Closed | LossCause::MaxHold | LossCause::Stopped)) {
            return self.write_end(RunState::Failed, operation).await;
        }
        // The store is probably unreachable or has no lock, so a write would only delay the error.
        self.log_end_after_release(RunState::Failed, false);
        Ok(())
    }
}
