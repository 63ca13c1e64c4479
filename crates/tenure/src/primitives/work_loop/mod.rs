//! What the loops of a service's [jobs](super::once) and [leaders](super::leader_loop) have in common.
//!
//! | State | Next state | After [`JobHandle::stop`] |
//! | --- | --- | --- |
//! | Waiting for a lease | Working, or pausing after an error | Ends. A lease that has just been granted is given back. |
//! | Working | Waiting or pausing | Ends with the work, whose lease is lost at the deadline of the stop |
//! | Pausing | Waiting | Ends |
//!
//! # Threads and cancellation
//!
//! A loop is one task on the caller's runtime, and its work runs in that task. Only the shutdown of that runtime
//! cancels it. The deadline's timer runs on the renewal thread, because the work may block the caller's. No other lock
//! is taken under a mutex of this module.

mod handle;
mod repeated_error;
mod stop;
mod work;

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};

pub use self::handle::JobHandle;
pub(crate) use self::handle::Status;
pub(crate) use self::repeated_error::RepeatedError;
pub(crate) use self::stop::StopSignal;
pub(crate) use self::work::{BoxedWork, boxed};
pub use self::work::{Failure, Work, WorkResult};
use super::lease::Lease;
use super::lock::Lock;
use super::once::backoff;
use super::time_limit::lose_when;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::client::Tenure;
use crate::client::reservations::Reservation;
use crate::core::hold::LossCause;

/// Connects a lease with the loop that has acquired it.
pub(crate) struct LoopLink {
    pub(crate) stop: StopSignal,
    /// Dropped with the last share of the lease.
    _in_use: oneshot::Sender<()>,
}

pub(crate) struct WorkLoop {
    tenure: Tenure,
    pub(crate) key: Key,
    pub(crate) status: Arc<Status>,
    stop: StopSignal,
    logged: RepeatedError,
    /// The number of pauses since the backoff was last reset.
    pauses: u32,
    /// It is dropped before the handles see the end, so that the key can be started again immediately.
    _reservation: Reservation,
    _running: watch::Sender<()>,
}

impl WorkLoop {
    /// Starts the loop of `lock` as a task.
    pub(crate) fn spawn<F>(lock: &Lock, serve: impl FnOnce(WorkLoop) -> F) -> Result<JobHandle>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let tenure = lock.tenure();
        let key = lock.key()?;
        tenure.core().check_open()?;
        let runtime = Handle::try_current()
            .map_err(|_| Error::new(ErrorKind::Invalid, "the call must be made inside a Tokio runtime"))?;
        let Some(reservation) = tenure.started_keys().reserve(key) else {
            let what = "this client has already started a job or a leader with this key";
            return Err(Error::new(ErrorKind::Invalid, what).advice("choose another key, or stop the first"));
        };
        let (running, ended) = watch::channel(());
        let status = Arc::<Status>::default();
        let stop = StopSignal::default();
        let work_loop = WorkLoop {
            tenure: tenure.clone(),
            key: key.clone(),
            status: status.clone(),
            stop: stop.clone(),
            logged: RepeatedError::default(),
            pauses: 0,
            _reservation: reservation,
            _running: running,
        };
        let task = runtime.spawn(serve(work_loop)).id();
        Ok(JobHandle { stop, status, ended, task, background: tenure.core().background.clone() })
    }

    /// Returns `None` if the loop must end, because it is stopped or its client is closed.
    pub(crate) async fn unless_stopped<T>(&self, wait: impl Future<Output = T>) -> Option<T> {
        let core = self.tenure.core();
        core.check_open().ok()?;
        tokio::select! {
            biased;
            () = self.stop.raised() => None,
            () = core.closed() => None,
            output = wait => Some(output),
        }
    }

    /// Marks the start of the work. The result resolves when no work uses the lease any more.
    pub(crate) fn begin_work(&self, lease: &Lease) -> oneshot::Receiver<()> {
        let (in_use, unused) = oneshot::channel();
        lease.link_to_loop(LoopLink { stop: self.stop.clone(), _in_use: in_use });
        let background = self.tenure.core().background.clone();
        lose_when(lease, LossCause::Stopped, self.stop.clone().deadline_passed(background), drop);
        self.status.begin_work(lease.turn().hold.clone());
        unused
    }

    /// Waits for the result of [`begin_work`](WorkLoop::begin_work), at most until the deadline of a stop. Closing the
    /// client waits for such work itself.
    pub(crate) async fn until_unused(&self, unused: oneshot::Receiver<()>) {
        let core = self.tenure.core();
        tokio::select! {
            biased;
            _ = unused => {}
            () = self.stop.clone().deadline_passed(core.background.clone()) => {}
            () = core.closed() => {}
        }
    }

    /// Returns whether an error belongs in the log, because it is new or has not been logged for long.
    pub(crate) fn should_log(&mut self, error: &Error) -> bool {
        self.tenure.core().check_open().is_ok()
            && self.logged.is_due(error, self.tenure.core().background.now())
    }

    /// Waits for longer than the last time.
    pub(crate) async fn back_off(&mut self) {
        self.unless_stopped(tokio::time::sleep(backoff::delay(self.pauses, Duration::ZERO))).await;
        self.pauses = self.pauses.saturating_add(1);
    }

    pub(crate) fn reset_backoff(&mut self) {
        self.pauses = 0;
    }
}

impl Drop for WorkLoop {
    fn drop(&mut self) {
        self.status.end_work();
    }
}
