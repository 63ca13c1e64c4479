//! A bounded queue of requests that wait for a batch. It also counts the tasks that send the batches.
//!
//! While the queue is not empty, at least one sender task exists. That holds because a task retires only under the
//! same mutex under which requests are added.

use std::collections::VecDeque;
use std::sync::MutexGuard;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::unpoisoned::Mutex;

/// The maximum size of a batch. A server does nothing else while it runs one.
const MAX_BATCH_REQUESTS: usize = 64;
/// The maximum number of tasks that send batches from one queue. Requests that arrive while all are busy form the
/// next batch.
const MAX_SENDER_TASKS: usize = 2;
/// The maximum number of requests in one queue.
const MAX_QUEUED_REQUESTS: usize = 65_536;

/// Whether the queue needs the caller to act as a sender task.
#[derive(PartialEq, Eq)]
pub(super) enum SenderTask {
    Needed,
    NotNeeded,
}

/// The requests of one kind that wait for a batch.
pub(super) struct BatchQueue<T>(Mutex<State<T>>);

struct State<T> {
    requests: VecDeque<T>,
    sender_tasks: usize,
    /// Whether several requests were outstanding when the last batch was taken.
    is_concurrent: bool,
}

impl<T> BatchQueue<T> {
    pub(super) fn new() -> BatchQueue<T> {
        BatchQueue(Mutex::new(State { requests: VecDeque::new(), sender_tasks: 0, is_concurrent: true }))
    }

    fn lock(&self) -> MutexGuard<'_, State<T>> {
        self.0.lock()
    }

    /// Enqueues a request. If a sender task is needed, it is already counted, and the caller must spawn it.
    pub(super) fn add(&self, request: T) -> Result<SenderTask> {
        let mut state = self.lock();
        if state.requests.len() >= MAX_QUEUED_REQUESTS {
            let what = format!("{MAX_QUEUED_REQUESTS} requests are already queued for the servers");
            return Err(Error::new(ErrorKind::Full, what));
        }
        state.requests.push_back(request);
        if state.sender_tasks >= MAX_SENDER_TASKS {
            return Ok(SenderTask::NotNeeded);
        }
        state.sender_tasks += 1;
        Ok(SenderTask::Needed)
    }

    /// Whether it is worth letting other callers add their requests before a batch is taken.
    pub(super) fn expects_more(&self) -> bool {
        self.lock().is_concurrent
    }

    pub(super) fn take_batch(&self) -> Vec<T> {
        let mut state = self.lock();
        state.is_concurrent = state.requests.len() > 1 || state.sender_tasks > 1;
        let count = state.requests.len().min(MAX_BATCH_REQUESTS);
        state.requests.drain(..count).collect()
    }

    /// Tells a sender task whether to continue after a batch. A task that is not needed is no longer counted, and
    /// must exit.
    pub(super) fn after_batch(&self) -> SenderTask {
        let mut state = self.lock();
        if !state.requests.is_empty() {
            return SenderTask::Needed;
        }
        state.sender_tasks -= 1;
        SenderTask::NotNeeded
    }
}
