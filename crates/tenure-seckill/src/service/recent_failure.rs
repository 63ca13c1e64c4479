//! Remembers that a store has failed an order. A probe does not do everything that an order does, so it can miss that.

use std::time::Duration;

use tenure::internals::unpoisoned::Mutex;
use tokio::time::Instant;

/// For how long a failed order outweighs successful probes in the node's reports.
const REPORTED_FOR: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct RecentFailure(Mutex<Option<Instant>>);

impl RecentFailure {
    pub(super) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }

    pub(super) fn is_present(&self) -> bool {
        self.0.lock().is_some_and(|failed| failed.elapsed() < REPORTED_FOR)
    }
}
