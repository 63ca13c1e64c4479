//! Jobs on the client's own thread: requests that no caller polls any more. A request is never dropped (R3).

use std::panic::AssertUnwindSafe;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::FutureExt as _;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::Notify;

use super::Core;

/// One piece of work: claiming for a queue, or giving a hold back.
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

    /// No more jobs are taken in; those that nobody has begun yet.
    pub(crate) fn close(&self) -> Vec<Job> {
        let mut queue = self.lock();
        queue.closed = true;
        self.arrived.notify_one();
        std::mem::take(&mut queue.jobs)
    }

    /// Takes what has arrived; false when closed.
    fn take(&self, jobs: &mut Vec<Job>) -> bool {
        let mut queue = self.lock();
        std::mem::swap(&mut queue.jobs, jobs);
        !queue.closed
    }
}

/// Works on all jobs that arrive, side by side, until the client ends.
pub(crate) fn dispatch(core: Arc<Core>) -> impl Future<Output = ()> + Send {
    // From now on, not from the first poll: the runtime may end before that.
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
        // Nobody is left to wait for it; where the runtime goes on, so does what was begun (R3).
        running.extend(jobs.drain(..).map(|job| AssertUnwindSafe(job).catch_unwind()));
        finish_all(&mut running).await;
    }
}

/// Polls what runs until nothing does. One job's panic does not end the others.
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
    /// Passes a job on to the client's thread. If the runtime that worked there has ended, the renewer's thread takes it: the
    /// renewer at least must learn what is not held any more.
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
