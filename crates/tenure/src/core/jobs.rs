//! Jobs on the client's own thread: requests that no caller polls any more. A request is never dropped (R3).

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::Notify;

use super::Core;

/// One piece of work: claiming for a queue, or releasing a hold.
pub(crate) type Job = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Jobs for the client's thread.
#[derive(Default)]
pub(crate) struct Work {
    queue: Mutex<Queue>,
    arrived: Notify,
}

#[derive(Default)]
struct Queue {
    jobs: Vec<Job>,
    closed: bool,
}

impl Work {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops accepting jobs, and returns those that have not started.
    pub(crate) fn close(&self) -> Vec<Job> {
        let mut queue = self.lock();
        queue.closed = true;
        self.arrived.notify_one();
        std::mem::take(&mut queue.jobs)
    }

    /// Takes the new jobs; false when closed.
    fn take(&self, jobs: &mut Vec<Job>) -> bool {
        let mut queue = self.lock();
        std::mem::swap(&mut queue.jobs, jobs);
        !queue.closed
    }
}

/// Runs all jobs concurrently, until the client ends.
pub(crate) fn dispatch(core: Arc<Core>) -> impl Future<Output = ()> + Send {
    // Created before the first poll, since the runtime may shut down before that.
    let end = EndOfDispatch(core.clone());
    async move {
        let _end = end;
        let mut jobs = Vec::new();
        let mut running = FuturesUnordered::new();
        while core.work.take(&mut jobs) {
            running.extend(jobs.drain(..).map(|job| AssertUnwindSafe(job).catch_unwind()));
            let arrived = core.work.arrived.notified();
            tokio::select! {
                biased;
                () = finish_all(&mut running), if !running.is_empty() => {}
                () = arrived => {}
            }
        }
        // The client is gone, but started jobs still complete if the runtime keeps running (R3).
        running.extend(jobs.drain(..).map(|job| AssertUnwindSafe(job).catch_unwind()));
        finish_all(&mut running).await;
    }
}

/// Polls the jobs until all have ended. One job's panic does not end the others.
async fn finish_all(running: &mut FuturesUnordered<impl Future<Output = std::thread::Result<()>>>) {
    while let Some(ended) = running.next().await {
        if ended.is_err() {
            tracing::error!("a job of the client panicked; please report this");
        }
    }
}

/// Dropped when the dispatcher ends, also with its runtime.
struct EndOfDispatch(Arc<Core>);

impl Drop for EndOfDispatch {
    fn drop(&mut self) {
        for job in self.0.work.close() {
            self.0.background.renewals().spawn(job);
        }
    }
}

impl Core {
    /// Moves a job to the client's thread. If that runtime has shut down, the job runs on the renewer's thread: at least the
    /// renewer must learn which holds have ended.
    pub(crate) fn hand_over(&self, job: Job) {
        let mut queue = self.work.lock();
        if queue.closed {
            drop(queue);
            self.background.renewals().spawn(job);
            return;
        }
        queue.jobs.push(job);
        drop(queue);
        self.work.arrived.notify_one();
    }
}
