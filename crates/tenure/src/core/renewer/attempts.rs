//! The unanswered renewals of one lease, and when another may join them (slow stores, R22 in `DESIGN.md`).
//!
//! The first attempt is awaited for as long as the lease is valid. A second one runs alongside it in case its
//! connection is hung. Each further attempt replaces the second, so a lease never waits for more than two.

use std::time::Duration;

use super::retry_interval;
use crate::base::time::Moment;
use crate::contract::interest::{AttemptKind, Interest, InterestGuard};
use crate::core::hold::Hold;

/// The longest delay before a second attempt, and the longest time for which it is awaited. Leases share connections,
/// so one with a long TTL must not occupy a hung connection for long.
pub(crate) const MAX_SECOND_ATTEMPT_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Attempts {
    first: Option<Attempt>,
    second: Option<Attempt>,
    /// The number of the latest attempt.
    latest: u64,
}

struct Attempt {
    number: u64,
    sent: Moment,
    /// An extension has none, because its caller expects the ordinary timeout.
    _interest: Option<InterestGuard>,
}

impl Attempts {
    /// Records an automatic renewal. Returns its number, and the lease's interest in its reply.
    pub(super) fn begin_renewal(&mut self, now: Moment) -> (u64, Interest) {
        let kind = if self.first.is_none() { AttemptKind::First } else { AttemptKind::Second };
        let guard = InterestGuard::new(kind);
        let interest = guard.interest();
        let attempt = Some(self.next(now, Some(guard)));
        match kind {
            AttemptKind::First => self.first = attempt,
            AttemptKind::Second => self.second = attempt,
        }
        (self.latest, interest)
    }

    /// Records an extension, and returns its number.
    pub(super) fn begin_extension(&mut self, now: Moment) -> u64 {
        self.second = Some(self.next(now, None));
        self.latest
    }

    fn next(&mut self, now: Moment, interest: Option<InterestGuard>) -> Attempt {
        self.latest += 1;
        Attempt { number: self.latest, sent: now, _interest: interest }
    }

    /// Returns when the first attempt was sent, if it is unanswered.
    pub(super) fn unanswered_since(&self) -> Option<Moment> {
        self.first.as_ref().map(|first| first.sent)
    }

    /// Returns when to try again if the attempt that has just begun gets no reply.
    pub(super) fn retry_at(&self, hold: &Hold, now: Moment) -> Moment {
        let remaining = hold.notify_at().since(now).min(hold.ttl());
        match self.unanswered_since().filter(|_| self.second.is_some()) {
            // With a regular renewal, this is a little more than a sixth of the TTL.
            None => now + (remaining * 2 / 7).clamp(Duration::from_millis(20), MAX_SECOND_ATTEMPT_TIME),
            Some(since) => {
                let backoff = now.since(since).max(MAX_SECOND_ATTEMPT_TIME);
                now + (remaining / 2).clamp(retry_interval(hold.ttl()), backoff)
            }
        }
    }

    /// Returns until when the store's recent `latency` explains that a lone first attempt has no reply. On a store that
    /// is known to be slow, a second attempt would only add to the load.
    pub(super) fn reply_expected_by(&self, hold: &Hold, latency: Duration) -> Option<Moment> {
        let sent = self.first.as_ref().filter(|first| first.number == self.latest)?.sent;
        Some(sent + (latency * 2).min(hold.notify_at().since(sent) / 2))
    }

    /// Returns when the second attempt is given up.
    pub(super) fn second_expires_at(&self) -> Option<Moment> {
        self.second.as_ref().map(|second| second.sent + MAX_SECOND_ATTEMPT_TIME)
    }

    pub(super) fn expire_second(&mut self, now: Moment) {
        if self.second_expires_at().is_some_and(|expiry| expiry <= now) {
            self.second = None;
        }
    }

    /// Records a success. Returns whether it ends the wait, which it does unless a later first attempt is unanswered.
    pub(super) fn succeed(&mut self, number: u64) -> bool {
        if self.first.as_ref().is_some_and(|first| first.number > number) {
            return false;
        }
        self.first = None;
        self.second = None;
        true
    }

    /// Records a failure. Returns whether the lease was still waiting for that attempt.
    pub(super) fn fail(&mut self, number: u64) -> bool {
        let is_failed = |attempt: &mut Attempt| attempt.number == number;
        self.first.take_if(is_failed).or_else(|| self.second.take_if(is_failed)).is_some()
    }
}
