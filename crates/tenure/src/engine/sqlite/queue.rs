//! The queue through which requests reach the worker thread. The [`worker`](super::worker) module describes the
//! protocol.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, MutexGuard};

use tokio::sync::oneshot;

use super::failure::{Failure, Step};
use super::transaction::Transaction;
use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::base::unpoisoned::{Mutex, ignore_poison};

/// The maximum number of queued requests of each priority.
const MAX_QUEUED_REQUESTS: usize = 65_536;
/// The maximum number of ordinary requests in one batch.
const MAX_BATCH_REQUESTS: usize = 512;
/// The maximum number of renewal requests in one batch. Each of them may renew many locks.
const MAX_BATCH_RENEWALS: usize = 4;

#[derive(Clone, Copy)]
pub(super) enum Priority {
    /// Taken ahead of all other requests, so that a backlog cannot make leases expire.
    Renewal,
    Normal,
}

/// A request of any type.
pub(super) trait Task: Send {
    /// Runs the request in a transaction. It is called again if that transaction fails and is retried.
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Step<()>;

    /// Sends the reply after the transaction has committed or failed.
    fn complete(self: Box<Self>, failure: Option<Error>);
}

/// A request with a result of type `T`.
struct Job<T, F> {
    work: F,
    answer: Option<Result<T>>,
    reply_to: oneshot::Sender<Result<T>>,
}

impl<T: Send, F: FnMut(&mut Transaction<'_>) -> Step<T> + Send> Task for Job<T, F> {
    fn run(&mut self, transaction: &mut Transaction<'_>) -> Step<()> {
        self.answer = Some(match (self.work)(transaction) {
            Ok(answer) => Ok(answer),
            Err(Failure::Rejected(error)) => Err(error),
            Err(failure) => return Err(failure),
        });
        Ok(())
    }

    fn complete(self: Box<Self>, failure: Option<Error>) {
        let answer = match (failure, self.answer) {
            (Some(error), _) => Err(error),
            (None, Some(answer)) => answer,
            (None, None) => Err(Error::new(ErrorKind::Internal, "the request was never executed")),
        };
        // The caller may have been cancelled.
        let _ = self.reply_to.send(answer);
    }
}

/// A flag that is set by whoever comes first: the worker that takes a request, or the caller that abandons it.
pub(super) type Taken = Arc<AtomicBool>;

/// The pending requests of one client.
#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    arrived: Condvar,
}

#[derive(Default)]
struct State {
    renewals: VecDeque<(Taken, Box<dyn Task>)>,
    others: VecDeque<(Taken, Box<dyn Task>)>,
    leaving: bool,
    closed: bool,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Queues a request, and returns its flag and the channel for its reply.
    pub(super) fn submit<T: Send + 'static>(
        &self,
        priority: Priority,
        work: impl FnMut(&mut Transaction<'_>) -> Step<T> + Send + 'static,
    ) -> Result<(Taken, oneshot::Receiver<Result<T>>)> {
        let (reply_to, answer) = oneshot::channel();
        let taken = Taken::default();
        let task = Box::new(Job { work, answer: None, reply_to });
        let mut state = self.lock();
        if state.closed {
            return Err(closed());
        }
        let queue = match priority {
            Priority::Renewal => &mut state.renewals,
            Priority::Normal => &mut state.others,
        };
        if queue.len() >= MAX_QUEUED_REQUESTS {
            // Make room by removing abandoned requests, which otherwise stay until they reach the front.
            queue.retain(|(taken, _)| !taken.load(Ordering::Acquire));
        }
        if queue.len() >= MAX_QUEUED_REQUESTS {
            let what = format!("{MAX_QUEUED_REQUESTS} requests are already queued for the database");
            return Err(Error::new(ErrorKind::Full, what).advice("wait and try again"));
        }
        queue.push_back((taken.clone(), task));
        drop(state);
        self.arrived.notify_one();
        Ok((taken, answer))
    }

    /// Waits for a request. Returns false when the queue is closed and empty.
    pub(super) fn wait(&self) -> bool {
        let empty = |state: &mut State| state.renewals.is_empty() && state.others.is_empty();
        let state = self.arrived.wait_while(self.lock(), |state| !state.closed && empty(state));
        let mut state = ignore_poison(state);
        !empty(&mut state)
    }

    /// Takes the next batch, with renewals first, and discards the abandoned requests that it passes.
    pub(super) fn take(&self) -> Vec<Box<dyn Task>> {
        let mut state = self.lock();
        let State { renewals, others, .. } = &mut *state;
        let mut batch = Vec::new();
        for (queue, limit) in [(renewals, MAX_BATCH_RENEWALS), (others, MAX_BATCH_REQUESTS)] {
            let wanted = std::iter::from_fn(|| queue.pop_front())
                .filter_map(|(taken, task)| (!taken.swap(true, Ordering::AcqRel)).then_some(task));
            batch.extend(wanted.take(limit));
        }
        batch
    }

    /// Forbids new rows for this client, even from requests that are already queued.
    ///
    /// This must be called before other clients can see this one as dead. Once they have removed its rows, they never
    /// look for more.
    pub(super) fn leave(&self) {
        self.lock().leaving = true;
    }

    pub(super) fn is_leaving(&self) -> bool {
        self.lock().leaving
    }

    /// Rejects all further requests.
    pub(super) fn close(&self) {
        self.lock().closed = true;
        self.arrived.notify_one();
    }
}
