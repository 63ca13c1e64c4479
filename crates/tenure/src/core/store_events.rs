//! Remembers what the engine has reported about its store, so that the core can decide by evidence instead of guessing.
//!
//! Events arrive on the engine's threads. No other lock is taken while this module's mutex is held.

use std::collections::HashMap;
use std::sync::MutexGuard;

use crate::base::error::Error;
use crate::base::key::Owner;
use crate::base::time::{DEFAULT_TIMEOUT, Moment};
use crate::base::unpoisoned::Mutex;
use crate::contract::StoreEvent;

/// The latest event of each kind, with its time.
#[derive(Default)]
pub(crate) struct StoreEvents(Mutex<Latest>);

#[derive(Default)]
struct Latest {
    server_change: Option<Moment>,
    /// The last failure to connect, unless an attempt has succeeded since.
    connection_failure: Option<(Moment, Error)>,
    /// When the store last answered a step of each owner's acquire request. Only recent steps are kept.
    steps: HashMap<Owner, Moment>,
    steps_pruned_at: Moment,
}

impl StoreEvents {
    fn lock(&self) -> MutexGuard<'_, Latest> {
        self.0.lock()
    }

    pub(super) fn record(&self, event: StoreEvent, now: Moment) {
        let mut latest = self.lock();
        match event {
            StoreEvent::ServerChanged => latest.server_change = Some(now),
            StoreEvent::LossHint(_) | StoreEvent::LocksMayBeLost => {}
            StoreEvent::ConnectionFailed(error) => latest.connection_failure = Some((now, error)),
            StoreEvent::Connected => latest.connection_failure = None,
            StoreEvent::StepAnswered(owner) => {
                if now.since(latest.steps_pruned_at) > DEFAULT_TIMEOUT {
                    latest.steps.retain(|_, at| now.since(*at) <= DEFAULT_TIMEOUT);
                    latest.steps_pruned_at = now;
                }
                latest.steps.insert(owner, now);
            }
        }
    }

    /// Returns whether a lock that a request sent at `since` has confirmed may have been lost with its server.
    pub(super) fn has_server_changed(&self, since: Moment) -> bool {
        self.lock().server_change.is_some_and(|at| at >= since)
    }

    /// Returns when the store last answered a step of an owner's acquire request, if that was recently.
    pub(super) fn last_step(&self, owner: Owner) -> Option<Moment> {
        self.lock().steps.get(&owner).copied()
    }

    /// Returns why the engine has no connection, if it has tried to open one since `since`.
    pub(super) fn connection_failure(&self, since: Moment) -> Option<Error> {
        let latest = self.lock();
        latest.connection_failure.as_ref().filter(|(at, _)| *at >= since).map(|(_, error)| error.clone())
    }
}
