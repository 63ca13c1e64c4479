//! The rate limits of an in-process store.

use std::collections::{BTreeSet, HashMap};

use crate::base::key::Key;
use crate::contract::{RateReply, RateRequest};
use crate::engine_common::rate::RateState;

/// Each request adds at most one name, so removing two keeps idle names from accumulating.
const REMOVALS_PER_REQUEST: usize = 2;

#[derive(Default)]
pub(super) struct Rates {
    states: HashMap<Key, RateState>,
    /// The same names, in the order in which they become idle.
    by_expiry: BTreeSet<(i64, Key)>,
}

impl Rates {
    /// `now` is in microseconds.
    pub(super) fn execute(&mut self, request: &RateRequest, now: i64) -> Vec<RateReply> {
        let RateRequest { name, reset, takes, .. } = request;
        let stored = self.states.remove(name);
        if let Some(stored) = stored {
            self.by_expiry.remove(&(stored.empty, name.clone()));
        }
        let mut state = stored.filter(|_| !reset).unwrap_or_default();
        let replies = takes.iter().map(|take| state.take(take, now)).collect();
        if state.empty > now {
            self.states.insert(name.clone(), state);
            self.by_expiry.insert((state.empty, name.clone()));
        }
        self.remove_idle(now, REMOVALS_PER_REQUEST);
        replies
    }

    /// Returns the number of removed names.
    pub(super) fn remove_idle(&mut self, now: i64, limit: usize) -> u64 {
        let idle = self.by_expiry.iter().take_while(|(empty, _)| *empty <= now).take(limit).count();
        for (_, name) in std::iter::from_fn(|| self.by_expiry.pop_first()).take(idle) {
            self.states.remove(&name);
        }
        idle as u64
    }
}
