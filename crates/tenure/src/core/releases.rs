//! Tracks the lock entries that a client is removing from the store.
//!
//! A task may drop a lease or cancel a wait, and immediately try to acquire the same key. That attempt waits for the
//! cleanup, because it would otherwise find the key held by its own client. No other lock is taken while this module's
//! mutex is held.

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, Weak};

use tokio::sync::Notify;

use super::arrivals::Arrivals;
use super::local_queue::LocalQueue;
use super::{Core, FastMap};
use crate::base::key::Key;
use crate::base::unpoisoned::Mutex;

/// The releases in flight, by key.
#[derive(Default)]
pub(crate) struct Releases {
    by_key: Mutex<FastMap<Key, KeyReleases>>,
    last_number: AtomicU64,
}

#[derive(Default)]
struct KeyReleases {
    /// The queue of each release by its number, oldest first.
    pending: Arrivals<Weak<LocalQueue>>,
    /// Notified when the oldest release ends. It is created only if an attempt waits for that.
    oldest_ended: Option<Arc<Notify>>,
}

/// Marks a release as in flight until it is dropped. It keeps neither the client nor the queue alive, so the queue can
/// own it.
pub(crate) struct PendingRelease {
    releases: Arc<Releases>,
    key: Key,
    number: u64,
}

impl Releases {
    fn lock(&self) -> MutexGuard<'_, FastMap<Key, KeyReleases>> {
        self.by_key.lock()
    }

    pub(crate) fn begin(self: &Arc<Self>, queue: &Arc<LocalQueue>) -> PendingRelease {
        self.add(queue.id.key.clone(), Arc::downgrade(queue))
    }

    /// Like [`begin`](Releases::begin), for a release that has a task of its own.
    pub(super) fn begin_in_background(self: &Arc<Self>, key: &Key) -> PendingRelease {
        self.add(key.clone(), Weak::new())
    }

    pub(super) fn has_any(&self, key: &Key) -> bool {
        self.lock().contains_key(key)
    }

    fn add(self: &Arc<Self>, key: Key, queue: Weak<LocalQueue>) -> PendingRelease {
        let mut by_key = self.lock();
        let number = self.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        by_key.entry(key.clone()).or_default().pending.push_back(number, queue);
        PendingRelease { releases: self.clone(), key, number }
    }

    /// Waits for the releases of `key` that are in flight now. Later ones do not count, because a busy semaphore may
    /// never be without one.
    pub(crate) async fn ended(&self, core: &Core, key: &Key) {
        let last_number = self.last_number.load(Ordering::Relaxed);
        loop {
            let (queue, ended) = {
                let mut by_key = self.lock();
                let Some(releases) = by_key.get_mut(key) else { return };
                let is_earlier = releases.pending.front_id().is_some_and(|number| number <= last_number);
                let Some(queue) = releases.pending.front().filter(|_| is_earlier) else { return };
                (queue.clone(), releases.oldest_ended.get_or_insert_default().clone().notified_owned())
            };
            // The releasing task may never be polled again.
            if let Some(queue) = queue.upgrade() {
                queue.move_operation_to_background(core);
            }
            ended.await;
        }
    }
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        let mut by_key = self.releases.lock();
        let Entry::Occupied(mut entry) = by_key.entry(self.key.clone()) else { return };
        let releases = entry.get_mut();
        let was_oldest = releases.pending.front_id() == Some(self.number);
        releases.pending.remove(self.number);
        let oldest_ended = if was_oldest { releases.oldest_ended.take() } else { None };
        if releases.pending.is_empty() {
            entry.remove();
        }
        drop(by_key);
        if let Some(oldest_ended) = oldest_ended {
            oldest_ended.notify_waiters();
        }
    }
}
