//! The [loop](crate::primitives::work_loop) that runs a service's job whenever [`Once::next_run`] finds it due. It
//! decides nothing itself.

use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;

use super::record::RunRecord;
use super::{JobOutcome, LOG_TARGET, Once, Run};
use crate::base::callback_text::panicked;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::unpoisoned::Mutex;
use crate::primitives::lease::Lease;
use crate::primitives::work_loop::{BoxedWork, Failure, JobHandle, WorkLoop};

const HANDED_BACK_TOO_EARLY: &str = "the run was handed back, although its service was not stopping";

/// One run of a job that [`Once::start`] has started. It keeps the job's lock until it is dropped.
///
/// It dereferences to its [`Lease`], which has the fencing token, the [scheduled time](Lease::scheduled_at) and the
/// [stop signal](Lease::is_stopping). A [fence](crate::fence) accepts `&run`.
#[derive(Debug)]
pub struct JobRun {
    lease: Lease,
    record: Arc<Mutex<RunRecord>>,
    notes: Arc<Mutex<Notes>>,
}

/// What a job has said about its failure.
#[derive(Debug, Default)]
struct Notes {
    cause: Option<String>,
    was_handed_back_too_early: bool,
}

impl JobRun {
    /// Returns the lease of this run.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Sets the cause that is recorded if the job fails, in place of its error's type. See [`Run::set_cause`].
    pub fn set_cause(&self, cause: &str) {
        self.notes.lock().cause = Some(cause.to_owned());
    }

    /// Leaves this run to another replica, because the service [is stopping](Lease::is_stopping). Return from the job
    /// afterwards. Whatever it returns, the run is then recorded as neither a success nor a failure.
    ///
    /// Within about one TTL, another replica **starts the job from its beginning,** for the same scheduled time and
    /// even after the time to catch up. The job is overdue until then. If a later time has passed, that one runs
    /// instead.
    ///
    /// If the service is not stopping, the run fails instead, because it would be repeated without end.
    ///
    /// # Examples
    /// ```
    /// # async fn send_bill_unless_sent(_: u32) -> std::io::Result<()> { Ok(()) }
    /// async fn send_bills(run: tenure::JobRun) -> std::io::Result<()> {
    ///     for customer in 0..10_000 {
    ///         if run.is_stopping() {
    ///             run.hand_back();
    ///             break;
    ///         }
    ///         send_bill_unless_sent(customer).await?;
    ///     }
    ///     Ok(())
    /// }
    /// ```
    #[doc(alias("requeue", "resume"))]
    pub fn hand_back(&self) {
        if self.is_stopping() {
            self.record.lock().details.is_handed_back = true;
        } else {
            self.notes.lock().was_handed_back_too_early = true;
        }
    }
}

impl Deref for JobRun {
    type Target = Lease;

    fn deref(&self) -> &Lease {
        &self.lease
    }
}

pub(super) fn start(once: &Once, job: BoxedWork<JobRun>) -> Result<JobHandle> {
    super::next_run::validate(once)?;
    if let Some(setting) = once.request.setting_that_start_ignores() {
        let what = format!("`{setting}` would have no effect on this job");
        return Err(Error::new(ErrorKind::Invalid, what).advice("remove that setting"));
    }
    WorkLoop::spawn(&once.lock, |work_loop| keep_running(work_loop, once.clone(), job))
}

async fn keep_running(mut work_loop: WorkLoop, once: Once, job: BoxedWork<JobRun>) {
    let status = work_loop.status.clone();
    let next_run = || once.next_run_reporting(|error| status.set_store_error(error));
    while let Some(next) = work_loop.unless_stopped(next_run()).await {
        match next {
            Ok(run) => {
                work_loop.reset_backoff();
                if complete(&work_loop, &once, run, &job).await {
                    continue;
                }
            }
            Err(error) => {
                status.set_store_error(Some(&error));
                if work_loop.should_log(&error) {
                    tracing::warn!(target: LOG_TARGET, key = %work_loop.key, %error, "the job could not be started; retrying");
                }
            }
        }
        work_loop.back_off().await;
    }
}

/// Runs the job, and reports its failure. Returns false if the lease or the store has failed.
async fn complete(work_loop: &WorkLoop, once: &Once, run: Run, job: &BoxedWork<JobRun>) -> bool {
    let WorkLoop { key, status, .. } = work_loop;
    let token = run.lease().token();
    // A thread that has outlived its run delays no further run, as on any other replica.
    drop(work_loop.begin_work(run.lease()));
    let job_run =
        JobRun { lease: run.lease().share_with_work(), record: run.record.clone(), notes: Arc::default() };
    let mut has_finished = false;
    let work = call(job, job_run).inspect(|result| has_finished = result.is_ok());
    // A job can also panic while it is being cancelled.
    let outcome = AssertUnwindSafe(run.complete_with_cause(work)).catch_unwind().await;
    status.end_work();
    let fail = |what: &str| {
        status.set_work_failure(
            &once.lock.with_context("start", Error::new(ErrorKind::RunFailed, what.to_owned())),
        );
    };
    let error = match outcome {
        Ok(Ok(JobOutcome::Failed(message))) => {
            fail(&message);
            tracing::error!(target: LOG_TARGET, %key, %token, error = %message, "the job has failed");
            return true;
        }
        Ok(Ok(_)) => return true,
        Ok(Err(error)) if has_finished => {
            status.set_store_error(Some(&error));
            tracing::warn!(target: LOG_TARGET, %key, %token, %error, "the job has finished, but its run may be recorded as failed");
            return false;
        }
        Ok(Err(error)) => {
            fail(error.what());
            error.to_string()
        }
        Err(panic) => {
            let message = format!("the job {}", panicked(&*panic));
            fail(&message);
            message
        }
    };
    tracing::error!(target: LOG_TARGET, %key, %token, %error, "the run was not completed");
    false
}

/// Calls the job, and applies its notes to the result.
async fn call(job: &BoxedWork<JobRun>, run: JobRun) -> Result<(), Failure> {
    let notes = run.notes.clone();
    let result = job(run).await;
    let Notes { cause, was_handed_back_too_early } = std::mem::take(&mut *notes.lock());
    if was_handed_back_too_early {
        return Err(Failure {
            cause: HANDED_BACK_TOO_EARLY.to_owned(),
            message: HANDED_BACK_TOO_EARLY.to_owned(),
        });
    }
    result.map_err(|failure| Failure { cause: cause.unwrap_or(failure.cause), ..failure })
}
