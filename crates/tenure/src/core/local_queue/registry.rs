//! The registry in which a client finds the local queue of a key.

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use super::LocalQueue;
use crate::base::key::Key;
use crate::base::unpoisoned::Mutex;
use crate::contract::Mode;
use crate::core::hold::Settings;
use crate::core::{Core, FastMap};

/// Identifies a local queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct QueueId {
    pub(crate) key: Key,
    pub(crate) mode: Mode,
    /// Separates the queues of one key and mode. It is 0 for the shared queue of locks without a policy, the policy
    /// state's number for the shared queue of a policy, and unique for a private queue.
    number: u64,
    /// Set for a shared queue with concurrent acquisitions, because any of their grants must suit its oldest task.
    grants: Option<GrantSettings>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct GrantSettings {
    ttl: Duration,
    renewal: bool,
    value: Arc<[u8]>,
}

impl QueueId {
    /// Returns whether tasks use a hold concurrently. Without renewal, each needs the full TTL of a new grant, and a
    /// private queue has only one task.
    pub(super) fn shares_holds(&self) -> bool {
        self.mode == Mode::Shared && self.grants.as_ref().is_some_and(|grants| grants.renewal)
    }
}

/// The local queues of a client. A queue lives as long as a lock, a lease or its operation uses it.
#[derive(Default)]
pub(crate) struct LocalQueues {
    by_id: Mutex<FastMap<QueueId, Weak<LocalQueue>>>,
    /// The number of private queues created so far.
    private_count: AtomicU64,
    held: Arc<HeldKeys>,
}

/// How many holds each key has. A key can have any number of queues, so a timeout must not visit them. No
/// other lock is taken while this mutex is held.
type HeldKeys = Mutex<FastMap<Key, usize>>;

/// Counts a hold among those of its key until it is dropped.
pub(super) struct HeldKey {
    held: Arc<HeldKeys>,
    key: Key,
}

impl Drop for HeldKey {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.held.lock().entry(self.key.clone()) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl LocalQueues {
    pub(crate) fn lock(&self) -> MutexGuard<'_, FastMap<QueueId, Weak<LocalQueue>>> {
        self.by_id.lock()
    }

    pub(super) fn count_as_held(&self, key: &Key) -> HeldKey {
        *self.held.lock().entry(key.clone()).or_default() += 1;
        HeldKey { held: self.held.clone(), key: key.clone() }
    }

    /// Returns whether this client holds `key` in any mode.
    pub(super) fn holds(&self, key: &Key) -> bool {
        self.held.lock().contains_key(key)
    }
}

impl Core {
    /// Returns the queue that tasks with these settings share.
    pub(crate) fn queue(self: &Arc<Self>, key: &Key, mode: Mode, settings: &Settings) -> Arc<LocalQueue> {
        let Settings { ttl, renewal, value, policy_state, .. } = settings;
        let grants = || GrantSettings { ttl: *ttl, renewal: *renewal, value: value.clone() };
        self.get_or_create_queue(QueueId {
            key: key.clone(),
            mode,
            number: policy_state.as_ref().map_or(0, |policy_state| policy_state.number),
            grants: (mode != Mode::Exclusive).then(grants),
        })
    }

    /// Creates a private queue, for a task that cannot share its hold.
    pub(crate) fn private_queue(self: &Arc<Self>, key: &Key, mode: Mode) -> Arc<LocalQueue> {
        let number = self.queues.private_count.fetch_add(1, Ordering::Relaxed) + 1;
        self.get_or_create_queue(QueueId { key: key.clone(), mode, number, grants: None })
    }

    fn get_or_create_queue(self: &Arc<Self>, id: QueueId) -> Arc<LocalQueue> {
        let mut queues = self.queues.lock();
        let registered = queues.entry(id.clone()).or_default();
        if let Some(queue) = registered.upgrade() {
            return queue;
        }
        let queue = Arc::new(LocalQueue::new(self, id));
        *registered = Arc::downgrade(&queue);
        queue
    }

    /// Removes a dropped queue, unless a new one has taken its id.
    pub(super) fn forget_queue(&self, id: &QueueId) {
        let mut queues = self.queues.lock();
        if queues.get(id).is_some_and(|queue| queue.strong_count() == 0) {
            queues.remove(id);
        }
    }
}
