//! Decides when a lock that was handed off is delivered (waiting, R7 in `DESIGN.md`).
//!
//! A handoff has a short TTL, so that a dead waiter delays the queue only briefly. Its caller has asked for the full
//! TTL, and must not lose the lock to a delay that the full TTL would have covered. A handoff is therefore delivered
//! immediately only if there is ample time for its first renewal. Any other is extended first. Until then no caller
//! relies on it, so its validity may end meanwhile, and no request timeout applies to the reply.
//!
//! Each renewal is a task on the renewal runtime, and runs to completion even if the waiter leaves. It never creates a
//! lock, so it cannot undo that waiter's release.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Core;
use super::hold::Hold;
use super::queue_entry::QueueEntry;
use super::renewer::{MAX_SECOND_ATTEMPT_TIME, Renewal, no_reply};
use crate::base::error::Error;
use crate::base::time::{Moment, handoff_ttl, refresh_interval};
use crate::contract::Renewed;
use crate::contract::interest::{AttemptKind, InterestGuard};

/// How many round trips the first renewal may need. It can wait behind another request, and on etcd and ZooKeeper it
/// also moves the entry to a longer lease or session.
const RENEWAL_ROUND_TRIPS: u32 = 4;
/// How many renewals may grant less than the TTL before the lock is delivered as it is. That happens once while a
/// ZooKeeper entry moves between sessions, and every time if a quota forbids the move.
const MAX_SHORT_RENEWALS: usize = 3;
/// How long a reply is awaited at most. A waiter with a long TTL must still learn of an outage.
const MAX_SILENCE: Duration = Duration::from_secs(20);
/// The delay before a failed renewal is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Returns whether a task may get this lock without another request, from the store's queue or from another task.
pub(super) fn is_ready(core: &Core, hold: &Hold, now: Moment) -> bool {
    let ttl = hold.settings.ttl;
    let remaining = hold.valid_until().since(now);
    let is_full = remaining >= nearly(ttl);
    let is_fresh = remaining >= (handoff_ttl(ttl) / 2).max(hold.round_trip * RENEWAL_ROUND_TRIPS);
    // A holder without renewal plans with its first deadline.
    hold.settings.renewal
        && hold.is_usable_at(now)
        && (is_full || (is_fresh && !core.extends_every_handoff.load(Ordering::Relaxed)))
}

/// The lock that a queue entry has become.
pub(super) struct Handoff<'a> {
    pub(super) core: &'a Core,
    pub(super) entry: &'a QueueEntry,
    /// The lock with its short validity, which may have ended.
    pub(super) hold: &'a Hold,
}

impl Handoff<'_> {
    /// Extends the lock to its full TTL. Returns `None` if it is gone, or could not be extended.
    pub(super) async fn extend(&self) -> Option<Hold> {
        let background = &self.core.background;
        let began = background.now();
        let ttl = self.hold.settings.ttl;
        // The target is fixed, so that any full renewal reaches it, however slow its reply is.
        let target = began + nearly(ttl);
        let mut renewals = 0;
        loop {
            match self.renew().await? {
                (sent, Renewed::Kept(granted)) => {
                    let now = background.now();
                    let hold = self.hold.renewed(sent, granted).with_round_trip(now.since(sent));
                    renewals += 1;
                    if hold.valid_until() >= target || renewals == MAX_SHORT_RENEWALS {
                        return hold.is_usable_at(now).then_some(hold);
                    }
                }
                (_, Renewed::Unknown(error)) => {
                    // A store that reports contention may be extending the lock for an earlier renewal.
                    let limit = if error.is_contended() { self.max_wait() } else { handoff_ttl(ttl) };
                    if background.now() >= began + limit {
                        return None;
                    }
                    self.record_failure(&error);
                    background.sleep_until(background.now() + RETRY_DELAY).await;
                }
                (_, Renewed::Lost | Renewed::Waiting(_)) => return None,
            }
        }
    }

    /// After one TTL, no reply could give a valid lease.
    fn max_wait(&self) -> Duration {
        self.hold.settings.ttl.min(MAX_SILENCE)
    }

    /// Keeps the client's single attempts from taking an outage for a busy lock.
    fn record_failure(&self, error: &Error) {
        if error.is_outage() {
            self.entry.record_outage(error);
        }
    }

    /// Returns the reply to a renewal, and when that was sent. Returns `None` if the store stays silent.
    async fn renew(&self) -> Option<(Moment, Renewed)> {
        let background = &self.core.background;
        tokio::select! {
            biased;
            reply = self.attempt(AttemptKind::First) => reply,
            reply = self.second_attempts() => reply,
            () = background.sleep_until(background.now() + self.max_wait()) => None,
        }
    }

    /// Repeats a renewal that is overdue, because its connection may be hung (slow stores, R22).
    async fn second_attempts(&self) -> Option<(Moment, Renewed)> {
        let background = &self.core.background;
        // The store keeps a handoff for at least two of these intervals, which leaves time for the second attempt.
        let interval = refresh_interval(self.hold.settings.ttl);
        let delay = (interval + interval / 20).max(self.entry.latency() * 2);
        loop {
            background.sleep_until(background.now() + delay).await;
            let error = tokio::select! {
                biased;
                reply = self.attempt(AttemptKind::Second) => match reply {
                    Some((_, Renewed::Unknown(error))) => error,
                    reply => return reply,
                },
                () = background.sleep_until(background.now() + MAX_SECOND_ATTEMPT_TIME) => {
                    no_reply(MAX_SECOND_ATTEMPT_TIME)
                }
            };
            self.record_failure(&error);
        }
    }

    async fn attempt(&self, kind: AttemptKind) -> Option<(Moment, Renewed)> {
        let waiting = InterestGuard::new(kind);
        let engine = self.core.engine.clone();
        let request =
            Renewal::of(&self.hold.settings).request(vec![self.hold.lock_entry()], waiting.interest());
        let sent = self.core.background.now();
        let reply = self.core.background.renewals().spawn(async move { engine.renew(&request).await.pop() });
        Some((sent, reply.await.ok()??))
    }
}

/// Returns the validity that counts as a full TTL. A fifth is left for latency and clock drift.
fn nearly(ttl: Duration) -> Duration {
    ttl - ttl / 5
}
