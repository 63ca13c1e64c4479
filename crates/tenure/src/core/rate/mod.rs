//! Sends the requests of rate limits. They share nothing with the lock protocol.
//!
//! Each name that is in use has a [`Queue`], and a task that sends its requests one at a time. The takes that gather
//! meanwhile share the next request. Callers with different policies have different queues.
//!
//! # Threads and locks
//!
//! Callers run on any thread, and the tasks on the client's request runtime. One mutex protects all queues, and is
//! never held across an await or a call of the engine.
//!
//! # Cancellation
//!
//! A take that has not been sent is dropped with its caller. One that has been sent is never undone. If it has
//! reserved units for the future, the next waiter inherits them.

mod batch;
mod queue;
mod task;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::JoinSet;

use self::batch::{Reservation, Ticket};
use self::queue::Queue;
use self::task::Task;
use super::{Core, FastMap};
use crate::base::error::Result;
use crate::base::key::Key;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{RateReply, RateTake};
use crate::policy::PolicyState;

/// A name, and the number of its policy's state.
type QueueId = (Key, Option<u64>);

pub(crate) struct RateLimits {
    queues: Mutex<FastMap<QueueId, Queue>>,
    next_ticket: AtomicU64,
    /// It has no permits, so acquiring one ends only when the client is closed.
    open: Semaphore,
}

impl RateLimits {
    pub(super) fn new() -> RateLimits {
        RateLimits { queues: Mutex::default(), next_ticket: AtomicU64::new(0), open: Semaphore::new(0) }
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
    pub(crate) policy_state: Option<&'a Arc<PolicyState>>,
}

impl Limit<'_> {
    fn id(&self) -> QueueId {
        (self.name.clone(), self.policy_state.map(|policy_state| policy_state.number))
    }

    fn outage_wait(&self) -> Duration {
        self.policy_state.and_then(|policy_state| policy_state.policy.outage_wait()).unwrap_or_default()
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
                policy_state: self.policy_state.cloned(),
                wakeup: wakeup.clone(),
            });
            Queue::new(wakeup, self.outage_wait())
        });
        let added = add(queue);
        queue.wakeup.notify_one();
        drop(queues);
        if let Some(task) = task {
            self.core.background.requests().spawn(Arc::new(task).run());
        }
        added
    }

    /// Sleeps on the client's runtime, because the caller's executor may have no timers.
    async fn sleep_until(&self, moment: Moment) -> Result<()> {
        if moment <= self.core.background.now() {
            return Ok(());
        }
        let background = self.core.background.clone();
        let mut timer = JoinSet::new();
        timer.spawn_on(async move { background.sleep_until(moment).await }, self.core.background.requests());
        timer.join_next().await.and_then(Result::ok).ok_or_else(|| self.core.closed_error())
    }

    /// Resolves when a waiter must give up.
    async fn until_timed_out(
        &self,
        ticket: Ticket,
        deadline: Option<Moment>,
        changed: &Notify,
    ) -> Result<()> {
        let Some(deadline) = deadline else { return std::future::pending().await };
        self.sleep_until(deadline).await?;
        loop {
            let change = changed.notified();
            let queues = &self.core.rate_limits.queues;
            if let Some(end) = queues.lock().get(&self.id()).and_then(|queue| queue.end_at_deadline(ticket)) {
                return end;
            }
            change.await;
        }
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
        let (sender, receiver) = oneshot::channel();
        let (ticket, changed) = self.submit(|queue| {
            let ticket = self.core.rate_limits.next_ticket.fetch_add(1, Ordering::Relaxed);
            queue.add_waiter(ticket, take, self.core.background.now(), deadline, sender)?;
            Ok((ticket, queue.changes()))
        })?;
        let mut waiting = Waiting { limit: self, ticket, receiver, reservation: None };
        let wait = async {
            waiting.reservation = tokio::select! {
                biased;
                reserved = &mut waiting.receiver => reserved.map_err(|_| self.core.closed_error())??,
                // The reply that has blocked later waiters may just have served this one.
                ended = self.until_timed_out(ticket, deadline, &changed) => {
                    waiting.receiver.try_recv().unwrap_or(ended.map(|()| None))?
                }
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
