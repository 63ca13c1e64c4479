//! The owners for which a client may have to send a renewal.
//!
//! An owner counts from before its acquire request is sent, because a grant can arrive at any moment from then on. It
//! stops counting when it is turned away, released or lost, and otherwise one TTL after its last request.
//!
//! Any thread may take the mutex, which is never held across an `await`.

use std::collections::HashMap;
use std::time::Duration;

use crate::base::key::Owner;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;

/// The active owners of one client, each with its expiry.
#[derive(Default)]
pub(crate) struct ActiveOwners(Mutex<HashMap<Owner, Moment>>);

impl ActiveOwners {
    /// Records a request of `owner`, and returns whether the owner is new.
    pub(super) fn insert(&self, owner: Owner, ttl: Duration, now: Moment) -> bool {
        let mut owners = self.0.lock();
        if owners.len() == owners.capacity() {
            // Some locks are never released. The spare room makes these sweeps rare.
            owners.retain(|_, expiry| now < *expiry);
            let active = owners.len();
            owners.reserve(active);
        }
        let expiry = owners.get(&owner).copied().unwrap_or(now).max(now + ttl);
        owners.insert(owner, expiry).is_none()
    }

    pub(super) fn remove(&self, owner: Owner) {
        self.0.lock().remove(&owner);
    }

    /// Returns whether the client has no active owner besides those of `entries`.
    #[cfg(any(feature = "mysql", feature = "postgres"))]
    pub(crate) fn are_all_in(&self, entries: &[crate::contract::LockEntry], now: Moment) -> bool {
        let is_included = |owner: Owner| entries.iter().any(|entry| entry.owner == owner);
        self.0.lock().iter().all(|(owner, expiry)| *expiry <= now || is_included(*owner))
    }
}
