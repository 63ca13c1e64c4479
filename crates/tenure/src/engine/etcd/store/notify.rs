//! The successor notification protocol, which hands a contended exclusive lock to the next waiter without a read.
//!
//! A waiter could watch its predecessor, but that is too slow when locks are held only briefly: if a write occurs just
//! as a watch starts, etcd serves that watch from a loop that runs ten times a second. Instead, a client keeps one
//! long-lived watch on its own entries of a key, called a *listener*. A release writes to the next waiter's entry, and
//! that waiter's listener receives the write.
//!
//! # Notifications
//!
//! | kind | what is written | meaning | what the receiver does |
//! | --- | --- | --- | --- |
//! | grant | the entry's header and a list of its successors | the entry holds the lock | wakes the owner |
//! | hint | the entry's unchanged value | the queue has changed | reads the head of the queue |
//!
//! In the queue `A B C D`, the lock is passed along like this:
//!
//! 1. `A` was admitted after a hint, so it has read the queue and knows its successors `B C D`.
//! 2. `A` releases. One transaction deletes `A` and writes a grant to `B` that lists `C D`.
//! 3. `B` releases in the same way, with a grant to `C` that lists `D`.
//! 4. `C` has no list to pass on, so its release writes a hint to `D`. `D` reads the queue, and the cycle restarts.
//!
//! If the releasing client knows no successor, or its successor has changed, the deleting transaction reads the head of
//! the queue and a second transaction sends a hint. The sending side is in [`release`](super::release).
//!
//! # Why a grant is safe
//!
//! - Only an entry that holds the lock has a successor list, and the list has no gaps. New entries join at the back, so
//!   the first successor is the oldest entry once the holder is deleted.
//! - The grant is written by the transaction that deletes the holder, and only if both entries are still the expected
//!   ones.
//! - The receiver checks the header and the revision of the event, so it ignores a grant to an earlier entry that had
//!   the same name.
//!
//! # Lost notifications
//!
//! Progress never depends on a notification. A predecessor may die, expire or be a Go program, and a listener may fail.
//! Every waiter therefore also has a [wait task](super::wait), and the renewer refreshes its entry periodically.
//! Whichever of the three first finds the entry admitted sets `OwnEntry::holds`, and the others then do not hand it
//! over.
//!
//! # Listener states
//!
//! A listener is *starting* until etcd confirms its watch, and then *ready*. It is removed when its watch fails or it
//! has been unused for a while. Only an entry that is created while its listener is ready can rely on notifications.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::time::timeout;

use super::wait::WaitFor;
use super::{QUEUE_READ_LIMIT, Store};
use crate::base::key::Owner;
use crate::base::unpoisoned::Mutex;
use crate::engine::etcd::client::proto::{KeyValue, RangeRequest};
use crate::engine::etcd::entries::OwnEntry;
use crate::engine::etcd::names::{self, lease_prefix, prefix_end};
use crate::engine::etcd::queue::Queue;
use crate::engine::etcd::watches::concerns;
use crate::engine_common::ordered::Position;

const MAX_LISTENERS: usize = 1024;
/// A listener is removed after a whole interval of this length without an event or a new entry.
const LISTENER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A client's listeners, by the [`lease_prefix`] that each of them watches.
#[derive(Default)]
pub(super) struct Listeners(Mutex<HashMap<Vec<u8>, Arc<Listener>>>);

#[derive(Default)]
struct Listener {
    /// Whether the watch is confirmed, and so receives all later notifications.
    is_ready: AtomicBool,
    /// Whether an entry has asked for this listener since the last idle check.
    was_used: AtomicBool,
}

impl Listeners {
    fn lock(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Arc<Listener>>> {
        self.0.lock()
    }

    /// Whether an entry that is created now with this name will receive its notifications. Marks the listener as used.
    pub(super) fn is_listening(&self, name: &[u8]) -> bool {
        let listeners = self.lock();
        let Some(listener) = listeners.get(lease_prefix(name)) else { return false };
        listener.was_used.store(true, Ordering::Relaxed);
        listener.is_ready.load(Ordering::Acquire)
    }

    /// Adds a listener. Returns `None` if the prefix already has one, or there are too many.
    fn add(&self, prefix: &[u8]) -> Option<Arc<Listener>> {
        let mut listeners = self.lock();
        if listeners.contains_key(prefix) || listeners.len() >= MAX_LISTENERS {
            return None;
        }
        Some(listeners.entry(prefix.to_vec()).or_default().clone())
    }
}

impl Store {
    /// Starts a listener for this entry and for later ones with the same key and lease, unless one is running.
    pub(super) fn start_listener(&self, name: &[u8]) {
        let prefix = lease_prefix(name).to_vec();
        let Some(listener) = self.listeners.add(&prefix) else { return };
        let store = self.weak_self.clone();
        let watches = self.watches.clone();
        self.background.requests().spawn(async move {
            if let Some(mut watch) = watches.updates(&prefix, prefix_end(&prefix)).await {
                listener.is_ready.store(true, Ordering::Release);
                loop {
                    let events = match timeout(LISTENER_IDLE_TIMEOUT, watch.next_events()).await {
                        Ok(Some(events)) => events,
                        Err(_) if listener.was_used.swap(false, Ordering::Relaxed) => continue,
                        Ok(None) | Err(_) => break,
                    };
                    let Some(store) = store.upgrade() else { return };
                    events.iter().for_each(|event| store.handle_notification(event));
                }
            }
            // Waiters that relied on this listener fall back to their wait tasks.
            if let Some(store) = store.upgrade() {
                store.listeners.lock().remove(&prefix);
            }
        });
    }

    /// Handles a write to one of this client's entries. Any write that is not a valid grant is treated as a hint.
    fn handle_notification(&self, event: &KeyValue) {
        let Some(owner) = self.entries.owner_of(&event.key) else { return };
        let is_grant = self.entries.update(owner, |own| {
            // The event may be for an earlier entry with this name. That cannot be ruled out while the create revision
            // is unknown, because the response to the acquire request is still in flight.
            if own.create_revision <= 0 || !concerns(event, &own.name, own.create_revision) {
                return false;
            }
            let Some(successors) = names::parse_grant_notification(&own.name, &own.header, &event.value)
            else {
                return false;
            };
            own.successors = successors;
            true
        });
        if is_grant == Some(true) {
            return self.hand_over(owner);
        }
        let Some(store) = self.weak_self.upgrade() else { return };
        self.background.requests().spawn(async move { store.handle_hint(owner).await });
    }

    /// Reads the head of the queue to find out whether an owner has been admitted.
    async fn handle_hint(&self, owner: Owner) {
        let Some(own) = self.entries.get(owner).filter(|own| !own.holds) else { return };
        let head = RangeRequest::oldest(QUEUE_READ_LIMIT, &self.directory(&own.key));
        // A linearizable read waits for the disk write of the next change, so a serializable read is tried first. Older
        // entries never come back, so a stale read can miss an admission but cannot invent one. It can show an earlier
        // entry with the same name, however, which the create revision rules out.
        for serializable in [true, false] {
            let head = RangeRequest { serializable, ..head.clone() };
            let Ok(queue) = self.read_queue(&own.key, head).await else { return };
            let is_same_entry =
                !serializable || queue.create_revision(&own.name) == Some(own.create_revision);
            match queue.position(&own.name) {
                Position::Holds if is_same_entry => return self.hand_over_with_successors(owner, &queue),
                // The predecessor stopped waiting, so this entry can no longer count on a notification.
                Position::Waits(_) if !serializable => {
                    self.entries.update(owner, OwnEntry::abort_wait_task);
                    self.start_wait_task(owner, queue.predecessors(&own.name), WaitFor::Deletions);
                }
                _ => {}
            }
        }
    }

    /// Hands the lock to an owner that `queue` shows as its holder, and records the owner's successors.
    fn hand_over_with_successors(&self, owner: Owner, queue: &Queue) {
        let recorded = self.entries.update(owner, |own| {
            own.create_revision = queue.create_revision(&own.name).unwrap_or(own.create_revision);
            // The list must have no gaps, so it ends before the first waiter that cannot be notified.
            let waiters = queue.order.waiters().iter();
            own.successors = waiters.take_while(|next| next.uses_notifications()).cloned().collect();
        });
        if recorded.is_some() {
            self.hand_over(owner);
        }
    }
}
