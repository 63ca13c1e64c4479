//! Remembers what the engine has reported about its store, so that the core can decide by evidence instead of guessing.
//!
//! Events arrive on the engine's threads. No other lock is taken while this module's mutex is held.

use std::sync::MutexGuard;

use crate::base::error::Error;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::events::StoreEvent;

/// The latest event of each kind, with its time.
#[derive(Default)]
pub(crate) struct StoreEvents(Mutex<Latest>);

#[derive(Default)]
struct Latest {
    server_change: Option<Moment>,
    /// The last failure to connect, unless an attempt has succeeded since.
    connection_failure: Option<(Moment, Error)>,
}

impl StoreEvents {
    fn lock(&self) -> MutexGuard<'_, Latest> {
        self.0.lock()
    }

    pub(super) fn record(&self, event: StoreEvent, now: Moment) {
        let mut latest = self.lock();
        match event {
            StoreEvent::ServerChanged => latest.server_change = Some(now),
            StoreEvent::ConnectionFailed(error) => latest.connection_failure = Some((now, error)),
            StoreEvent::Connected => latest.connection_failure = None,
        }
    }

    /// Returns whether a lock that a request sent at `since` has confirmed may have been lost with its server.
    pub(super) fn has_server_changed(&self, since: Moment) -> bool {
        self.lock().server_change.is_some_and(|at| at >= since)
    }

    /// Returns why the engine has no connection, if it has tried to open one since `since`.
    pub(super) fn connection_failure(&self, since: Moment) -> Option<Error> {
        let latest = self.lock();
        latest.connection_failure.as_ref().filter(|(at, _)| *at >= since).map(|(_, error)| error.clone())
    }
}
