//! The shared state of an in-process store.
//!
//! One mutex protects all keys. Requests run on their callers' threads and never wait while they hold it, so cancelling
//! a request cannot leave it half done.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{Arc, MutexGuard};

use tokio::sync::oneshot;

use super::queue::{Entry, Queue};
use super::rates::Rates;
use crate::base::background::Background;
use crate::base::key::Key;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{Grant, Wake};
use crate::engine_common::local_wakeup;

/// The store that all of its clients share.
pub(super) struct Store {
    pub(super) clock: Background,
    state: Mutex<State>,
}

impl Store {
    pub(super) fn new(clock: &Background) -> Store {
        // The counter starts at the clock in microseconds, so a new store continues above the tokens of an earlier one.
        let state = State { counter: clock.now().as_nanos() / 1000, ..State::default() };
        Store { clock: clock.clone(), state: Mutex::new(state) }
    }

    /// Returns the store's time as rate limits count it.
    pub(super) fn now_micros(&self) -> i64 {
        i64::try_from(self.clock.now().as_nanos() / 1000).unwrap_or(i64::MAX)
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Runs one atomic step on a key, like a script on a server.
    ///
    /// Before and after the step, expired entries are removed and compatible waiters are admitted. An unused key is
    /// removed at the end.
    pub(super) fn with_queue<T>(&self, key: &Key, step: impl FnOnce(&mut Queue, &mut u64, Moment) -> T) -> T {
        let now = self.clock.now();
        let mut state = self.lock();
        let State { keys, counter, .. } = &mut *state;
        let queue = keys.entry(key.clone()).or_default();
        queue.settle(counter, now);
        let answer = step(queue, counter, now);
        queue.settle(counter, now);
        if queue.is_unused(now) {
            keys.remove(key);
        }
        state.sweep_one(now);
        answer
    }

    /// Returns the wakeup through which a waiter learns of a handoff.
    pub(super) fn mailbox(self: &Arc<Store>, key: &Key, waiter: &mut Entry) -> Wake {
        let (sender, receiver) = oneshot::channel();
        waiter.mailboxes.retain(|mailbox| !mailbox.is_closed());
        waiter.mailboxes.push(sender);
        let store = self.clone();
        let key = key.clone();
        let owner = waiter.owner;
        local_wakeup::wake(receiver, move |unread| {
            // Release a grant that the waiter never received, unless the owner has obtained a newer grant since.
            if let Some(Grant { raw, .. }) = unread {
                store.with_queue(&key, |queue, _, _| {
                    queue.remove(|held| held.owner == owner && held.raw == raw)
                });
            }
        })
    }
}

#[derive(Default)]
pub(super) struct State {
    pub(super) keys: BTreeMap<Key, Queue>,
    /// The raw fencing token of the latest grant. As on a server, all keys share one counter.
    counter: u64,
    pub(super) clients: u64,
    pub(super) rates: Rates,
    /// The last key that the sweep for expired keys has checked.
    sweep_cursor: Option<Key>,
}

impl State {
    /// Checks the next key and removes it if it is unused, so that the store does not accumulate every key ever used.
    fn sweep_one(&mut self, now: Moment) {
        let after = self.sweep_cursor.take().map_or(Bound::Unbounded, Bound::Excluded);
        let next = self.keys.range((after, Bound::Unbounded)).next();
        let Some((key, spent)) = next.map(|(key, queue)| (key.clone(), queue.is_unused(now))) else {
            return;
        };
        if spent {
            self.keys.remove(&key);
        }
        self.sweep_cursor = Some(key);
    }
}

/// Issues the next raw fencing token.
pub(super) fn mint(counter: &mut u64) -> u64 {
    *counter += 1;
    *counter
}
