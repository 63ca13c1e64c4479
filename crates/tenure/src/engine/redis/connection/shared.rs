//! The state that a connection's callers share with its task, and the two paths by which they write to the socket.

use std::io;
use std::sync::MutexGuard;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Context;

use futures_util::task::AtomicWaker;
use tokio::sync::{Notify, SetOnce, oneshot};

use super::pipeline::{Pipeline, node_unavailable};
use super::request::{Request, notify};
use crate::base::error::{Result, closed};
use crate::base::unpoisoned::Mutex;
use crate::engine::redis::resp::Value;

/// What the task may write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteScope {
    /// Only the bytes in the writer's buffer. Queued requests wait for their batch to fill.
    Buffered,
    /// Also the queued requests, one batch after another.
    All,
}

/// The state that the callers of a connection share with its task.
#[derive(Default)]
pub(crate) struct Shared {
    pipeline: Mutex<Pipeline>,
    /// The task registers here before it inspects the pipeline.
    pub(super) task_waker: AtomicWaker,
    /// The greatest token counter that a handshake has reported. A token that is not above it comes from a counter
    /// that was reset, and must not be granted.
    pub(super) minimum: AtomicU64,
    /// Set once a socket is installed, the task has failed to open one, or none can be opened any more.
    pub(super) has_tried_to_connect: SetOnce<()>,
    pub(super) socket_installed: Notify,
}

impl Shared {
    /// Locks the pipeline. The guard must not be held across a call that may send another request.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Pipeline> {
        self.pipeline.lock()
    }

    pub(crate) fn minimum(&self) -> u64 {
        self.minimum.load(Ordering::Acquire)
    }

    /// Enqueues a request immediately. The returned future only waits for the reply.
    pub(crate) fn request(&self, mut request: Request) -> impl Future<Output = Result<Value>> + Send + use<> {
        let (reply_to, reply) = oneshot::channel();
        request.reply_to = Some(reply_to);
        let sent = self.send(request);
        async move {
            sent?;
            reply.await.unwrap_or_else(|_| Err(closed().maybe()))
        }
    }

    /// Enqueues a request, and writes it from this thread if it need not wait for a batch.
    pub(crate) fn send(&self, request: Request) -> Result<()> {
        let mut pipeline = self.lock();
        pipeline.enqueue(request)?;
        while let Some(mut socket) = pipeline.socket_to_write_now() {
            pipeline.fill(&mut socket);
            let generation = pipeline.generation;
            drop(pipeline);
            let written = socket.write_now();
            pipeline = self.lock();
            pipeline.put_back(socket, generation, written);
        }
        let needs_task = pipeline.needs_task();
        drop(pipeline);
        if needs_task {
            self.task_waker.wake();
        }
        Ok(())
    }

    /// Writes on behalf of the task, and returns the locked pipeline.
    ///
    /// If a caller has taken the writer, this writes nothing. That caller either continues to write or wakes the task.
    pub(super) fn poll_write(
        &self,
        scope: WriteScope,
        cx: &mut Context<'_>,
    ) -> io::Result<MutexGuard<'_, Pipeline>> {
        let mut pipeline = self.lock();
        loop {
            if let Some(error) = &mut pipeline.broken {
                // The socket stays marked as broken, so that no caller writes to it before the task has removed it.
                return Err(std::mem::replace(error, io::ErrorKind::NotConnected.into()));
            }
            let Some(mut socket) = pipeline.socket.take() else { return Ok(pipeline) };
            if scope == WriteScope::All && socket.bytes.is_empty() {
                pipeline.fill(&mut socket);
            }
            if socket.is_done() {
                pipeline.socket = Some(socket);
                return Ok(pipeline);
            }
            let generation = pipeline.generation;
            drop(pipeline);
            let written = socket.poll_write(cx);
            pipeline = self.lock();
            // A TLS stream that has accepted all bytes but not flushed them has registered the task's waker.
            let more = scope == WriteScope::All && socket.is_done();
            pipeline.put_back(socket, generation, written);
            if !more && pipeline.broken.is_none() {
                return Ok(pipeline);
            }
        }
    }

    /// Closes the connection because another cluster node has replaced this one. Pending requests fail with a hint to
    /// retry.
    pub(crate) fn close_as_replaced(&self) {
        let error = node_unavailable();
        let mut pipeline = self.lock();
        let mut completions = pipeline.socket_broke(&error);
        completions.extend(pipeline.fail_queued(&error));
        pipeline.closed = true;
        pipeline.replaced = true;
        drop(pipeline);
        notify(completions);
        let _ = self.has_tried_to_connect.set(());
        self.task_waker.wake();
    }
}
