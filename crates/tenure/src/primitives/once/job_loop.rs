//! Runs a service's job whenever it is due, by calling [`Once::next_run`] in a loop. It decides nothing itself.
//!
//! | State | Next state | After [`JobHandle::stop`] |
//! | --- | --- | --- |
//! | Waiting for a run | Running, or pausing after an error | Ends. A run that has just begun is withdrawn. |
//! | Running the job | Waiting, or pausing if the run could not be completed | Ends when the run has ended |
//! | Pausing | Waiting | Ends |
//!
//! # Threads and cancellation
//!
//! The loop is one task on the caller's runtime, and the job runs in that task. Only the shutdown of that runtime
//! cancels it, which fails a run in progress. No other lock is taken under the mutex of a run's cause.

use std::any::type_name;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task;

use super::backoff::FIRST_DELAY;
use super::complete::Failure;
use super::{JobOutcome, LOG_TARGET, Once, Run, ScheduledTime};
use crate::base::callback_text::panicked;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Token};
use crate::base::unpoisoned::Mutex;
use crate::primitives::lease::Lease;

/// Stops the loop that [`Once::start`] has started. Dropping the handle stops nothing.
#[derive(Clone, Debug)]
pub struct JobHandle {
    /// The loop has the only receiver, so the channel closes when the loop ends.
    is_stopping: watch::Sender<bool>,
    task: task::Id,
}

impl JobHandle {
    /// Ends the wait for the next run immediately, even if the future is never awaited. The future resolves when the
    /// loop has ended, and so a running job has finished. To bound that wait, use `tokio::time::timeout`.
    ///
    /// If the job itself awaits the future, it resolves immediately.
    ///
    /// # Cancel safety
    /// Dropping the future lets a running job continue. [`Tenure::close`](crate::Tenure::close) cancels it.
    #[doc(alias("shutdown", "cancel"))]
    pub fn stop(&self) -> impl Future<Output = ()> + Send + use<> {
        self.is_stopping.send_replace(true);
        let JobHandle { is_stopping, task } = self.clone();
        async move {
            if task::try_id() != Some(task) {
                is_stopping.closed().await;
            }
        }
    }
}

/// One run of a job that [`Once::start`] has started. It keeps the job's lock until it is dropped.
#[derive(Debug)]
pub struct JobRun {
    lease: Lease,
    cause: Arc<Mutex<Option<String>>>,
}

impl JobRun {
    /// Returns the lease of this run, which a fence needs. It also reports a loss, and starts blocking work.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns the fencing token of this run.
    #[must_use]
    pub fn token(&self) -> Token {
        self.lease.token()
    }

    /// Returns the scheduled time that this run serves. See [`Lease::scheduled_at`].
    #[must_use]
    pub fn scheduled_at(&self) -> Option<&ScheduledTime> {
        self.lease.scheduled_at()
    }

    /// Sets the cause that is recorded if the job fails, in place of its error's type. See [`Run::set_cause`].
    pub fn set_cause(&self, cause: &str) {
        *self.cause.lock() = Some(cause.to_owned());
    }
}

pub(super) fn start<F, Fut, E>(once: &Once, job: F) -> Result<JobHandle>
where
    F: FnOnce(JobRun) -> Fut + Clone + Send + 'static,
    Fut: Future<Output = Result<(), E>> + Send + 'static,
    E: Display + 'static,
{
    super::next_run::validate(once)?;
    once.lock.tenure().core().check_open()?;
    let runtime = Handle::try_current()
        .map_err(|_| Error::new(ErrorKind::Invalid, "the job must be started within a Tokio runtime"))?;
    let (is_stopping, stopping) = watch::channel(false);
    let job_loop = JobLoop { key: once.lock.key()?.clone(), once: once.clone(), stopping };
    let task = runtime.spawn(job_loop.run(job)).id();
    Ok(JobHandle { is_stopping, task })
}

struct JobLoop {
    once: Once,
    key: Key,
    stopping: watch::Receiver<bool>,
}

impl JobLoop {
    async fn run<F, Fut, E>(mut self, job: F)
    where
        F: FnOnce(JobRun) -> Fut + Clone,
        Fut: Future<Output = Result<(), E>>,
        E: Display,
    {
        let core = self.once.lock.tenure().core().clone();
        let mut logged = None;
        while let Some(next) = self.unless_stopped(self.once.next_run()).await {
            match next {
                Ok(run) => {
                    logged = None;
                    if self.complete(run, job.clone()).await {
                        continue;
                    }
                }
                Err(_) if core.check_open().is_err() => return,
                Err(error) => {
                    if logged.replace(error.what().to_owned()) != logged {
                        tracing::warn!(target: LOG_TARGET, key = %self.key, %error, "the job could not be started; retrying");
                    }
                }
            }
            self.unless_stopped(tokio::time::timeout(FIRST_DELAY, core.closed())).await;
        }
    }

    async fn unless_stopped<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            // An error only means that all handles have been dropped.
            true = self.stopping.wait_for(|is_stopping| *is_stopping).map(|seen| seen.is_ok()) => None,
            output = work => Some(output),
        }
    }

    /// Runs the job, and logs its failure. Returns false if the lease or the store has failed.
    async fn complete<Fut, E>(&self, run: Run, job: impl FnOnce(JobRun) -> Fut) -> bool
    where
        Fut: Future<Output = Result<(), E>>,
        E: Display,
    {
        let key = &self.key;
        let token = run.lease().token();
        let mut has_finished = false;
        let work = call(job, JobRun { lease: run.lease().share_with_work(), cause: Arc::default() });
        let work = work.inspect(|result| has_finished = result.is_ok());
        // A job can also panic while it is being cancelled.
        let outcome = AssertUnwindSafe(run.complete_with_cause(work)).catch_unwind().await;
        let error = match outcome {
            Ok(Ok(JobOutcome::Failed(message))) => {
                tracing::error!(target: LOG_TARGET, %key, %token, error = %message, "the job has failed");
                return true;
            }
            Ok(Ok(_)) => return true,
            Ok(Err(error)) if has_finished => {
                tracing::warn!(target: LOG_TARGET, %key, %token, %error, "the job has finished, but its run may be recorded as failed");
                return false;
            }
            Ok(Err(error)) => error.to_string(),
            Err(panic) => format!("the job {}", panicked(&*panic)),
        };
        tracing::error!(target: LOG_TARGET, %key, %token, %error, "the run was not completed");
        false
    }
}

/// Calls the job. Every user of the store can read the cause, so the text of an error goes only to the log.
async fn call<Fut, E>(job: impl FnOnce(JobRun) -> Fut, run: JobRun) -> Result<(), Failure>
where
    Fut: Future<Output = Result<(), E>>,
    E: Display,
{
    let own_cause = run.cause.clone();
    let work = async { job(run).await.map_err(|error| format!("{error:#}")) };
    let (kind, message) = match AssertUnwindSafe(work).catch_unwind().await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(message)) => (type_name::<E>(), message),
        Err(panic) => ("panic", panicked(&*panic)),
    };
    let cause = own_cause.lock().take().unwrap_or_else(|| kind.to_owned());
    Err(Failure { cause, message })
}
