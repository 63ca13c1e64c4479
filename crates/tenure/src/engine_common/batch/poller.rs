//! The wakeups of waiters on a database that sends no notifications.
//!
//! A wakeup reads its waiter's position until the queue entry is gone. Such a read decides nothing, because it may see
//! a handoff that is not durable yet. The wakeup therefore confirms the handoff with a renewal, which returns the
//! token. In every other case it resolves with [`Woken::Ask`], and the core finds out what has happened. The renewer
//! refreshes the entry meanwhile, as it does for a waiter that is notified.
//!
//! Polls share a connection with the refreshes. They pause while replies take longer than the queue refresh interval,
//! because a poll between two refreshes would then let the entry expire.
//!
//! # Threads and cancellation
//!
//! Both steps are tasks on the renewal runtime, because the caller's runtime may have no timer. They start only when
//! the wakeup is polled, and end when it is dropped. A renewal that is still in flight never creates a lock.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;

use super::refresher::{Method, Refresher};
use super::renewals::Renewals;
use super::{Database, RenewReply};
use crate::base::background::Background;
use crate::base::time::{Moment, refresh_interval};
use crate::base::unpoisoned::Mutex;
use crate::contract::{Grant, LockEntry, Mode, Wake, Woken};

/// The first waiter's shortest poll interval, which is the resolution of the timer.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The interval at which the first waiter's backoff stops growing.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The first waiter's poll interval is this fraction of the time for which its queue has stood still.
const BACKOFF_DIVISOR: u32 = 4;
/// The first waiter's poll interval is at least this multiple of the recent polls' latency. A loaded server is
/// therefore polled less often. Otherwise enough waiters would make all of its replies late.
const LATENCY_FACTOR: u32 = 2;
/// The first waiter's interval while polls fail, as they do on an outdated schema. Refreshes then replace them, each of
/// which is a write.
const FALLBACK_INTERVAL: Duration = Duration::from_millis(50);

/// Creates the wakeups of one client.
pub(super) struct Poller {
    polls: Arc<Refresher>,
    renewals: Arc<Renewals>,
    /// How long the last two acquire requests or refreshes took that found a waiter of this client in its queue.
    reply_times: Mutex<[Duration; 2]>,
    background: Background,
}

impl Poller {
    pub(super) fn new(
        database: Arc<dyn Database>,
        renewals: Arc<Renewals>,
        background: &Background,
    ) -> Poller {
        let polls = Arc::new(Refresher::new(Method::Poll, database, background));
        Poller { polls, renewals, reply_times: Mutex::default(), background: background.clone() }
    }

    /// Returns the wakeup for a queue entry that has `ahead` waiters before it, as a request of `sent` has just found.
    pub(super) fn wakeup(self: &Arc<Self>, entry: LockEntry, ahead: usize, sent: Moment) -> Wake {
        let reply_time = self.background.now().since(sent);
        let mut reply_times = self.reply_times.lock();
        *reply_times = [reply_times[1], reply_time];
        let waiting = self.clone().wait_for_grant(entry, ahead, reply_time);
        Wake::new(async move { waiting.await.map_or(Woken::Ask, Woken::Granted) })
    }

    /// Returns how slow the database is for a waiter whose wakeup came with a reply after `own_reply_time`. One slow
    /// reply to another waiter does not count, because that waiter's key may be contended.
    fn reply_time(&self, own_reply_time: Duration) -> Duration {
        let [earlier, last] = *self.reply_times.lock();
        last.min(earlier.max(own_reply_time))
    }

    async fn wait_for_grant(
        self: Arc<Self>,
        entry: LockEntry,
        ahead: usize,
        own_reply_time: Duration,
    ) -> Option<Grant> {
        let last_poll =
            self.run(self.clone().poll_while_queued(entry.clone(), ahead, own_reply_time)).await?;
        if !matches!(last_poll, RenewReply::Holds { .. }) {
            return None;
        }
        let renewals = self.renewals.clone();
        match self.run(async move { renewals.renew(&[entry]).await.ok()?.pop() }).await? {
            RenewReply::Holds { ttl, raw: Some(raw) } => Some(Grant::found(raw, ttl)),
            _ => None,
        }
    }

    /// Runs a step as a task that is aborted when this future is dropped.
    async fn run(
        &self,
        step: impl Future<Output = Option<RenewReply>> + Send + 'static,
    ) -> Option<RenewReply> {
        let mut task = JoinSet::new();
        task.spawn_on(step, self.background.renewals());
        task.join_next().await?.ok()?
    }

    /// Returns the first reply that does not show the entry waiting, or `None` if a poll fails.
    async fn poll_while_queued(
        self: Arc<Self>,
        entry: LockEntry,
        mut ahead: usize,
        own_reply_time: Duration,
    ) -> Option<RenewReply> {
        let mut advanced_at = self.background.now();
        let mut sent = advanced_at;
        let mut previous_latency = Duration::ZERO;
        loop {
            let now = self.background.now();
            // One slow reply must not make a waiter sleep through its turn, because the whole queue would wait.
            let latency = now.since(sent).min(previous_latency);
            previous_latency = now.since(sent);
            let interval = poll_interval(turns_ahead(ahead, entry.mode), now.since(advanced_at), latency)
                .min(refresh_interval(entry.term));
            // Jitter spreads the polls when many keys become free at the same time. The timer rounds up, by half a
            // tick on average.
            let interval = self.background.jitter(interval * 3 / 4..interval * 5 / 4);
            tokio::time::sleep(interval.saturating_sub(MIN_POLL_INTERVAL / 2)).await;
            while self.reply_time(own_reply_time) >= refresh_interval(entry.term) {
                tokio::time::sleep(MAX_POLL_INTERVAL).await;
            }
            sent = self.background.now();
            let Ok(mut replies) = self.polls.refresh(std::slice::from_ref(&entry)).await else {
                let position = u32::try_from(ahead + 1).unwrap_or(u32::MAX);
                let pause = FALLBACK_INTERVAL.saturating_mul(position).min(refresh_interval(entry.term));
                tokio::time::sleep(pause).await;
                return None;
            };
            let position = match replies.pop()? {
                RenewReply::Waits(blocker) => blocker.ahead.unwrap_or(ahead),
                reply => return Some(reply),
            };
            if position < ahead {
                advanced_at = sent;
            }
            ahead = position;
        }
    }
}

/// Returns how many holders must follow each other before a waiter's turn. Holders of permits work side by side.
fn turns_ahead(ahead: usize, mode: Mode) -> usize {
    match mode {
        Mode::Permits { take, of } => ahead / (of / take) as usize,
        Mode::Exclusive | Mode::Shared => ahead,
    }
}

/// Returns the time until the next poll. It grows with the position, so that the query rate for a key grows only
/// logarithmically with its queue.
fn poll_interval(ahead: usize, standstill: Duration, latency: Duration) -> Duration {
    let ahead = u32::try_from(ahead).unwrap_or(u32::MAX);
    let backoff = (standstill / BACKOFF_DIVISOR).min(MAX_POLL_INTERVAL);
    let shortest = MIN_POLL_INTERVAL.max(latency * LATENCY_FACTOR);
    // Each waiter ahead needs at least two calls before the next one's turn: a renewal and a release.
    let until_turn = shortest.saturating_mul(ahead.saturating_mul(2).saturating_add(1));
    until_turn.max(backoff.saturating_mul(ahead.saturating_add(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_slow_down_with_the_position_a_standstill_and_the_latency() {
        let interval = |ahead, standstill, latency| {
            poll_interval(ahead, Duration::from_millis(standstill), Duration::from_millis(latency))
                .as_millis()
        };
        assert_eq!([interval(0, 0, 0), interval(3, 0, 0)], [1, 7]);
        assert_eq!([interval(0, 40, 0), interval(0, 60_000, 0), interval(3, 60_000, 0)], [10, 100, 400]);
        assert_eq!([interval(0, 0, 200), interval(1, 0, 50)], [400, 300]);
    }
}
