//! Jobs: requests that run to completion even if no caller polls them any more (cancel safety, R3).

use std::panic::AssertUnwindSafe;
use std::pin::Pin;

use futures_util::FutureExt as _;

use super::Core;
use crate::base::background::Background;

/// A unit of work, such as acquiring a lock for a queue or releasing a hold.
pub(crate) type Job = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Creates a job that counts as pending work until it ends. Closing or dropping the client waits for pending work.
pub(super) fn pending_job(core: &Core, work: impl Future<Output = ()> + Send + 'static) -> Job {
    let pending = core.background.owe();
    // An async block would store `work` twice, and every acquire and release copies its job.
    Box::pin(work.map(move |()| drop(pending)))
}

impl Core {
    /// Moves a job to the request runtime.
    pub(crate) fn spawn_job(&self, job: Job) {
        let unstarted = Unstarted { job: Some(job), background: self.background.clone() };
        self.background.requests().spawn(unstarted.run());
    }
}

/// A job that the request runtime has not started yet.
///
/// If that runtime shuts down first, the job runs on the renewal runtime instead, because the renewer must still learn
/// which holds have ended.
struct Unstarted {
    job: Option<Job>,
    background: Background,
}

impl Unstarted {
    async fn run(mut self) {
        let Some(job) = self.job.take() else { return };
        if AssertUnwindSafe(job).catch_unwind().await.is_err() {
            tracing::error!("a background job of the client panicked; please report this bug");
        }
    }
}

impl Drop for Unstarted {
    fn drop(&mut self) {
        if let Some(job) = self.job.take() {
            self.background.renewals().spawn(job);
        }
    }
}
