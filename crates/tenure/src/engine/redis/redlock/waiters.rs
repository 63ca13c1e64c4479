//! The keys that this client waits for: their subscriptions, and the wakeups of their waiters.
//!
//! # States of a key
//!
//! | From | Event | To |
//! | --- | --- | --- |
//! | unknown | A bid of a waiting task loses. | waiting, with a subscription at each voter |
//! | unknown | This client's release was announced to other clients. | giving way |
//! | giving way | A task waits for the key. It does not bid before the others had their turns. | waiting |
//! | giving way | [`GIVE_WAY_PERIOD`] has passed. | unknown |
//! | waiting | The key is granted, and no other task waits. | unknown |
//! | waiting | No [`Waiting`] has existed for [`LINGER`]. | unknown |
//!
//! The core makes each attempt under a new owner, and does not report that a task has stopped waiting. The state
//! therefore belongs to the key, and lingers between two attempts.
//!
//! # Lock order
//!
//! The table comes first, then any lock of a voter, then a key's [`BidDelay`]. Voters are told to subscribe and
//! unsubscribe under the table's lock, so that they see those calls in the order of the table's changes.

use std::collections::HashMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;

use super::bid_delay::{BidDelay, RESERVATION_TTL, end_of_reservation};
use super::protocol::Listener;
use super::voters::Voters;
use crate::base::key::Key;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{Busy, Wake, Woken};

/// The interval between a waiter's attempts. It is random, so that two waiters do not keep splitting the vote.
pub(super) const POLL_INTERVAL: std::ops::Range<Duration> =
    Duration::from_millis(30)..Duration::from_millis(120);
/// The same while hints arrive. Polls still find a lock that has expired, or that was released without a hint. They
/// are rarer, which makes up for the requests of the subscription.
const LISTENING_POLL_INTERVAL: std::ops::Range<Duration> = Duration::from_millis(80)..POLL_INTERVAL.end;
/// How long a key stays subscribed after an attempt, so that the next attempt keeps its turn.
const LINGER: Duration = Duration::from_millis(20);
/// For how long after a release a waiter bids only in its turn. A key that keeps changing hands is thus not polled,
/// which would take it from the client whose turn it is, or split the vote.
const GIVE_WAY_PERIOD: Duration = LISTENING_POLL_INTERVAL.start;

/// The keys that this client waits for.
pub(super) struct Waiters {
    voters: Arc<Voters>,
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    waiting: HashMap<Key, Entry>,
    /// Expired entries are removed lazily.
    giving_way: HashMap<Key, Announcement>,
}

struct Entry {
    bid_delay: Arc<SharedBidDelay>,
    /// The number of [`Waiting`] guards.
    guards: usize,
    /// When the last guard was dropped.
    idle_since: Moment,
}

/// A release of this client that other clients have heard of.
struct Announcement {
    waiters: usize,
    /// When their turns begin, which is after any reservation.
    at: Moment,
}

struct SharedBidDelay {
    bid_delay: Mutex<BidDelay>,
    changed: Notify,
}

impl SharedBidDelay {
    fn lock(&self) -> MutexGuard<'_, BidDelay> {
        self.bid_delay.lock()
    }
}

impl Waiters {
    pub(super) fn new(voters: Arc<Voters>) -> Arc<Waiters> {
        Arc::new(Waiters { voters, table: Mutex::default() })
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }

    /// Continues to wait for a key, if an earlier attempt has lost.
    ///
    /// Also starts to wait if this client has just released the key to other waiters. An immediate bid would reach the
    /// voters as early as theirs, and split the vote or starve them.
    pub(super) fn resume(self: &Arc<Self>, key: &Key) -> Option<Waiting> {
        let mut table = self.lock();
        if let Some(entry) = table.waiting.get_mut(key) {
            return Some(self.guard(key, entry));
        }
        // Unlike a lookup, a removal hashes the key even if the map is empty.
        if table.giving_way.is_empty() {
            return None;
        }
        let release = table.giving_way.remove(key)?;
        drop(table);
        if self.voters.background.now().since(release.at) >= GIVE_WAY_PERIOD {
            return None;
        }
        let waiting = self.wait_for(key);
        waiting.bid_delay().give_way(release.waiters, release.at);
        Some(waiting)
    }

    /// Starts to wait for a key, or continues to.
    pub(super) fn wait_for(self: &Arc<Self>, key: &Key) -> Waiting {
        let mut table = self.lock();
        let entry = table.waiting.entry(key.clone()).or_insert_with(|| self.subscribe(key));
        self.guard(key, entry)
    }

    /// Records that this client's release was announced to `waiters` clients.
    pub(super) fn announced(&self, key: &Key, waiters: usize, reserved: Duration) {
        let now = self.voters.background.now();
        let mut table = self.lock();
        if table.waiting.contains_key(key) {
            // This client is one of the waiters, and hears of the release like the others.
            return;
        }
        if table.giving_way.len() == table.giving_way.capacity() {
            table.giving_way.retain(|_, release| now.since(release.at) < GIVE_WAY_PERIOD);
        }
        table.giving_way.insert(key.clone(), Announcement { waiters, at: end_of_reservation(now, reserved) });
    }

    fn guard(self: &Arc<Self>, key: &Key, entry: &mut Entry) -> Waiting {
        entry.guards += 1;
        entry.bid_delay.lock().set_round_trip(self.voters.round_trip());
        Waiting {
            waiters: self.clone(),
            key: key.clone(),
            bid_delay: entry.bid_delay.clone(),
            is_granted: false,
        }
    }

    fn subscribe(&self, key: &Key) -> Entry {
        let bid_delay = BidDelay::new(self.voters.all.len());
        let bid_delay = Arc::new(SharedBidDelay { bid_delay: Mutex::new(bid_delay), changed: Notify::new() });
        for (index, voter) in self.voters.all.iter().enumerate() {
            let shared = bid_delay.clone();
            let background = self.voters.background.clone();
            let listener = Listener::new(move |notice| {
                let mut bid_delay = shared.lock();
                let before = bid_delay.due();
                bid_delay.hear(index, notice, background.now());
                let has_changed = bid_delay.due() != before;
                drop(bid_delay);
                if has_changed {
                    shared.changed.notify_waiters();
                }
            });
            voter.subscribe(key, listener);
        }
        Entry { bid_delay, guards: 0, idle_since: self.voters.background.now() }
    }

    /// Ends the wait for a key that has had no guard for `idle`.
    fn unsubscribe_if_idle(&self, key: &Key, idle: Duration) {
        let now = self.voters.background.now();
        let mut table = self.lock();
        let is_idle = |entry: &Entry| entry.guards == 0 && now.since(entry.idle_since) >= idle;
        if table.waiting.get(key).is_some_and(is_idle) {
            table.waiting.remove(key);
            for voter in &self.voters.all {
                voter.unsubscribe(key);
            }
        }
    }
}

/// Keeps a key subscribed, during one bid and the wait that follows it.
pub(super) struct Waiting {
    waiters: Arc<Waiters>,
    key: Key,
    bid_delay: Arc<SharedBidDelay>,
    is_granted: bool,
}

impl Waiting {
    pub(super) fn bid_delay(&self) -> MutexGuard<'_, BidDelay> {
        self.bid_delay.lock()
    }

    /// Ends the wait because the key was granted.
    pub(super) fn granted(mut self) {
        self.bid_delay().go_last();
        self.is_granted = true;
    }

    /// Handles a bid that found the key held. A reservation is only a hint, so its replies are not awaited.
    pub(super) fn reserve_if_overtaken(&self) {
        let voters = &self.waiters.voters;
        let Some(period) = self.bid_delay().reserve(voters.background.now()) else { return };
        drop(voters.broadcast(self.key.clone(), |voter, key| async move {
            voter.reserve(&key, period, RESERVATION_TTL).await
        }));
    }

    /// Returns for how long to wait without a bid, if it is still the turn of other clients.
    pub(super) fn deferral(&self) -> Option<Duration> {
        let background = &self.waiters.voters.background;
        let since_release = self.bid_delay().pending_for(background.now())?;
        (since_release < GIVE_WAY_PERIOD).then(|| background.jitter(LISTENING_POLL_INTERVAL) - since_release)
    }

    /// Returns the time until the next poll.
    pub(super) fn poll_interval(&self) -> Duration {
        let interval = if self.bid_delay().is_listening() { LISTENING_POLL_INTERVAL } else { POLL_INTERVAL };
        self.waiters.voters.background.jitter(interval)
    }

    /// Returns the reply that makes the core wait for this client's turn, but no longer than `ask_within`.
    pub(super) fn into_busy(self, ask_within: Duration, holder: Option<String>) -> Busy {
        Busy { ahead: None, wake: Wake::new(self.until_due()), ask_within, holder }
    }

    async fn until_due(self) -> Woken {
        let background = &self.waiters.voters.background;
        loop {
            let changed = self.bid_delay.changed.notified();
            let due = self.bid_delay().due();
            let Some(due) = due else {
                changed.await;
                continue;
            };
            tokio::select! {
                biased;
                () = changed => {}
                () = background.sleep_until(due) => return Woken::Ask,
            }
        }
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        let background = &self.waiters.voters.background;
        let now = background.now();
        if let Some(entry) = self.waiters.lock().waiting.get_mut(&self.key) {
            entry.guards -= 1;
            entry.idle_since = now;
        }
        if self.is_granted {
            self.waiters.unsubscribe_if_idle(&self.key, Duration::ZERO);
            return;
        }
        let waiters = self.waiters.clone();
        let key = self.key.clone();
        background.requests().spawn(async move {
            waiters.voters.background.sleep_until(now + LINGER).await;
            waiters.unsubscribe_if_idle(&key, LINGER);
        });
    }
}
