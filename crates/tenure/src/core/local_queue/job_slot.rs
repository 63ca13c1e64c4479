//! Lets a caller's task poll a queue's job, and moves the job to the request runtime when that is no longer enough.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use super::LocalQueue;
use crate::base::unpoisoned::Mutex;
use crate::core::Core;
use crate::core::jobs::Job;

/// Holds a queue's job while a caller's task polls it.
#[derive(Default)]
pub(super) struct JobSlot(Mutex<Option<Job>>);

impl JobSlot {
    pub(super) fn put(&self, job: Job) {
        *self.0.lock() = Some(job);
    }

    /// Moves the job, if there is one, to the request runtime.
    pub(super) fn move_to_background(&self, core: &Core) {
        let job = self.0.lock().take();
        if let Some(job) = job {
            core.spawn_job(job);
        }
    }

    /// Moves the job to the request runtime, unless it is being polled. In that case the polling task moves it
    /// afterwards.
    pub(super) fn move_to_background_unless_polled(&self, core: &Core) {
        let job = self.0.try_lock().and_then(|mut slot| slot.take());
        if let Some(job) = job {
            core.spawn_job(job);
        }
    }

    fn discard(&self) {
        let job = self.0.lock().take();
        drop(job);
    }

    /// Polls the job. Returns `Ready` when the job has ended or has moved to the request runtime.
    fn poll(&self, core: &Core, queue: &LocalQueue, own_waiters: usize, cx: &mut Context<'_>) -> Poll<()> {
        let mut slot = self.0.lock();
        let Some(job) = slot.as_mut() else { return Poll::Ready(()) };
        // The job may move to the request runtime later, so its timers and tasks must belong to that runtime.
        let _runtime = core.background.requests().enter();
        if job.as_mut().poll(cx).is_ready() {
            *slot = None;
            return Poll::Ready(());
        }
        if queue.needs_background_job(own_waiters) {
            if let Some(job) = slot.take() {
                core.spawn_job(job);
            }
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

/// Waits for a reply on behalf of a task, and polls the queue's job if that task started it.
///
/// Dropping the poller moves an unfinished job to the request runtime.
pub(super) struct JobPoller<'a> {
    pub(super) core: &'a Core,
    pub(super) queue: &'a Arc<LocalQueue>,
    /// Whether this task put the job in the queue's slot.
    pub(super) owns_job: bool,
    /// How many of the queue's waiters belong to this task: 1 when it acquires, 0 when it releases.
    own_waiters: usize,
    /// Whether the job has begun after the shutdown of the request runtime, on the runtime that replaces it.
    uses_fallback: bool,
}

impl<'a> JobPoller<'a> {
    pub(super) fn new(
        core: &'a Core,
        queue: &'a Arc<LocalQueue>,
        owns_job: bool,
        own_waiters: usize,
    ) -> Self {
        let uses_fallback = core.background.uses_fallback();
        JobPoller { core, queue, owns_job, own_waiters, uses_fallback }
    }

    /// Drops this task's acquisition if the request runtime has shut down, because polling its timers would panic. That
    /// fails its waiters. A release has no timer, and must still stop the renewals.
    fn discard_job_after_shutdown(&mut self) {
        let background = &self.core.background;
        if self.owns_job
            && self.own_waiters > 0
            && background.has_request_runtime_shut_down()
            && !self.uses_fallback
        {
            self.queue.slot.discard();
            self.owns_job = false;
        }
    }

    /// Waits for `reply`. Returns `None` if its sender was dropped.
    pub(super) async fn wait_for<T>(&mut self, reply: &mut oneshot::Receiver<T>) -> Option<T> {
        poll_fn(|cx| {
            self.discard_job_after_shutdown();
            if self.owns_job {
                // The job usually sends the reply, which must not wake this running task: the runtime would poll it
                // again for nothing, and might wake another thread for that. The poll below restores the task's waker.
                if let Poll::Ready(reply) = reply.poll_unpin(&mut Context::from_waker(Waker::noop())) {
                    return Poll::Ready(reply.ok());
                }
                self.owns_job =
                    self.queue.slot.poll(self.core, self.queue, self.own_waiters, cx).is_pending();
            }
            reply.poll_unpin(cx).map(Result::ok)
        })
        .await
    }
}

impl Drop for JobPoller<'_> {
    fn drop(&mut self) {
        self.discard_job_after_shutdown();
        if self.owns_job {
            self.queue.slot.move_to_background(self.core);
        }
    }
}
