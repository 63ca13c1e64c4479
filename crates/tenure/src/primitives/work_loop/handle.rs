//! The handle of a loop, and the state that it shows.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task;

use super::StopSignal;
use crate::base::background::Background;
use crate::base::error::Error;
use crate::base::time::DEFAULT_TIMEOUT;
use crate::base::unpoisoned::Mutex;
use crate::core::hold::Hold;

/// Stops and observes the loop that [`Once::start`](crate::Once::start) or
/// [`Election::start`](crate::Election::start) has started. Dropping the handle stops nothing.
#[derive(Clone, Debug)]
pub struct JobHandle {
    pub(super) stop: StopSignal,
    pub(super) status: Arc<Status>,
    /// The loop has the only sender, so the channel closes when the loop ends.
    pub(super) ended: watch::Receiver<()>,
    pub(super) task: task::Id,
    pub(super) background: Background,
}

impl JobHandle {
    /// Raises the [stop signal](crate::Lease::is_stopping), after which no further work starts. That happens
    /// immediately, even if the future is never awaited. The future resolves when the work has ended. A thread that a
    /// job has not awaited may still keep the lock.
    ///
    /// If the work itself awaits the future, it resolves immediately.
    ///
    /// # Cancel safety
    /// Dropping the future lets the work continue. [`Tenure::close`](crate::Tenure::close) cancels it.
    #[doc(alias("shutdown", "cancel"))]
    pub fn stop(&self) -> impl Future<Output = ()> + Send + use<> {
        self.stop.raise(None);
        self.ended()
    }

    /// Like [`stop`](JobHandle::stop), but cancels work that is still running after `limit`. Its lease is then
    /// [lost](crate::LossCause::Stopped), and a job's run fails unless it was handed back.
    ///
    /// The future resolves at most 2 s after that deadline, even if the work blocks its thread or the store does not
    /// reply. The lock of such work ends within one TTL.
    ///
    /// # Cancel safety
    /// The deadline applies even if the future is dropped. If there are several, the earliest counts.
    #[doc(alias("grace", "drain"))]
    pub fn stop_within(&self, limit: Duration) -> impl Future<Output = ()> + Send + use<> {
        let background = self.background.clone();
        let deadline = background.now() + limit;
        self.stop.raise(Some(deadline));
        let ended = self.ended();
        async move {
            let _ = tokio::time::timeout((deadline + DEFAULT_TIMEOUT).since(background.now()), ended).await;
        }
    }

    /// Returns whether this process leads, or runs the job, at this moment.
    #[doc(alias("is_leader", "is_running"))]
    #[must_use]
    pub fn is_active(&self) -> bool {
        let hold = self.status.0.lock().hold.clone();
        hold.is_some_and(|hold| hold.is_held())
    }

    /// Returns the error from which the loop has not recovered yet, for a readiness check.
    ///
    /// An error of the store stands until the store replies again. Without one, this is the failure of the last work in
    /// this process, until further work starts here. That has the kind [`RunFailed`](crate::ErrorKind::RunFailed).
    #[doc(alias("health", "is_ready"))]
    #[must_use]
    pub fn last_error(&self) -> Option<Error> {
        let state = self.status.0.lock();
        state.store_error.as_ref().or(state.work_failure.as_ref()).cloned()
    }

    fn ended(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut ended = self.ended.clone();
        let task = self.task;
        async move {
            if task::try_id() != Some(task) {
                let _ = ended.changed().await;
            }
        }
    }
}

/// What a loop tells its handles.
#[derive(Debug, Default)]
pub(crate) struct Status(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    hold: Option<Arc<Hold>>,
    store_error: Option<Error>,
    work_failure: Option<Error>,
}

impl Status {
    pub(super) fn begin_work(&self, hold: Arc<Hold>) {
        *self.0.lock() = State { hold: Some(hold), store_error: None, work_failure: None };
    }

    pub(crate) fn end_work(&self) {
        self.0.lock().hold = None;
    }

    pub(crate) fn set_work_failure(&self, failure: &Error) {
        self.0.lock().work_failure = Some(failure.clone());
    }

    pub(crate) fn set_store_error(&self, error: Option<&Error>) {
        self.0.lock().store_error = error.cloned();
    }

    pub(crate) fn has_store_error(&self) -> bool {
        self.0.lock().store_error.is_some()
    }
}
