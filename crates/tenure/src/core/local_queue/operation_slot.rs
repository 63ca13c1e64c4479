//! Lets a caller's task poll an operation of a queue, and moves the operation to the request runtime when that is no
//! longer enough.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt as _;
use tokio::sync::oneshot;

use super::LocalQueue;
use crate::base::unpoisoned::Mutex;
use crate::core::Core;
use crate::core::operations::Operation;

/// Holds an operation while a caller's task polls it. Only a queue's only operation may be put here.
#[derive(Default)]
pub(super) struct OperationSlot(Mutex<Option<Operation>>);

impl OperationSlot {
    pub(super) fn put(&self, operation: Operation) {
        *self.0.lock() = Some(operation);
    }

    /// Moves the operation, if there is one, to the request runtime.
    pub(super) fn move_to_background(&self, core: &Core) {
        let operation = self.0.lock().take();
        if let Some(operation) = operation {
            core.spawn_operation(operation);
        }
    }

    /// Moves the operation to the request runtime, unless it is being polled. In that case the polling task moves it
    /// afterwards.
    pub(super) fn move_to_background_unless_polled(&self, core: &Core) {
        let operation = self.0.try_lock().and_then(|mut slot| slot.take());
        if let Some(operation) = operation {
            core.spawn_operation(operation);
        }
    }

    fn discard(&self) {
        let operation = self.0.lock().take();
        drop(operation);
    }

    /// Polls the operation. Returns `Ready` when the operation has ended or has moved to the request runtime.
    fn poll(&self, core: &Core, queue: &LocalQueue, own_tasks: usize, cx: &mut Context<'_>) -> Poll<()> {
        let mut slot = self.0.lock();
        let Some(operation) = slot.as_mut() else { return Poll::Ready(()) };
        // The operation may move to the request runtime later, so its timers and tasks must belong to that runtime.
        let _runtime = core.background.requests().enter();
        if operation.as_mut().poll(cx).is_ready() {
            *slot = None;
            return Poll::Ready(());
        }
        if queue.needs_background_operation(own_tasks) {
            if let Some(operation) = slot.take() {
                core.spawn_operation(operation);
            }
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

/// Waits for a reply on behalf of a task, and polls the queue's operation if that task started it.
///
/// Dropping the poller moves an unfinished operation to the request runtime.
pub(super) struct OperationPoller<'a> {
    pub(super) core: &'a Arc<Core>,
    pub(super) queue: &'a Arc<LocalQueue>,
    /// Whether this task put the operation in the queue's slot.
    pub(super) owns_operation: bool,
    /// How many of the queue's waiting tasks are this one: 1 when it acquires, 0 when it releases.
    own_tasks: usize,
    /// Whether the operation has begun after the shutdown of the request runtime, on the runtime that replaces it.
    uses_fallback: bool,
}

impl<'a> OperationPoller<'a> {
    pub(super) fn new(
        core: &'a Arc<Core>,
        queue: &'a Arc<LocalQueue>,
        owns_operation: bool,
        own_tasks: usize,
    ) -> Self {
        let uses_fallback = core.background.uses_fallback();
        OperationPoller { core, queue, owns_operation, own_tasks, uses_fallback }
    }

    /// Drops this task's acquisition if the request runtime has shut down, because polling its timers would panic. That
    /// fails its waiters. A release has no timer, and must still stop the renewals.
    fn discard_operation_after_shutdown(&mut self) {
        let background = &self.core.background;
        if self.owns_operation
            && self.own_tasks > 0
            && background.has_request_runtime_shut_down()
            && !self.uses_fallback
        {
            self.queue.slot.discard();
            self.owns_operation = false;
        }
    }

    /// Waits for `reply`. Returns `None` if its sender was dropped.
    pub(super) async fn wait_for<T>(&mut self, reply: &mut oneshot::Receiver<T>) -> Option<T> {
        poll_fn(|cx| {
            self.discard_operation_after_shutdown();
            if self.owns_operation {
                // The operation usually sends the reply, which must not wake this running task: the runtime would poll
                // it again for nothing, and might wake another thread for that. The poll below restores the task's
                // waker.
                if let Poll::Ready(reply) = reply.poll_unpin(&mut Context::from_waker(Waker::noop())) {
                    return Poll::Ready(reply.ok());
                }
                self.owns_operation =
                    self.queue.slot.poll(self.core, self.queue, self.own_tasks, cx).is_pending();
            }
            reply.poll_unpin(cx).map(Result::ok)
        })
        .await
    }
}

impl Drop for OperationPoller<'_> {
    fn drop(&mut self) {
        self.discard_operation_after_shutdown();
        if self.owns_operation {
            self.queue.slot.move_to_background(self.core);
        }
    }
}
