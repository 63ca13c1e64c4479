//! Jobs: requests that run to their end, also when no caller polls them any more (R3).

use std::panic::AssertUnwindSafe;
use std::pin::Pin;

use futures_util::FutureExt as _;

use super::Core;
use crate::background::Background;

/// One piece of work: claiming for a queue, or releasing a hold.
pub(crate) type Job = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Core {
    /// Moves a job to the client's thread.
    pub(crate) fn hand_over(&self, job: Job) {
        let unstarted = Unstarted { job: Some(job), background: self.background.clone() };
        self.background.requests().spawn(unstarted.run());
    }
}

/// If the runtime of requests shuts down before it starts a job, the job runs on the renewer's thread: at least the renewer must
/// learn which holds have ended.
struct Unstarted {
    job: Option<Job>,
    background: Background,
}

impl Unstarted {
    async fn run(mut self) {
        let Some(job) = self.job.take() else { return };
        if AssertUnwindSafe(job).catch_unwind().await.is_err() {
            tracing::error!("a job of the client panicked; please report this");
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
