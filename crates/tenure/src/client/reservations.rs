//! Keys that only one task of a client may use for some purpose at a time. No other lock is taken under the mutex.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::base::key::Key;
use crate::base::unpoisoned::Mutex;

#[derive(Clone, Default)]
pub(crate) struct Reservations(Arc<Mutex<BTreeSet<Key>>>);

/// Keeps a key reserved until it is dropped.
pub(crate) struct Reservation {
    all: Reservations,
    key: Key,
}

impl Reservations {
    /// Returns `None` if the key is already reserved.
    pub(crate) fn reserve(&self, key: &Key) -> Option<Reservation> {
        let is_new = self.0.lock().insert(key.clone());
        is_new.then(|| Reservation { all: self.clone(), key: key.clone() })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.key);
    }
}
