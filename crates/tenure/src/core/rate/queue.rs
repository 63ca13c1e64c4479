//! The callers of one rate limit in one client. This module decides what is sent, and does no I/O.
//!
//! If every waiter reserved its units, cancelled reservations would push all others ever further ahead. Waiters
//! therefore queue here, and the first ones reserve only when the client's last reservation is about to fall due.
//! Clients thus take turns without polling.
//!
//! A waiter is *blocked* once the store has failed to serve it or a waiter ahead of it. Until then, it joins the next
//! request and outlasts its deadline, so that a short wait gets units that are free. Only a blocked waiter inherits a
//! reservation, because another client may have reset the limit.
//!
//! If the policy waits out an outage, the waiters stay queued, and the first ones ask again until the store replies.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::batch::{Batch, Reservation, Stage, Ticket, Try, Waiter};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::shared_outage::{is_slow_outage, not_sent};
use crate::base::time::Moment;
use crate::contract::{RateReply, RateRequest, RateTake};

/// The limit on the tries, on the resets and on the waiters of one name.
const MAX_CALLERS: usize = 100_000;
const MAX_BATCH_TAKES: usize = 256;
/// The bounds on how much time one request reserves, and on how long before its last reservation a client sends it.
/// Within them it is twice the round trip, so that no capacity goes unused meanwhile.
const MIN_LOOKAHEAD: Duration = Duration::from_millis(10);
const MAX_LOOKAHEAD: Duration = Duration::from_secs(1);

/// What the queue's task does next.
pub(super) enum Next {
    Send,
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
    /// Wakes the waiters that are outlasting their deadlines. It is created for the first waiter.
    changed: Option<Arc<Notify>>,
    resets: Vec<oneshot::Sender<Result<()>>>,
    tries: VecDeque<Try>,
    /// The waiters that have no reservation.
    waiters: BTreeMap<Ticket, Waiter>,
    /// The waiters before this ticket are blocked.
    blocked_end: Ticket,
    /// The callers whose request is with the engine.
    batch: Batch,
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
            changed: None,
            resets: Vec::new(),
            tries: VecDeque::new(),
            waiters: BTreeMap::new(),
            blocked_end: 0,
            batch: Batch::default(),
            unused: VecDeque::new(),
            reserved_until: Moment::default(),
            lookahead: MIN_LOOKAHEAD,
            outage_wait,
            outage: None,
        }
    }

    /// Returns the notifier that fires when the result of [`Queue::end_at_deadline`] may have changed.
    pub(super) fn changes(&mut self) -> Arc<Notify> {
        self.changed.get_or_insert_default().clone()
    }

    fn announce_change(&self) {
        if let Some(changed) = &self.changed {
            changed.notify_waiters();
        }
    }

    fn has_blocked_waiter(&self) -> bool {
        let in_batch = self.batch.waiters.iter().find(|(_, waiter)| !waiter.reply.is_closed());
        let first = in_batch.map(|(ticket, _)| ticket).or(self.waiters.keys().next());
        first.is_some_and(|ticket| *ticket < self.blocked_end)
    }

    fn block_waiters(&mut self) {
        if let Some(last) = self.waiters.keys().next_back() {
            self.blocked_end = last + 1;
        }
    }

    /// Returns how a wait ends whose deadline has passed, or `None` if it must continue. During an outage, it fails
    /// with the cause.
    pub(super) fn end_at_deadline(&self, ticket: Ticket) -> Option<Result<()>> {
        let ends = ticket < self.blocked_end || self.batch.stage == Stage::PassedOver;
        ends.then(|| self.outage.as_ref().map_or(Ok(()), |outage| Err(outage.last_error.clone())))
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
        if self.has_blocked_waiter() {
            self.block_waiters();
        }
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
        self.move_waiters(&mut batch, now >= reserves_at);

        if !batch.is_empty() {
            self.batch = batch;
            Next::Send
        } else if !self.waiters.is_empty() {
            Next::WaitUntil(reserves_at)
        } else if now < self.reserved_until {
            Next::WaitUntil(self.reserved_until)
        } else {
            Next::End
        }
    }

    fn move_waiters(&mut self, batch: &mut Batch, is_clients_turn: bool) {
        let mut reserved = Duration::ZERO;
        while batch.waiters.len() < MAX_BATCH_TAKES
            && let Some(first) = self.waiters.first_entry()
        {
            let is_blocked = *first.key() < self.blocked_end;
            if is_clients_turn && reserved < self.lookahead && (is_blocked || self.unused.is_empty()) {
                reserved += first.get().take.interval * first.get().take.cost;
                batch.reserving_end = first.key() + 1;
            } else if is_blocked {
                break;
            }
            batch.waiters.push(first.remove_entry());
        }
    }

    /// A reservation that may have fallen due is wasted. Using it late would add to the grants of that later time.
    fn pass_on_unused(&mut self, now: Moment) {
        self.unused.retain(|reservation| (now..=self.reserved_until).contains(&reservation.earliest));
        while let Some(first) = self.waiters.first_entry()
            && *first.key() < self.blocked_end
            && let Some(index) = self.unused.iter().position(|reservation| first.get().can_use(reservation))
        {
            if first.remove().reply.send(Ok(Some(self.unused[index]))).is_ok() {
                self.unused.remove(index);
            }
        }
    }

    /// Builds the request of the batch, unless all of its callers have left.
    pub(super) fn request(&mut self, name: &Key, now: Moment) -> Option<RateRequest> {
        self.batch.drop_cancelled();
        self.batch.stage = Stage::Submitted;
        (!self.batch.is_empty()).then(|| self.batch.request(name, now))
    }

    /// Decides whether the engine sends the request. It does not if a caller has left, with two exceptions, without
    /// which a queue whose first callers keep giving up would send nothing: a reservation that another waiter can
    /// inherit, and a request that was already rebuilt and still has a caller.
    pub(super) fn confirm(&mut self, now: Moment, is_client_closed: bool) -> bool {
        let Batch { resets, tries, waiters, was_rebuilt, .. } = &self.batch;
        let has_heir = self.has_blocked_waiter();
        let wasted = tries.iter().filter(|call| call.reply.is_closed()).count()
            + waiters.iter().filter(|(_, waiter)| waiter.reply.is_closed() && !has_heir).count();
        let is_stale = is_client_closed
            || resets.iter().any(oneshot::Sender::is_closed)
            || (wasted > 0 && (!was_rebuilt || wasted == tries.len() + waiters.len()));
        self.batch.was_rebuilt |= is_stale;
        self.batch.stage = if is_stale { Stage::Withdrawn } else { Stage::Sent(now) };
        !is_stale
    }

    pub(super) fn is_withdrawn(&self) -> bool {
        self.batch.stage == Stage::Withdrawn
    }

    pub(super) fn passed_over(&mut self) {
        self.batch.stage = Stage::PassedOver;
        self.announce_change();
    }

    /// Delivers the replies to the batch, of which there is one for each take.
    pub(super) fn complete(&mut self, replies: Vec<RateReply>, sent: Moment, now: Moment) {
        let batch = std::mem::take(&mut self.batch);
        self.outage = None;
        self.announce_change();
        // No take falls due before an earlier reservation, unless the limit was reset since.
        if let Some(first) = replies.first() {
            self.reserved_until = self.reserved_until.min(now + first.delay);
        }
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
                // The time in the engine's queue may have moved the reservation beyond the deadline.
                let is_late = matches!(batch.stage, Stage::Sent(time) if delay > waiter.patience(time));
                if waiter.reply.send(Ok((!is_late).then_some(reservation))).is_err() || is_late {
                    self.unused.push_back(reservation);
                }
            } else if delay > waiter.patience(now) && !self.unused.iter().any(|unused| waiter.can_use(unused))
            {
                let _ = waiter.reply.send(Ok(None));
            } else if !waiter.reply.is_closed() {
                let not_before = now + delay.saturating_sub(RateTake::MAX_DELAY / 2);
                self.waiters.insert(ticket, Waiter { not_before, ..waiter });
                self.block_waiters();
            }
        }
    }

    /// Delivers the failure of a batch to the callers that do not wait it out.
    pub(super) fn fail(&mut self, error: Error, sent: Moment, now: Moment, retry_at: Moment) {
        let mut batch = std::mem::take(&mut self.batch);
        self.announce_change();
        let keeps_waiters = error.is_unavailable() && !self.outage_wait.is_zero();
        if keeps_waiters && !batch.waiters.is_empty() {
            self.waiters.extend(batch.waiters.drain(..).filter(|(_, waiter)| !waiter.reply.is_closed()));
            self.block_waiters();
            self.wait_out(&error, now, retry_at);
        }
        batch.fail(&error);
        if is_slow_outage(&error, sent, now) {
            let queued = Batch {
                resets: std::mem::take(&mut self.resets),
                tries: std::mem::take(&mut self.tries).into(),
                waiters: self.waiters.extract_if(.., |_, _| !keeps_waiters).collect(),
                ..Batch::default()
            };
            queued.fail(&not_sent(&error));
        }
    }

    /// Records that a waiter's request has met an outage, and fails the waiters whose time has run out.
    fn wait_out(&mut self, error: &Error, now: Moment, retry_at: Moment) {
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
}
