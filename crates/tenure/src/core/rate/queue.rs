//! The callers of one rate limit in one client. This module decides what is sent, and does no I/O.
//!
//! If every waiter reserved its units, cancelled reservations would push all others ever further ahead. Waiters
//! therefore queue here, and the first ones reserve only when the client's last reservation is about to fall due.
//! Clients thus take turns without polling.
//!
//! If the policy waits out an outage, the waiters stay queued, and the first ones ask again until the store replies.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::time::Moment;
use crate::contract::{RateReply, RateRequest, RateTake};

/// The limit on the tries, on the resets and on the waiters of one name.
const MAX_CALLERS: usize = 100_000;
const MAX_BATCH_TAKES: usize = 256;
/// The bounds on how much time one request reserves, and on how long before its last reservation a client sends it.
/// Within them it is twice the round trip, so that no capacity goes unused meanwhile.
const MIN_LOOKAHEAD: Duration = Duration::from_millis(10);
const MAX_LOOKAHEAD: Duration = Duration::from_secs(1);
/// An outage that takes this long to show also fails the queued callers, who would each wait for it again.
const MIN_SHARED_FAILURE_TIME: Duration = Duration::from_millis(100);

/// Orders the waiters by arrival.
pub(super) type Ticket = u64;

/// Units that the store has granted for a certain time.
#[derive(Clone, Copy)]
pub(super) struct Reservation {
    take: RateTake,
    /// By the store's clock, the grant falls due between these two moments.
    earliest: Moment,
    pub(super) due: Moment,
}

struct Try {
    take: RateTake,
    reply: oneshot::Sender<Result<RateReply>>,
}

struct Waiter {
    take: RateTake,
    arrived: Moment,
    deadline: Option<Moment>,
    /// The store reserves at most a day ahead, so a waiter whose units are further away asks again at this time.
    not_before: Moment,
    /// `None` means that the units cannot be had by the deadline.
    reply: oneshot::Sender<Result<Option<Reservation>>>,
}

impl Waiter {
    fn patience(&self, now: Moment) -> Duration {
        self.deadline.map_or(Duration::MAX, |deadline| deadline.since(now))
    }

    fn can_use(&self, Reservation { take, due, .. }: &Reservation) -> bool {
        let has_same_settings = (self.take.interval, self.take.burst) == (take.interval, take.burst);
        has_same_settings
            && self.take.cost <= take.cost
            && self.deadline.is_none_or(|deadline| *due <= deadline)
    }
}

/// The callers that share one request, in the order in which the store serves them.
#[derive(Default)]
pub(super) struct Batch {
    resets: Vec<oneshot::Sender<Result<()>>>,
    tries: Vec<Try>,
    waiters: Vec<(Ticket, Waiter)>,
}

impl Batch {
    pub(super) fn drop_cancelled(&mut self) {
        self.resets.retain(|reply| !reply.is_closed());
        self.tries.retain(|call| !call.reply.is_closed());
        self.waiters.retain(|(_, waiter)| !waiter.reply.is_closed());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.resets.is_empty() && self.tries.is_empty() && self.waiters.is_empty()
    }

    pub(super) fn request(&self, name: &Key, now: Moment) -> RateRequest {
        let reserving = |(_, waiter): &(Ticket, Waiter)| RateTake {
            max_delay: waiter.patience(now).min(RateTake::MAX_DELAY),
            ..waiter.take
        };
        let takes = self.tries.iter().map(|call| call.take).chain(self.waiters.iter().map(reserving));
        RateRequest { name: name.clone(), reset: !self.resets.is_empty(), takes: takes.collect() }
    }

    fn fail(self, error: &Error) {
        // A caller that has gone away needs no reply, here and below.
        for reply in self.resets {
            let _ = reply.send(Err(error.clone()));
        }
        for Try { reply, .. } in self.tries {
            let _ = reply.send(Err(error.clone()));
        }
        for (_, Waiter { reply, .. }) in self.waiters {
            let _ = reply.send(Err(error.clone()));
        }
    }
}

/// What the queue's task does next.
pub(super) enum Next {
    Send(Batch),
    WaitUntil(Moment),
    End,
}

/// An outage that the waiters are waiting out. Any reply ends it.
struct Outage {
    began: Moment,
    retry_at: Moment,
    last_error: Error,
}

pub(super) struct Queue {
    pub(super) wakeup: Arc<Notify>,
    resets: Vec<oneshot::Sender<Result<()>>>,
    tries: VecDeque<Try>,
    /// The waiters that have no reservation.
    waiters: BTreeMap<Ticket, Waiter>,
    /// Whether the request in flight has waiters.
    is_reserving: bool,
    /// The reservations whose waiters have left.
    unused: VecDeque<Reservation>,
    /// Until about this time, the client has reserved its share.
    reserved_until: Moment,
    lookahead: Duration,
    /// For how long each waiter outlasts an outage.
    outage_wait: Duration,
    outage: Option<Outage>,
}

fn check_room(callers: usize) -> Result<()> {
    if callers < MAX_CALLERS {
        return Ok(());
    }
    let what = format!("{MAX_CALLERS} callers of this client are already waiting for this rate limit");
    Err(Error::new(ErrorKind::Full, what).advice("no request was sent; retry later, or reduce the load"))
}

impl Queue {
    pub(super) fn new(wakeup: Arc<Notify>, outage_wait: Duration) -> Queue {
        Queue {
            wakeup,
            resets: Vec::new(),
            tries: VecDeque::new(),
            waiters: BTreeMap::new(),
            is_reserving: false,
            unused: VecDeque::new(),
            reserved_until: Moment::default(),
            lookahead: MIN_LOOKAHEAD,
            outage_wait,
            outage: None,
        }
    }

    /// Whether a new waiter must queue behind others or can inherit a reservation, instead of trying first.
    pub(super) fn has_waiters(&self) -> bool {
        self.is_reserving || !self.waiters.is_empty() || !self.unused.is_empty()
    }

    pub(super) fn add_reset(&mut self, reply: oneshot::Sender<Result<()>>) -> Result<()> {
        check_room(self.resets.len())?;
        self.resets.push(reply);
        Ok(())
    }

    pub(super) fn add_try(
        &mut self,
        take: RateTake,
        reply: oneshot::Sender<Result<RateReply>>,
    ) -> Result<()> {
        check_room(self.tries.len())?;
        self.tries.push_back(Try { take, reply });
        Ok(())
    }

    pub(super) fn add_waiter(
        &mut self,
        ticket: Ticket,
        take: RateTake,
        arrived: Moment,
        deadline: Option<Moment>,
        reply: oneshot::Sender<Result<Option<Reservation>>>,
    ) -> Result<()> {
        check_room(self.waiters.len())?;
        self.waiters.insert(ticket, Waiter { take, arrived, deadline, not_before: Moment::default(), reply });
        Ok(())
    }

    /// Removes a waiter whose receiver has been closed.
    pub(super) fn leave(&mut self, ticket: Ticket, unused: Option<Reservation>) {
        let was_queued = self.waiters.remove(&ticket).is_some();
        self.unused.extend(unused);
        if was_queued || unused.is_some() {
            self.wakeup.notify_one();
        }
    }

    pub(super) fn next(&mut self, now: Moment) -> Next {
        self.pass_on_unused(now);
        if self.waiters.is_empty() {
            // Nobody keeps asking, so nobody would see the outage end.
            self.outage = None;
        }
        let mut batch = Batch { resets: std::mem::take(&mut self.resets), ..Batch::default() };
        let tries = std::iter::from_fn(|| self.tries.pop_front()).filter(|call| !call.reply.is_closed());
        batch.tries.extend(tries.take(MAX_BATCH_TAKES));

        let first_asks_at = self.waiters.values().next().map_or(Moment::default(), |first| first.not_before);
        let reserves_at = match &self.outage {
            // Only a reply ends the outage, so the retry does not wait for the client's turn.
            Some(outage) => outage.retry_at,
            None => (self.reserved_until - self.lookahead).max(first_asks_at),
        };
        let mut reserved = Duration::ZERO;
        while now >= reserves_at
            && reserved < self.lookahead
            && batch.waiters.len() < MAX_BATCH_TAKES
            && let Some((ticket, waiter)) = self.waiters.pop_first()
        {
            reserved += waiter.take.interval * waiter.take.cost;
            batch.waiters.push((ticket, waiter));
        }
        self.is_reserving = !batch.waiters.is_empty();

        if !batch.is_empty() {
            Next::Send(batch)
        } else if !self.waiters.is_empty() {
            Next::WaitUntil(reserves_at)
        } else if now < self.reserved_until {
            Next::WaitUntil(self.reserved_until)
        } else {
            Next::End
        }
    }

    /// A reservation that may have fallen due is wasted. Using it late would add to the grants of that later time.
    fn pass_on_unused(&mut self, now: Moment) {
        self.unused.retain(|reservation| now <= reservation.earliest);
        while let Some(first) = self.waiters.first_entry()
            && let Some(index) = self.unused.iter().position(|reservation| first.get().can_use(reservation))
        {
            if first.remove().reply.send(Ok(Some(self.unused[index]))).is_ok() {
                self.unused.remove(index);
            }
        }
    }

    /// Delivers the replies to a batch, of which there is one for each take.
    pub(super) fn complete(&mut self, batch: Batch, replies: Vec<RateReply>, sent: Moment, now: Moment) {
        self.is_reserving = false;
        // A batch whose callers have all left was not sent.
        self.outage.take_if(|_| !batch.is_empty());
        let mut replies = replies.into_iter();
        self.lookahead = (now.since(sent) * 2).clamp(MIN_LOOKAHEAD, MAX_LOOKAHEAD);
        for reply in batch.resets {
            self.unused.clear();
            self.reserved_until = Moment::default();
            self.waiters.values_mut().for_each(|waiter| waiter.not_before = Moment::default());
            let _ = reply.send(Ok(()));
        }
        for (call, reply) in batch.tries.into_iter().zip(&mut replies) {
            let _ = call.reply.send(Ok(reply));
        }
        for ((ticket, waiter), RateReply { is_granted, delay, .. }) in batch.waiters.into_iter().zip(replies)
        {
            if is_granted {
                let reservation = Reservation { take: waiter.take, earliest: sent + delay, due: now + delay };
                self.reserved_until = self.reserved_until.max(reservation.due);
                if waiter.reply.send(Ok(Some(reservation))).is_err() {
                    self.unused.push_back(reservation);
                }
            } else if delay > waiter.patience(now) {
                let _ = waiter.reply.send(Ok(None));
            } else if !waiter.reply.is_closed() {
                let not_before = now + delay.saturating_sub(RateTake::MAX_DELAY / 2);
                self.waiters.insert(ticket, Waiter { not_before, ..waiter });
            }
        }
    }

    /// Delivers the failure of a batch to the callers that do not wait it out.
    pub(super) fn fail(
        &mut self,
        mut batch: Batch,
        error: Error,
        sent: Moment,
        now: Moment,
        retry_at: Moment,
    ) {
        self.is_reserving = false;
        let keeps_waiters = error.is_unavailable() && !self.outage_wait.is_zero();
        if keeps_waiters && !batch.waiters.is_empty() {
            self.waiters.extend(batch.waiters.drain(..).filter(|(_, waiter)| !waiter.reply.is_closed()));
            self.wait_out(&error, now, retry_at);
        }
        batch.fail(&error);
        if error.is_outage() && now.since(sent) >= MIN_SHARED_FAILURE_TIME {
            let queued = Batch {
                resets: std::mem::take(&mut self.resets),
                tries: std::mem::take(&mut self.tries).into(),
                waiters: self.waiters.extract_if(.., |_, _| !keeps_waiters).collect(),
            };
            queued
                .fail(&error.surely().prefixed("the request was not sent, because an earlier one failed: "));
        }
    }

    /// Records that a waiter's request has met an outage, and fails the waiters whose time has run out.
    pub(super) fn wait_out(&mut self, error: &Error, now: Moment, retry_at: Moment) {
        let began = self.outage.take().map_or(now, |outage| outage.began);
        while let Some(first) = self.waiters.first_entry() {
            let gives_up_at = began.max(first.get().arrived) + self.outage_wait;
            if now < gives_up_at {
                self.outage =
                    Some(Outage { began, retry_at: retry_at.min(gives_up_at), last_error: error.clone() });
                return;
            }
            let _ = first.remove().reply.send(Err(error.clone()));
        }
    }

    pub(super) fn outage_error(&self) -> Option<Error> {
        self.outage.as_ref().map(|outage| outage.last_error.clone())
    }
}
