//! Limits the concurrent calls of rate limits to one server (bounded requests, R23 in `DESIGN.md`).
//!
//! A request that finds a free slot makes its call immediately. The others wait. When a call ends, one of them gets
//! the slot, and takes further ones along if the server can decide several names in a call.
//!
//! **Seven of eight turns go to the newest request, and the eighth to the oldest.** In order of arrival, an
//! overloaded server would work only for callers that are about to give up. With the eighth, nobody waits forever.
//!
//! The waiting requests fail together in a [shared outage](crate::base::shared_outage).
//!
//! # Threads, locks and cancellation
//!
//! The module has no task and no timer. Its mutex comes before that of the [`Demand`](crate::contract::Demand), and is
//! never held across an `await`. Dropping a future frees its slot, and fails the requests that share its call. The core
//! drops none.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::request_slots::{MAX_REQUESTS, too_many_requests};
use crate::base::shared_outage::Replies;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::RateRequest;

/// The calls in flight on a pipelined connection. More would only delay the locks that share it.
const MAX_PIPELINED_CALLS: usize = 256;
/// A call with this many takes accepts no further name, so that it stays short.
const MAX_CALL_TAKES: usize = 256;
/// The oldest request gets one of this many turns.
const TURNS_PER_ROUND: u64 = 8;
/// A shorter time in the queue counts as part of the request, so a burst of short waits still gets its free units.
pub(crate) const MIN_BACKLOG_TIME: Duration = Duration::from_millis(100);

/// `T` is what a call returns for each of its requests.
pub(crate) struct RateQueue<T> {
    names_per_call: usize,
    state: Mutex<State<T>>,
    background: Background,
}

struct State<T> {
    /// While a request waits, this is zero.
    free_slots: usize,
    /// The oldest comes first, so those that were passed over precede all others.
    waiting: VecDeque<Entry<T>>,
    turns: u64,
    replies: Replies,
}

struct Entry<T> {
    request: RateRequest,
    queued: Moment,
    is_passed_over: bool,
    outcome: oneshot::Sender<Outcome<T>>,
}

enum Outcome<T> {
    /// The request has a slot, and must make the call.
    Slot,
    Done(Result<T>),
}

impl<T> Entry<T> {
    fn finish(self, result: Result<T>) {
        // The request may have been dropped.
        let _ = self.outcome.send(Outcome::Done(result));
    }
}

impl<T> State<T> {
    /// Removes the request whose turn it is, and the cancelled ones on the way.
    fn pop(&mut self) -> Option<Entry<T>> {
        let is_for_oldest = self.turns.is_multiple_of(TURNS_PER_ROUND);
        loop {
            let entry = if is_for_oldest { self.waiting.pop_front() } else { self.waiting.pop_back() }?;
            if !entry.outcome.is_closed() && entry.request.demand.is_confirmed() {
                self.turns += 1;
                return Some(entry);
            }
            entry.finish(Err(cancelled()));
        }
    }

    fn pass_slot_on(&mut self) {
        while let Some(entry) = self.pop() {
            if entry.outcome.send(Outcome::Slot).is_ok() {
                return;
            }
        }
        self.free_slots += 1;
    }

    /// Only the time until the last reply counts, because the server may have hung since.
    fn pass_over_waiting(&mut self) {
        let first = self.waiting.partition_point(|entry| entry.is_passed_over);
        for entry in self
            .waiting
            .range_mut(first..)
            .take_while(|entry| self.replies.last().since(entry.queued) >= MIN_BACKLOG_TIME)
        {
            entry.is_passed_over = true;
            entry.request.demand.passed_over();
        }
    }
}

impl<T> RateQueue<T> {
    pub(crate) fn new(slots: usize, names_per_call: usize, background: &Background) -> RateQueue<T> {
        let state =
            State { free_slots: slots, waiting: VecDeque::new(), turns: 0, replies: Replies::default() };
        RateQueue { names_per_call, state: Mutex::new(state), background: background.clone() }
    }

    pub(crate) fn pipelined(background: &Background) -> RateQueue<T> {
        RateQueue::new(MAX_PIPELINED_CALLS, 1, background)
    }

    /// Like [`run`](RateQueue::run), in a queue with one name per call.
    pub(crate) async fn run_alone<F>(&self, request: &RateRequest, call: impl FnOnce() -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        if let Outcome::Done(result) = self.wait_for_turn(request).await? {
            return result;
        }
        let _slot = Slot(self);
        self.watch(call).await
    }

    /// Waits until a call has decided `request`. That may be `call`, which gets its requests sorted by name. It must
    /// have a timeout, and return one value for each.
    pub(crate) async fn run<F>(
        &self,
        request: &RateRequest,
        call: impl FnOnce(Vec<RateRequest>) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<Vec<T>>>,
    {
        if let Outcome::Done(result) = self.wait_for_turn(request).await? {
            return result;
        }
        let _slot = Slot(self);
        let others = self.gather(request.takes.len());
        let position = others.partition_point(|entry| entry.request.name < request.name);
        let mut requests: Vec<_> = others.iter().map(|entry| entry.request.clone()).collect();
        requests.insert(position, request.clone());
        match self.watch(|| call(requests)).await {
            Ok(mut values) => {
                let own = values.remove(position);
                for (entry, value) in others.into_iter().zip(values) {
                    entry.finish(Ok(value));
                }
                Ok(own)
            }
            Err(error) => {
                for entry in others {
                    entry.finish(Err(error.clone()));
                }
                Err(error)
            }
        }
    }

    /// After [`Outcome::Slot`], the caller must create a [`Slot`] before it awaits anything.
    async fn wait_for_turn(&self, request: &RateRequest) -> Result<Outcome<T>> {
        match self.enter(request)? {
            Some(mut waiting) => (&mut waiting.outcome).await.map_err(|_| interrupted()),
            None => Ok(Outcome::Slot),
        }
    }

    /// Returns `None` if the request has got a slot.
    fn enter(&self, request: &RateRequest) -> Result<Option<Waiting<'_, T>>> {
        let mut state = self.state.lock();
        if state.free_slots > 0 {
            if !request.demand.is_confirmed() {
                return Err(cancelled());
            }
            state.free_slots -= 1;
            return Ok(None);
        }
        if state.waiting.len() >= MAX_REQUESTS {
            return Err(too_many_requests());
        }
        let (outcome, receiver) = oneshot::channel();
        let queued = self.background.now();
        state.waiting.push_back(Entry { request: request.clone(), queued, is_passed_over: false, outcome });
        Ok(Some(Waiting { queue: self, outcome: receiver }))
    }

    /// Removes the requests that join a call which already has this many takes, and sorts them.
    fn gather(&self, mut takes: usize) -> Vec<Entry<T>> {
        let mut state = self.state.lock();
        let mut others = Vec::new();
        while others.len() + 1 < self.names_per_call
            && takes < MAX_CALL_TAKES
            && let Some(entry) = state.pop()
        {
            takes += entry.request.takes.len();
            others.push(entry);
        }
        others.sort_by(|one, other| one.request.name.cmp(&other.request.name));
        others
    }

    /// Runs a call ahead of the waiting requests. If its result shows that the store is unavailable, they fail too.
    async fn watch<F, R>(&self, call: impl FnOnce() -> F) -> Result<R>
    where
        F: Future<Output = Result<R>>,
    {
        let sent = {
            let mut state = self.state.lock();
            state.pass_over_waiting();
            state.replies.begin(self.background.now())
        };
        let result = call().await;
        let mut state = self.state.lock();
        if let Some(error) = state.replies.finish(sent, &result, self.background.now()) {
            for entry in state.waiting.drain(..) {
                entry.finish(Err(error.clone()));
            }
        }
        result
    }
}

struct Slot<'a, T>(&'a RateQueue<T>);

impl<T> Drop for Slot<'_, T> {
    fn drop(&mut self) {
        self.0.state.lock().pass_slot_on();
    }
}

/// Dropping this frees a slot that the request has got but not seen.
struct Waiting<'a, T> {
    queue: &'a RateQueue<T>,
    outcome: oneshot::Receiver<Outcome<T>>,
}

impl<T> Drop for Waiting<'_, T> {
    fn drop(&mut self) {
        self.outcome.close();
        if matches!(self.outcome.try_recv(), Ok(Outcome::Slot)) {
            drop(Slot(self.queue));
        }
    }
}

fn cancelled() -> Error {
    Error::new(ErrorKind::TimedOut, "the request was not sent, because a caller has given up")
}

fn interrupted() -> Error {
    Error::new(ErrorKind::Unavailable, "the call that this request shared was cancelled")
        .inconclusive()
        .maybe()
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::base::key::Key;

    const MILLISECOND: Duration = Duration::from_millis(1);

    /// The server decides one name in 30 ms, and a caller arrives every 10 ms for a minute.
    #[tokio::test(start_paused = true)]
    async fn an_overloaded_server_serves_impatient_callers_and_starves_no_patient_one() {
        let queue = std::sync::Arc::new(RateQueue::new(1, 1, &Background::on_this_runtime(1)));
        let mut callers = Vec::new();
        for caller in 0..6000 {
            let queue = queue.clone();
            callers.push(tokio::spawn(async move {
                let request = RateRequest::new(Key::new("k").unwrap(), Vec::new());
                let patience = MILLISECOND * if caller % 100 == 0 { 2000 } else { 1000 };
                let call = async || {
                    sleep(MILLISECOND * 30).await;
                    Ok(())
                };
                timeout(patience, queue.run_alone(&request, call)).await.is_ok()
            }));
            sleep(MILLISECOND * 10).await;
        }
        let served: Vec<bool> = join_all(callers).await.into_iter().map(Result::unwrap).collect();
        assert!(served.iter().filter(|is_served| **is_served).count() >= 1700);
        assert!(served.iter().step_by(100).all(|is_served| *is_served));
        assert_eq!(queue.state.lock().free_slots, 1);
    }
}
