//! Sends the requests of rate limits. They share nothing with the lock protocol.
//!
//! Each name that is in use has a [`Queue`], and a task that sends its requests one at a time. The takes that gather
//! meanwhile share the next request. Callers with different policies have different queues.
//!
//! # Threads and locks
//!
//! Callers run on any thread, and the tasks on the client's request runtime. One mutex protects all queues, and is
//! never held across an await.
//!
//! # Cancellation
//!
//! A take that has not been sent is dropped with its caller. One that has been sent is never undone. If it has
//! reserved units for the future, the next waiter inherits them.

mod queue;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::JoinSet;

use self::queue::{Batch, Next, Queue, Reservation, Ticket};
use super::pause::watch_for_pause;
use super::{Core, FastMap};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::request_slots::RequestSlots;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{RateReply, RateRequest, RateTake};
use crate::policy::Gate;

/// How many names have a request in flight. More would only delay the locks that share the connection.
const MAX_CONCURRENT_REQUESTS: usize = 256;
/// The delay between two attempts during an outage. Jitter shortens it by up to half.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// A name, and the number of its policy's gate.
type QueueId = (Key, Option<u64>);

pub(crate) struct RateLimits {
    queues: Mutex<FastMap<QueueId, Queue>>,
    next_ticket: AtomicU64,
    slots: RequestSlots,
    /// It has no permits, so acquiring one ends only when the client is closed.
    open: Semaphore,
}

impl RateLimits {
    pub(super) fn new(background: &Background) -> RateLimits {
        RateLimits {
            queues: Mutex::default(),
            next_ticket: AtomicU64::new(0),
            slots: RequestSlots::new(MAX_CONCURRENT_REQUESTS, background),
            open: Semaphore::new(0),
        }
    }

    /// Fails all callers that wait.
    pub(super) fn close(&self) {
        self.open.close();
    }
}

/// A caller's access to one name.
pub(crate) struct Limit<'a> {
    pub(crate) core: &'a Arc<Core>,
    pub(crate) name: &'a Key,
    pub(crate) gate: Option<&'a Arc<Gate>>,
}

impl Limit<'_> {
    fn id(&self) -> QueueId {
        (self.name.clone(), self.gate.map(|gate| gate.number))
    }

    fn outage_wait(&self) -> Duration {
        self.gate.and_then(|gate| gate.policy.outage_wait()).unwrap_or_default()
    }

    /// A wait that ends during an outage fails with its cause.
    fn check_no_outage(&self) -> Result<()> {
        self.core.rate_limits.queues.lock().get(&self.id()).and_then(Queue::outage_error).map_or(Ok(()), Err)
    }

    /// Adds something to the name's queue, and makes sure that a task serves it.
    fn submit<T>(&self, add: impl FnOnce(&mut Queue) -> Result<T>) -> Result<T> {
        self.core.check_open()?;
        let mut task = None;
        let mut queues = self.core.rate_limits.queues.lock();
        let queue = queues.entry(self.id()).or_insert_with_key(|id| {
            let wakeup = Arc::new(Notify::new());
            task = Some(Task {
                core: self.core.clone(),
                id: id.clone(),
                gate: self.gate.cloned(),
                wakeup: wakeup.clone(),
            });
            Queue::new(wakeup, self.outage_wait())
        });
        let added = add(queue);
        queue.wakeup.notify_one();
        drop(queues);
        if let Some(task) = task {
            self.core.background.requests().spawn(task.run());
        }
        added
    }

    /// Sleeps on the client's runtime, because the caller's executor may have no timers.
    async fn sleep_until(&self, moment: Moment) -> Result<()> {
        let background = self.core.background.clone();
        let mut timer = JoinSet::new();
        timer.spawn_on(async move { background.sleep_until(moment).await }, self.core.background.requests());
        timer.join_next().await.and_then(Result::ok).ok_or_else(|| self.core.closed_error())
    }

    /// Asks for units that are free now.
    pub(crate) async fn try_take(&self, take: RateTake) -> Result<RateReply> {
        let (sender, reply) = oneshot::channel();
        self.submit(|queue| queue.add_try(take, sender))?;
        reply.await.map_err(|_| self.core.closed_error().maybe())?
    }

    pub(crate) async fn reset(&self) -> Result<()> {
        let (sender, reply) = oneshot::channel();
        self.submit(|queue| queue.add_reset(sender))?;
        reply.await.map_err(|_| self.core.closed_error().maybe())?
    }

    /// Waits for units, and returns false if they cannot be had by `deadline`.
    pub(crate) async fn take(&self, take: RateTake, deadline: Option<Moment>) -> Result<bool> {
        let background = &self.core.background;
        let ticket = self.core.rate_limits.next_ticket.fetch_add(1, Ordering::Relaxed);
        // A try gets the whole request timeout, so a short wait never fails while units are free.
        let has_waiters = self.core.rate_limits.queues.lock().get(&self.id()).is_some_and(Queue::has_waiters);
        let is_too_late =
            |delay: Duration| deadline.is_some_and(|deadline| background.now() + delay > deadline);
        let mut outage = None;
        if !has_waiters {
            match self.try_take(take).await {
                Ok(reply) if reply.is_granted || is_too_late(reply.delay) => return Ok(reply.is_granted),
                Ok(_) => {}
                Err(error) if error.is_unavailable() && !self.outage_wait().is_zero() => outage = Some(error),
                Err(error) => return Err(error),
            }
        }

        let (sender, receiver) = oneshot::channel();
        self.submit(|queue| {
            queue.add_waiter(ticket, take, background.now(), deadline, sender)?;
            if let Some(error) = &outage {
                queue.wait_out(error, background.now(), next_retry(background));
            }
            Ok(())
        })?;
        let mut waiting = Waiting { limit: self, ticket, receiver, reservation: None };
        let wait = async {
            let timeout = self.sleep_until(deadline.unwrap_or(Moment::from_nanos(u64::MAX)));
            waiting.reservation = tokio::select! {
                biased;
                reserved = &mut waiting.receiver => reserved.map_err(|_| self.core.closed_error())??,
                slept = timeout, if deadline.is_some() => slept.and_then(|()| self.check_no_outage()).map(|()| None)?,
            };
            let Some(reservation) = waiting.reservation else { return Ok(false) };
            self.sleep_until(reservation.due).await?;
            waiting.reservation = None;
            Ok(true)
        };
        tokio::select! {
            biased;
            _ = self.core.rate_limits.open.acquire() => Err(self.core.closed_error()),
            is_granted = wait => is_granted,
        }
    }
}

/// A caller in the queue of waiters. Dropping it leaves the queue, and returns a reservation that it has not used.
struct Waiting<'a> {
    limit: &'a Limit<'a>,
    ticket: Ticket,
    receiver: oneshot::Receiver<Result<Option<Reservation>>>,
    reservation: Option<Reservation>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.receiver.close();
        let unused = self.reservation.or_else(|| self.receiver.try_recv().ok()?.ok()?);
        if let Some(queue) = self.limit.core.rate_limits.queues.lock().get_mut(&self.limit.id()) {
            queue.leave(self.ticket, unused);
        }
    }
}

/// The task of one queue. Only it removes that queue.
struct Task {
    core: Arc<Core>,
    id: QueueId,
    gate: Option<Arc<Gate>>,
    /// Also identifies the queue, which another may have replaced when this task is dropped.
    wakeup: Arc<Notify>,
}

impl Task {
    async fn run(self) {
        let background = &self.core.background;
        loop {
            match self.next() {
                Next::Send(batch) => self.send(batch).await,
                Next::WaitUntil(moment) => tokio::select! {
                    biased;
                    _ = self.core.rate_limits.open.acquire() => return,
                    () = self.wakeup.notified() => {}
                    () = background.sleep_until(moment) => {}
                },
                Next::End => return,
            }
        }
    }

    fn next(&self) -> Next {
        let mut queues = self.core.rate_limits.queues.lock();
        let queue = queues.get_mut(&self.id).filter(|_| !self.core.is_closed());
        let next = queue.map_or(Next::End, |queue| queue.next(self.core.background.now()));
        if matches!(next, Next::End) {
            queues.remove(&self.id);
        }
        next
    }

    async fn send(&self, mut batch: Batch) {
        let background = &self.core.background;
        let mut sent = background.now();
        // The wait for a slot can be long, so the request is built only afterwards.
        let in_slot = async {
            self.core.check_open()?;
            batch.drop_cancelled();
            if batch.is_empty() {
                return Ok(Vec::new());
            }
            sent = background.now();
            let request = batch.request(&self.id.0, sent);
            match &self.gate {
                // The box keeps the tasks of other limits small.
                Some(gate) => Box::pin(self.execute_under(gate, &request)).await,
                None => self.execute(&request).await,
            }
        };
        let replies = self.core.rate_limits.slots.run(in_slot).await;
        if let Some(queue) = self.core.rate_limits.queues.lock().get_mut(&self.id) {
            match replies {
                Ok(replies) => queue.complete(batch, replies, sent, background.now()),
                Err(error) => queue.fail(batch, error, sent, background.now(), next_retry(background)),
            }
        }
    }

    /// A failure that is no evidence of an outage, as after a pause of this process, is tried once more. That can only
    /// waste units, unless it repeats a reset.
    async fn execute_under(&self, gate: &Gate, request: &RateRequest) -> Result<Vec<RateReply>> {
        let attempt = || through_gate(gate, &self.core.background, self.execute(request));
        match attempt().await {
            Err(error) if error.is_unavailable() && !error.is_outage() && !request.reset => attempt().await,
            replies => replies,
        }
    }

    async fn execute(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        let replies = self.core.engine.rate_limit(request).await?;
        if replies.len() != request.takes.len() {
            return Err(Error::new(ErrorKind::Internal, "the engine did not decide every take").maybe());
        }
        Ok(replies)
    }
}

/// If the runtime has shut down, this fails the callers, who would otherwise wait forever.
impl Drop for Task {
    fn drop(&mut self) {
        let mut queues = self.core.rate_limits.queues.lock();
        if queues.get(&self.id).is_some_and(|queue| Arc::ptr_eq(&queue.wakeup, &self.wakeup)) {
            queues.remove(&self.id);
        }
    }
}

fn next_retry(background: &Background) -> Moment {
    background.now() + background.jitter(OUTAGE_RETRY_DELAY / 2..OUTAGE_RETRY_DELAY)
}

/// Applies the circuit breaker to a request. A denial is a reply like any other.
async fn through_gate<T>(
    gate: &Gate,
    background: &Background,
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    let _probe = gate.admit()?;
    let sent = background.now();
    match watch_for_pause(background, request).await {
        (Err(error), true) if error.is_outage() => Err(error.inconclusive()),
        (Err(error), false) if error.is_outage() => {
            gate.unanswered(sent, &error);
            Err(error)
        }
        (reply, _) => {
            gate.answered();
            reply
        }
    }
}
