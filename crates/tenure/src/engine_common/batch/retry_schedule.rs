//! Decides when a waiter must contact the database again: to refresh its queue entry, or to poll for the lock.

use std::collections::HashMap;
use std::time::Duration;

use super::Blocker;
use crate::base::background::Background;
use crate::base::guarantees::Wakes;
use crate::base::key::Owner;
use crate::base::time::refresh_interval;
use crate::base::unpoisoned::Mutex;

/// How long after a lock's expiry the first waiter retries. The margin is needed because timers count whole
/// milliseconds.
const EXPIRY_MARGIN: Duration = Duration::from_millis(2);
/// The initial poll interval of the first waiter, if the database sends no notifications.
///
/// The interval doubles with each poll, and resets when the queue advances. The second waiter polls at twice this
/// interval, the third at three times, and so on. The query rate for a key therefore grows only logarithmically with
/// its queue.
const FIRST_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The interval at which the first waiter's backoff stops growing.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first waiter's poll interval is at least this multiple of the last reply's latency. A loaded server is therefore
/// polled less often. Otherwise enough waiters would make all of its replies late.
const LATENCY_FACTOR: u32 = 4;

/// Computes when the waiters of one client retry.
pub(super) struct RetrySchedule {
    /// Whether waiters must poll, because the database sends no notifications.
    polls: bool,
    background: Background,
    counts: Mutex<HashMap<Owner, PollCount>>,
}

/// How many times a waiter has polled since its queue last advanced.
struct PollCount {
    times: u32,
    ahead: usize,
}

impl RetrySchedule {
    pub(super) fn new(wakes: Wakes, background: &Background) -> RetrySchedule {
        RetrySchedule {
            polls: wakes == Wakes::Poll,
            background: background.clone(),
            counts: Mutex::default(),
        }
    }

    pub(super) fn polls(&self) -> bool {
        self.polls
    }

    /// Returns the maximum delay before a waiter's next request. `latency` is the latency of the reply that blocked it.
    ///
    /// The delay ends at the next queue refresh at the latest. It ends earlier at the next poll, and for the first
    /// waiter at the expiry of the blocking lock.
    pub(super) fn ask_within(
        &self,
        owner: Owner,
        ttl: Duration,
        blocker: &Blocker,
        latency: Duration,
    ) -> Duration {
        let refresh = refresh_interval(ttl);
        let Some(ahead) = blocker.ahead else { return refresh };
        let expiry = match blocker.ends_in {
            Some(ends_in) if ahead == 0 => ends_in + EXPIRY_MARGIN,
            _ => refresh,
        };
        let poll = if self.polls { self.next_poll(owner, ahead, latency) } else { refresh };
        refresh.min(expiry).min(poll)
    }

    fn next_poll(&self, owner: Owner, ahead: usize, latency: Duration) -> Duration {
        let mut counts = self.counts.lock();
        let count = counts.entry(owner).or_insert(PollCount { times: 0, ahead });
        if ahead < count.ahead {
            *count = PollCount { times: 0, ahead };
        }
        let interval = FIRST_POLL_INTERVAL
            .saturating_mul(1 << count.times.min(10))
            .min(MAX_POLL_INTERVAL)
            .max(latency * LATENCY_FACTOR);
        count.times += 1;
        let interval = interval.saturating_mul(u32::try_from(ahead).unwrap_or(u32::MAX).saturating_add(1));
        // Jitter spreads the polls when many keys become free at the same time.
        self.background.jitter(interval * 3 / 4..interval * 5 / 4)
    }

    pub(super) fn forget(&self, owner: Owner) {
        if self.polls {
            self.counts.lock().remove(&owner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn waiters_near_the_head_poll_more_often() {
        let background = Background::on_this_runtime(1);
        let notified = RetrySchedule::new(Wakes::Push, &background);
        let polls = RetrySchedule::new(Wakes::Poll, &background);
        let ttl = Duration::from_secs(30);
        let blocker = |ahead, ends_in| Blocker { ahead: Some(ahead), ends_in, holder: None };
        let owner = Owner::from_id(1);
        let quick = Duration::from_millis(1);
        let far = Some(Duration::from_secs(20));
        assert_eq!(notified.ask_within(owner, ttl, &blocker(0, far), quick), refresh_interval(ttl));
        let soon = Some(Duration::from_millis(5));
        assert_eq!(notified.ask_within(owner, ttl, &blocker(0, soon), quick), Duration::from_millis(7));
        assert_eq!(notified.ask_within(owner, ttl, &blocker(1, soon), quick), refresh_interval(ttl));
        assert_eq!(polls.ask_within(owner, ttl, &blocker(5000, soon), quick), refresh_interval(ttl));
        polls.forget(owner);

        let about =
            |interval: Duration, found: Duration| found > interval * 7 / 10 && found < interval * 13 / 10;
        assert!(about(FIRST_POLL_INTERVAL * 4, polls.ask_within(owner, ttl, &blocker(3, far), quick)));
        let at_last = (0..20).map(|_| polls.ask_within(owner, ttl, &blocker(3, far), quick)).max().unwrap();
        assert!(about(MAX_POLL_INTERVAL * 4, at_last), "{at_last:?}");
        let moved = polls.ask_within(owner, ttl, &blocker(0, far), quick);
        assert!(about(FIRST_POLL_INTERVAL, moved), "{moved:?}");
        let at_last = (0..20).map(|_| polls.ask_within(owner, ttl, &blocker(0, far), quick)).max().unwrap();
        assert!(about(MAX_POLL_INTERVAL, at_last), "{at_last:?}");
        polls.forget(owner);
        assert!(about(FIRST_POLL_INTERVAL, polls.ask_within(owner, ttl, &blocker(0, far), quick)));
        let busy = Duration::from_millis(50);
        assert!(about(busy * 8, polls.ask_within(owner, ttl, &blocker(1, far), busy)));
    }
}
