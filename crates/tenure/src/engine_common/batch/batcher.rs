//! The request queue, and the tasks that form batches from it and send them. The parent module describes the protocol.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::Hash;
use std::pin::pin;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, oneshot};

use super::returning::ReturningCallers;
use super::{Capacity, Database, Reply, Request, mismatched_reply};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result, discarded};
use crate::base::key::{Key, Owner};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::StoreEvent;
use crate::engine_common::events::EventSender;

/// The maximum number of requests that can wait for a batch.
const MAX_QUEUED_REQUESTS: usize = 65_536;
/// How long a lone request that may be waiting for its row holds up the next batch.
const MAX_LONE_REQUEST_DELAY: Duration = Duration::from_millis(50);
/// The shortest time after which a database stops waiting for a row.
const MIN_ROW_TIMEOUT: Duration = Duration::from_secs(1);
/// How often a request whose row was locked joins another batch before it is sent alone.
const MAX_REQUEUES: u8 = 4;

/// Queues requests and sends them to a database in batches.
pub(super) struct Batcher {
    pub(super) database: Arc<dyn Database>,
    capacity: Capacity,
    pub(super) background: Background,
    pub(super) events: EventSender,
    state: Mutex<State>,
    /// Limits the concurrent requests that are sent alone, because each may occupy a connection while it waits for a
    /// row. One connection remains for the batches.
    pub(super) solo_permits: Arc<Semaphore>,
    /// Wakes the task that forms the next batch, once that batch expects no further request.
    gathered: Notify,
}

#[derive(Default)]
struct State {
    /// The releases of held locks come first, and the other requests follow in order of arrival.
    waiting: VecDeque<Pending>,
    /// How many requests to leave a queue each owner has in `waiting`.
    unsent_leaves: HashMap<Owner, usize>,
    /// The number of requests in flight for each key. A request counts from when it joins a batch until it completes.
    keys_in_flight: HashMap<Key, usize>,
    /// The number of batches in flight.
    in_flight: usize,
    /// The number of requests in those batches.
    requests_in_flight: usize,
    /// Whether a task has been spawned to form the next batch.
    scheduled: bool,
    returning: ReturningCallers,
    /// When the store last replied that another transaction has blocked a request that was sent alone.
    last_conflict: Option<Moment>,
    /// When the store last gave any other reply.
    last_progress: Moment,
}

/// A request that has not completed yet.
struct Pending {
    request: Request,
    queued: Moment,
    /// When the request first joined a batch.
    first_sent: Option<Moment>,
    /// Whether a batch has executed part of the request.
    is_unfinished: bool,
    /// How often the request has returned to the queue because its row was locked.
    requeues: u8,
    reply_to: oneshot::Sender<Result<Reply>>,
}

impl Pending {
    fn key(&self) -> &Key {
        self.request.key()
    }

    fn releases_lock(&self) -> bool {
        matches!(&self.request, Request::Release(entry) if entry.raw.is_some())
    }

    /// Returns the owner, if this is the release of a waiter, which is not restricted to a fencing token.
    fn leaving_owner(&self) -> Option<Owner> {
        match &self.request {
            Request::Release(entry) if entry.raw.is_none() => Some(entry.owner),
            Request::Release(_) | Request::Acquire(_) => None,
        }
    }

    /// Returns whether this is an acquire request whose caller has cancelled it. A release is never discarded.
    fn is_cancelled(&self) -> bool {
        matches!(self.request, Request::Acquire(_)) && self.reply_to.is_closed()
    }

    /// Returns whether this is an acquire request that has had no effect, and whose callers have all left. While the
    /// store is silent, it must be sent or time out all the same, because the circuit breaker counts those failures.
    fn is_needless(&self, last_progress: Moment) -> bool {
        let Request::Acquire(request) = &self.request else { return false };
        self.queued < last_progress && !self.is_unfinished && !request.demand.is_confirmed()
    }
}

impl Batcher {
    pub(super) fn new(database: Arc<dyn Database>, background: &Background) -> Batcher {
        let capacity = database.capacity();
        let solo_permits = Arc::new(Semaphore::new(capacity.batches - usize::from(!capacity.is_pipelined)));
        Batcher {
            database,
            capacity,
            background: background.clone(),
            events: EventSender::default(),
            state: Mutex::default(),
            solo_permits,
            gathered: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Queues a request and waits for its reply. Dropping the future does not cancel a request that is in flight.
    pub(super) async fn send(self: &Arc<Self>, request: Request) -> Result<Reply> {
        self.enqueue(request)?.await
    }

    /// Queues a request immediately, and returns the future of its reply.
    pub(super) fn enqueue(
        self: &Arc<Self>,
        request: Request,
    ) -> Result<impl Future<Output = Result<Reply>> + use<>> {
        let (reply_to, receiver) = oneshot::channel();
        let now = self.background.now();
        let pending =
            Pending { request, queued: now, first_sent: None, is_unfinished: false, requeues: 0, reply_to };
        {
            let mut state = self.lock();
            if state.waiting.len() >= MAX_QUEUED_REQUESTS {
                let what = format!("{MAX_QUEUED_REQUESTS} requests are already queued for the store");
                return Err(Error::new(ErrorKind::Full, what).advice("wait and try again"));
            }
            // A lock is no longer renewed while its release waits, so that must not be behind a backlog. It can
            // overtake only one request of its owner, that of `update::by_acquire`, which releases any lock that it
            // creates.
            let place = if pending.releases_lock() {
                state.waiting.partition_point(Pending::releases_lock)
            } else {
                state.waiting.len()
            };
            state.insert(place, pending);
            state.returning.count_request(now);
            if state.gather_until(now, self.capacity).is_none() {
                self.gathered.notify_waiters();
            }
            self.schedule(&mut state);
        }
        let closed = |_| Err(Error::new(ErrorKind::Closed, "the client was closed").maybe());
        Ok(async move { receiver.await.unwrap_or_else(closed) })
    }

    /// Returns whether the queue has a request that removes this owner's entry, whether it waits or holds.
    pub(super) fn has_unsent_leave(&self, owner: Owner) -> bool {
        self.lock().unsent_leaves.contains_key(&owner)
    }

    /// Spawns the task that forms the next batch, unless one exists or no batch may be sent now.
    fn schedule(self: &Arc<Self>, state: &mut State) {
        if state.scheduled || !state.may_send(self.capacity) {
            return;
        }
        state.scheduled = true;
        let batcher = self.clone();
        self.background.requests().spawn(async move {
            batcher.gather().await;
            while let Some(batch) = batcher.next_batch() {
                batcher.background.requests().spawn(batcher.clone().run(batch));
            }
        });
    }

    /// Lets the tasks that are ready add their requests, and waits for the callers that are expected to return.
    async fn gather(&self) {
        tokio::task::yield_now().await;
        let gathered = self.gathered.notified();
        let now = self.background.now();
        let Some(deadline) = self.lock().gather_until(now, self.capacity) else { return };
        // The batch is sent whether or not the callers have returned.
        let _ = tokio::time::timeout(deadline.since(now), gathered).await;
    }

    /// Takes the next batch from the queue and sorts it by key. Returns `None` if no batch can be sent now.
    fn next_batch(&self) -> Option<Vec<Pending>> {
        let mut state = self.lock();
        if !state.may_send(self.capacity) {
            state.scheduled = false;
            return None;
        }
        let Capacity { of_a_key, ends_with_an_acquire, .. } = self.capacity;
        let max_requests = state.batch_size(self.capacity);
        let now = self.background.now();
        let mut batch = Vec::new();
        let mut skipped = VecDeque::new();
        // How many more requests for each key fit into this batch.
        let mut room_by_key = HashMap::<Key, usize>::new();
        while let Some(pending) = state.waiting.pop_front() {
            if pending.is_cancelled() {
                continue;
            }
            if pending.is_needless(state.last_progress) {
                let _ = pending.reply_to.send(Err(discarded()));
                continue;
            }
            let room = room_by_key
                .entry(pending.key().clone())
                .or_insert_with_key(|key| if state.keys_in_flight.contains_key(key) { 0 } else { of_a_key });
            if *room > 0 {
                let is_last = ends_with_an_acquire && matches!(pending.request, Request::Acquire(_));
                *room = if is_last { 0 } else { *room - 1 };
                *state.keys_in_flight.entry(pending.key().clone()).or_default() += 1;
                if let Some(owner) = pending.leaving_owner() {
                    count_down(&mut state.unsent_leaves, owner);
                }
                batch.push(Pending { first_sent: pending.first_sent.or(Some(now)), ..pending });
            } else {
                skipped.push_back(pending);
            }
            if batch.len() == max_requests {
                break;
            }
        }
        // Skipped requests keep their place at the front of the queue.
        skipped.append(&mut state.waiting);
        state.waiting = skipped;
        if batch.is_empty() {
            state.scheduled = false;
            return None;
        }
        state.in_flight += 1;
        state.requests_in_flight += batch.len();
        drop(state);
        batch.sort_by(|one, other| one.key().cmp(other.key()));
        Some(batch)
    }

    /// Sends a batch, completes its requests or retries them alone, and schedules the next batch.
    async fn run(self: Arc<Self>, batch: Vec<Pending>) {
        let started = self.background.now();
        let size = batch.len();
        let mut is_in_flight = true;
        let (late, batch): (Vec<_>, Vec<_>) =
            batch.into_iter().partition(|pending| self.is_late(pending, started));
        for pending in late {
            let error = self.queue_timeout_error(&pending);
            self.complete(pending, Err(error));
        }
        if !batch.is_empty() {
            self.report_progress(&batch);
            let requests: Vec<Request> = batch.iter().map(|pending| pending.request.clone()).collect();
            // On a contended key, the row is often locked for a moment. Skipping it would cost a second call.
            let may_wait = requests.len() == 1 && !self.capacity.is_pipelined;
            let replies = if may_wait && let Ok(_permit) = self.solo_permits.try_acquire() {
                let mut call = pin!(self.execute_batch_of_one(&requests));
                // A row that was locked in the last batch is no reason to hold up the next one.
                let delay = if batch[0].requeues == 0 { MAX_LONE_REQUEST_DELAY } else { Duration::ZERO };
                match tokio::time::timeout(delay, &mut call).await {
                    Ok(replies) => replies,
                    Err(_) => {
                        is_in_flight = false;
                        self.end_batch(size);
                        call.await
                    }
                }
            } else {
                self.execute(&requests, false).await
            };
            let mut replies = replies.map(Vec::into_iter);
            // A caller on another thread can return before the last reply has been delivered.
            self.lock().returning.expect(batch.len(), started, self.background.now());
            let mut alone = BTreeMap::<Key, Vec<Pending>>::new();
            for pending in batch {
                match replies.as_mut().map(Iterator::next) {
                    Err(error) if error.may_have_taken_effect() => self.complete(pending, Err(error.clone())),
                    // A batch that definitely failed changed nothing, and a single request may have caused the failure.
                    Err(_) | Ok(Some(Reply::Alone)) => {
                        alone.entry(pending.key().clone()).or_default().push(pending)
                    }
                    Ok(Some(Reply::Unfinished)) => {
                        let pending = Pending { is_unfinished: true, ..pending };
                        alone.entry(pending.key().clone()).or_default().push(pending);
                    }
                    Ok(reply) => self.complete(pending, reply.ok_or_else(mismatched_reply)),
                }
            }
            // Rows are usually locked by another client's batch, after which the requests can still share a commit. A
            // batch that has achieved nothing may have met a locked table instead, so it is not repeated.
            let may_requeue = replies.is_ok()
                && !self.capacity.is_pipelined
                && alone.values().map(Vec::len).sum::<usize>() < requests.len();
            for requests in alone.into_values() {
                if may_requeue && requests.iter().all(|pending| pending.requeues < MAX_REQUEUES) {
                    self.requeue(requests);
                } else {
                    self.send_alone(requests);
                }
            }
        }
        if is_in_flight {
            self.end_batch(size);
        } else {
            self.schedule(&mut self.lock());
        }
    }

    /// Reports the acquire requests that were queued behind a batch which the store has answered.
    fn report_progress(&self, batch: &[Pending]) {
        let last_progress = self.lock().last_progress;
        for pending in batch.iter().filter(|pending| pending.requeues == 0 && pending.queued < last_progress)
        {
            if let Request::Acquire(request) = &pending.request {
                self.events.send(StoreEvent::StepAnswered(request.owner));
            }
        }
    }

    /// Executes a batch whose only request may wait for its row. A request that has had that wait is not retried. One
    /// that fails sooner is, because another client may just have inserted its key.
    async fn execute_batch_of_one(&self, request: &[Request]) -> Result<Vec<Reply>> {
        let sent = self.background.now();
        let replies = self.execute(request, true).await?;
        if matches!(replies[..], [Reply::Alone]) && self.background.now().since(sent) >= MIN_ROW_TIMEOUT {
            return Ok(vec![Reply::Refused(row_locked())]);
        }
        Ok(replies)
    }

    /// Stops counting a batch as in flight, so that the next one can be sent.
    fn end_batch(self: &Arc<Self>, size: usize) {
        let mut state = self.lock();
        state.in_flight -= 1;
        state.requests_in_flight -= size;
        self.schedule(&mut state);
    }

    /// Returns requests for one key that had no effect to the front of the queue, in order.
    fn requeue(&self, requests: Vec<Pending>) {
        let mut state = self.lock();
        for pending in requests.into_iter().rev() {
            state.end_request(pending.key());
            // The next batch must not wait for this caller to return.
            state.returning.count_request(self.background.now());
            let place = if pending.releases_lock() {
                0
            } else {
                state.waiting.partition_point(Pending::releases_lock)
            };
            state.insert(place, Pending { requeues: pending.requeues + 1, ..pending });
        }
    }

    /// Retries requests for one key individually and in order, each of them once.
    fn send_alone(self: &Arc<Self>, requests: Vec<Pending>) {
        let batcher = self.clone();
        self.background.requests().spawn(async move {
            for pending in requests {
                // A cancelled acquire request must not be retried, because its release may have completed in the
                // original batch.
                let reply = if pending.is_cancelled() {
                    Err(cancelled())
                } else {
                    batcher.execute_alone(&pending).await
                };
                let reply = if pending.is_unfinished { reply.map_err(Error::maybe) } else { reply };
                batcher.complete(pending, reply);
            }
            batcher.schedule(&mut batcher.lock());
        });
    }

    async fn execute_alone(&self, pending: &Pending) -> Result<Reply> {
        let permit = self.solo_permits.acquire().await;
        let last_progress = self.lock().last_progress;
        if pending.is_needless(last_progress) {
            return Err(discarded());
        }
        if self.is_late(pending, self.background.now()) {
            return Err(self.queue_timeout_error(pending));
        }
        let reply = self.execute(std::slice::from_ref(&pending.request), true).await;
        drop(permit);
        match reply?.pop() {
            Some(Reply::Alone) => Err(row_locked()),
            Some(reply) => Ok(reply),
            None => Err(mismatched_reply()),
        }
    }

    /// Calls the database, and remembers whether it has made progress or met a conflict.
    async fn execute(&self, requests: &[Request], alone: bool) -> Result<Vec<Reply>> {
        let replies = self.database.execute(requests, alone).await?;
        let now = self.background.now();
        if alone && matches!(replies[..], [Reply::Alone]) {
            self.lock().last_conflict = Some(now);
        } else {
            self.lock().last_progress = now;
        }
        Ok(replies)
    }

    /// Returns whether a request has waited too long to be sent. A long queue is no reason to fail while it advances.
    fn is_late(&self, pending: &Pending, now: Moment) -> bool {
        if now.since(pending.queued) <= self.capacity.timeout {
            return false;
        }
        let state = self.lock();
        now.since(state.last_progress) > self.capacity.timeout || state.last_conflict >= Some(pending.queued)
    }

    /// Returns the error for a request that has been queued for too long. A queue behind blocked requests is no outage.
    fn queue_timeout_error(&self, pending: &Pending) -> Error {
        let error = queue_timed_out(self.capacity.timeout);
        if self.lock().last_conflict.is_some_and(|conflict| conflict >= pending.queued) {
            error.advice("other transactions have blocked earlier requests; try again").contended()
        } else {
            error
        }
    }

    /// Marks a request as no longer in flight, and delivers its reply.
    fn complete(&self, pending: Pending, mut reply: Result<Reply>) {
        self.lock().end_request(pending.key());
        if let (Ok(Reply::Granted(grant)), Some(first_sent)) = (&mut reply, pending.first_sent) {
            grant.unsent_for = first_sent.since(pending.queued);
        }
        // The caller may have been cancelled.
        let _ = pending.reply_to.send(reply);
    }
}

impl State {
    /// Stops counting a request for `key` as in flight.
    fn end_request(&mut self, key: &Key) {
        count_down(&mut self.keys_in_flight, key.clone());
    }

    fn insert(&mut self, place: usize, pending: Pending) {
        if let Some(owner) = pending.leaving_owner() {
            *self.unsent_leaves.entry(owner).or_default() += 1;
        }
        self.waiting.insert(place, pending);
    }

    /// Returns until when the next batch waits for further requests, or `None` if it does not.
    fn gather_until(&self, now: Moment, capacity: Capacity) -> Option<Moment> {
        self.returning.awaited_until(now).filter(|_| self.waiting.len() < capacity.requests)
    }

    /// Returns the size of a full batch, which is half of the load if the database allows that.
    fn batch_size(&self, capacity: Capacity) -> usize {
        let load = self.waiting.len() + self.requests_in_flight;
        (load / 2).clamp(capacity.min_concurrent_requests, capacity.requests)
    }

    /// Returns whether a batch may be sent now. A concurrent batch is allowed only if a full batch is queued.
    fn may_send(&self, capacity: Capacity) -> bool {
        if self.waiting.is_empty() {
            return false;
        }
        self.in_flight == 0
            || (self.in_flight < capacity.batches && self.waiting.len() >= self.batch_size(capacity))
    }
}

fn count_down<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: K) {
    if let Entry::Occupied(mut count) = counts.entry(key) {
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }
}

pub(super) fn row_locked() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "another transaction has locked the key's row or one of Tenure's tables",
    )
    .advice("nothing was changed; try again, and look for open transactions")
    .contended()
}

fn cancelled() -> Error {
    Error::new(ErrorKind::Closed, "the caller cancelled the request")
}

fn queue_timed_out(timeout: Duration) -> Error {
    Error::new(
        ErrorKind::Unavailable,
        format!("the request was queued for more than {timeout:?} and was not sent"),
    )
    .advice("check that the server responds and is not overloaded")
}
