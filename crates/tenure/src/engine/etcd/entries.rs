//! The client's records of its own entries.
//!
//! # States
//!
//! | state | `create_revision` | `holds` | `expires_at` |
//! | --- | --- | --- | --- |
//! | sent | 0 | false | never, because a deletion could overtake the request |
//! | outcome unknown | may be 0 | false | one TTL later, unless the acquisition is completed or undone first |
//! | waiting | known | false | a few queue refresh intervals after the last refresh |
//! | holding | known | true | one TTL after the grant or last renewal; sooner after a handoff, until it is renewed |
//!
//! A record is removed when its entry is released or found to be lost, or when it expires. The name of an expired
//! entry stays reserved until the entry is gone from etcd.
//!
//! # Threads
//!
//! The request and renewal threads share [`OwnEntries`], which has a single lock. [`OwnEntries::get`] returns a
//! snapshot that may be stale after any `await`. A decision that depends on the current state must be made inside
//! [`OwnEntries::update`], whose closure runs under the lock and must not take it again.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::AbortHandle;

use super::client::Failure;
use super::client::proto::KeyValue;
use super::leases::{Lease, Place};
use super::names::Entry;
use crate::base::key::{Key, Owner};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::Mode;

/// What the client knows about one of its entries.
#[derive(Clone, Debug)]
pub(super) struct OwnEntry {
    pub(super) key: Key,
    pub(super) name: Vec<u8>,
    /// What precedes the holder's value in the stored value. It is empty if the entry has a unique name.
    pub(super) header: Vec<u8>,
    pub(super) mode: Mode,
    /// The lease that the entry was last known to be on.
    pub(super) lease: Place,
    /// The targets of moves that were sent but not confirmed. The entry may be on any of these leases.
    pub(super) pending_leases: Vec<Place>,
    /// The number of moves without a response, by the id of the lease that they move the entry away from.
    pub(super) unanswered_moves: BTreeMap<i64, u64>,
    /// The entry's latest revision that a renewal has seen.
    pub(super) mod_revision: i64,
    /// This is 0 until a response has shown it.
    pub(super) create_revision: i64,
    /// The TTL that was requested when the entry was created.
    pub(super) ttl: Duration,
    /// Whether a listener was ready for the entry's notifications when the entry was created.
    pub(super) has_listener: bool,
    /// The known waiters behind this entry, in order. The first one is notified when this entry is deleted.
    pub(super) successors: Vec<Entry>,
    /// Whether the entry was created in an empty queue. Later entries watch such an entry, so it notifies nobody.
    pub(super) queue_was_empty: bool,
    /// Whether the entry is known to hold the lock.
    pub(super) holds: bool,
    /// The start of the last request that found the entry waiting, or else of the request that created it.
    pub(super) sent: Moment,
    /// When the client deletes the entry, unless it is renewed first.
    pub(super) expires_at: Moment,
    /// The task that waits until the entry is admitted. It is aborted when the record is removed.
    pub(super) wait_task: Option<AbortHandle>,
}

impl OwnEntry {
    pub(super) fn abort_wait_task(&mut self) {
        if let Some(task) = self.wait_task.take() {
            task.abort();
        }
    }

    /// All leases that the entry may be on, starting with the last known one.
    pub(super) fn leases(&self) -> impl Iterator<Item = &Arc<Lease>> {
        std::iter::once(&self.lease).chain(&self.pending_leases).map(|place| &**place)
    }

    /// How long after `sent` the entry is certain to exist, capped at `max`. That is until the client deletes it or any
    /// of its possible leases can expire.
    pub(super) fn validity_from(&self, sent: Moment, max: Duration) -> Duration {
        let valid_until =
            |lease: &Arc<Lease>| if lease.is_gone() { Moment::default() } else { lease.valid_until() };
        self.leases().map(valid_until).fold(self.expires_at, Moment::min).since(sent).min(max)
    }

    /// Whether the entry is certainly gone, because all its possible leases are.
    pub(super) fn is_gone(&self) -> bool {
        self.leases().all(|lease| lease.is_gone())
    }

    /// Whether a renewal must read this entry by its name, to check that a holder still exists or to learn the outcome
    /// of a move. For other entries it is enough to read the queue.
    pub(super) fn is_read_by_name(&self) -> bool {
        self.holds || !self.pending_leases.is_empty()
    }

    /// Records that a move to `target` is about to be sent.
    pub(super) fn begin_move(&mut self, target: &Place) {
        // An entry cannot be on a lease that is gone.
        self.pending_leases.retain(|pending| pending.id != target.id && !pending.is_gone());
        self.pending_leases.push(target.clone());
        *self.unanswered_moves.entry(self.lease.id).or_default() += 1;
    }

    /// Records the response to a move away from the lease with this id.
    pub(super) fn move_answered(&mut self, from_lease: i64) {
        if let Some(count) = self.unanswered_moves.get_mut(&from_lease) {
            *count -= 1;
        }
        self.unanswered_moves.retain(|_, count| *count > 0);
    }

    /// The entry must not return to a lease from which a move may still arrive. That move would put it on a lease that
    /// may be shorter, and that is no longer kept alive for it.
    pub(super) fn may_move_to(&self, lease: &Lease) -> bool {
        !self.unanswered_moves.contains_key(&lease.id)
    }

    /// Retires the entry's leases if a failed write to the entry may still be executed.
    ///
    /// While the create revision is unknown, such a write identifies the entry by name alone. The entry is then still
    /// on the lease that its name contains, so retiring that lease keeps the name from being reused.
    pub(super) fn guard_against_late_write(&self, failure: &Failure) {
        if failure.may_arrive_late() {
            self.leases().for_each(|lease| lease.retire());
        }
    }

    /// Updates the record from a response, unless a newer response has already arrived.
    pub(super) fn observe(&mut self, stored: &KeyValue) {
        if stored.mod_revision < self.mod_revision {
            return;
        }
        self.mod_revision = stored.mod_revision;
        self.create_revision = stored.create_revision;
        if let Some(lease) = self.pending_leases.iter().find(|lease| lease.id == stored.lease).cloned() {
            self.lease = lease;
            // The other pending moves can no longer succeed: they are conditional on a lease that the entry has left.
            self.pending_leases.clear();
        }
    }

    /// The value to store in etcd for the holder's `value`.
    pub(super) fn stored_value(&self, value: &[u8]) -> Vec<u8> {
        let separator: &[u8] = if self.header.is_empty() || value.is_empty() { b"" } else { b"." };
        [&self.header, separator, value].concat()
    }
}

/// All entries of a client.
#[derive(Default)]
pub(super) struct OwnEntries {
    state: Mutex<State>,
    /// Wakes the expiry task when an entry will expire before its next check, and when the client is dropped.
    pub(super) wake_expiry: Arc<Notify>,
}

#[derive(Default)]
struct State {
    by_owner: HashMap<Owner, OwnEntry>,
    by_expiry: BTreeSet<(Moment, Owner)>,
    /// The names that may exist in etcd, and their owners.
    reserved_names: HashMap<Vec<u8>, Owner>,
    /// When the expiry task runs next.
    next_check: Moment,
}

impl State {
    /// Removes a record, but keeps its name reserved.
    fn remove(&mut self, owner: Owner) -> Option<OwnEntry> {
        let mut own = self.by_owner.remove(&owner)?;
        self.by_expiry.remove(&(own.expires_at, owner));
        own.abort_wait_task();
        Some(own)
    }
}

impl OwnEntries {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns a snapshot of an owner's record.
    pub(super) fn get(&self, owner: Owner) -> Option<OwnEntry> {
        self.lock().by_owner.get(&owner).cloned()
    }

    /// Records an entry before the request that creates it is sent. Its expiry is not scheduled yet.
    pub(super) fn insert(&self, owner: Owner, own: OwnEntry) {
        let mut state = self.lock();
        state.remove(owner);
        state.by_owner.insert(owner, own);
    }

    /// Applies `change` to an owner's record, and reschedules its expiry. Returns `None` if there is no record.
    pub(super) fn update<T>(&self, owner: Owner, change: impl FnOnce(&mut OwnEntry) -> T) -> Option<T> {
        let mut state = self.lock();
        let own = state.by_owner.get_mut(&owner)?;
        let old_expiry = own.expires_at;
        let result = change(own);
        let new_expiry = own.expires_at;
        if new_expiry != old_expiry {
            state.by_expiry.remove(&(old_expiry, owner));
            state.by_expiry.insert((new_expiry, owner));
            if new_expiry < state.next_check {
                drop(state);
                self.wake_expiry.notify_one();
            }
        }
        Some(result)
    }

    /// Removes the record of an entry that is gone from etcd, frees its name and aborts its wait task.
    pub(super) fn remove(&self, owner: Owner) -> Option<OwnEntry> {
        let mut state = self.lock();
        let own = state.remove(owner)?;
        state.reserved_names.remove(&own.name);
        Some(own)
    }

    /// Reserves the first free name among `candidate(0)`, `candidate(1)` and so on.
    ///
    /// A name becomes free only when its entry is certainly gone. If it were reused earlier, the new entry would
    /// inherit the old one's position in the queue.
    pub(super) fn reserve_name(&self, owner: Owner, candidate: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
        let mut state = self.lock();
        let mut number = 0;
        loop {
            let name = candidate(number);
            if !state.reserved_names.contains_key(&name) {
                state.reserved_names.insert(name.clone(), owner);
                return name;
            }
            number += 1;
        }
    }

    /// Frees the name of an expired entry after it is gone from etcd.
    pub(super) fn free_name(&self, name: &[u8]) {
        self.lock().reserved_names.remove(name);
    }

    pub(super) fn owner_of(&self, name: &[u8]) -> Option<Owner> {
        self.lock().reserved_names.get(name).copied()
    }

    /// The owners whose entries may be on `lease`.
    pub(super) fn owners_on(&self, lease: &Arc<Lease>) -> Vec<Owner> {
        let state = self.lock();
        let may_be_on_lease = |own: &OwnEntry| own.leases().any(|known| known.id == lease.id);
        state.by_owner.iter().filter(|(_, own)| may_be_on_lease(own)).map(|(owner, _)| *owner).collect()
    }

    /// Removes and returns the expired records. Also returns when to check next, which is `latest` or earlier.
    pub(super) fn take_expired(&self, now: Moment, latest: Moment) -> (Vec<OwnEntry>, Moment) {
        let mut state = self.lock();
        let mut expired = Vec::new();
        while let Some(&(expiry, owner)) = state.by_expiry.first().filter(|(expiry, _)| *expiry <= now) {
            state.by_expiry.remove(&(expiry, owner));
            expired.extend(state.remove(owner));
        }
        state.next_check = state.by_expiry.first().map_or(latest, |(expiry, _)| latest.min(*expiry));
        (expired, state.next_check)
    }
}

impl Drop for OwnEntries {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        state.by_owner.values_mut().for_each(OwnEntry::abort_wait_task);
        self.wake_expiry.notify_one();
    }
}
