//! Keeps a renewal from timing out while a lease still waits for its reply (slow stores, R22 in `DESIGN.md`).
//!
//! The renewer keeps an [`InterestGuard`] for each attempt, and drops it when the reply can no longer help.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::base::error::{Error, ErrorKind};

/// How an attempt relates to the other attempts for its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum AttemptKind {
    /// No earlier attempt is overdue.
    First,
    /// The first attempt is overdue, so its connection may be hung. This one should use another.
    Second,
}

/// One lease's interest in a reply. It ends when this guard is dropped.
pub(crate) struct InterestGuard(Interest);

impl InterestGuard {
    pub(crate) fn new(kind: AttemptKind) -> InterestGuard {
        let signals = vec![Arc::new(Semaphore::new(0))];
        InterestGuard(Interest(Some(Arc::new(Leases { kind, signals }))))
    }

    pub(crate) fn interest(&self) -> Interest {
        self.0.clone()
    }
}

impl Drop for InterestGuard {
    fn drop(&mut self) {
        for signal in self.0.signals() {
            signal.close();
        }
    }
}

/// Tells an engine for how long some leases wait for the reply to a renewal.
///
/// An engine should give up a renewal only when both its request timeout and the interest have ended, as
/// [`timeout`](Interest::timeout) does. Leases then survive a store whose replies are slow. The default has ended
/// already, so the request timeout alone decides.
#[derive(Clone, Debug, Default)]
pub struct Interest(Option<Arc<Leases>>);

#[derive(Debug)]
struct Leases {
    kind: AttemptKind,
    /// Each lease has a semaphore without permits, which is closed when the lease stops waiting.
    signals: Vec<Arc<Semaphore>>,
}

impl Interest {
    /// Returns an interest that lasts as long as any of the parts, which must be of one kind.
    pub(crate) fn union<'a>(parts: impl Iterator<Item = &'a Interest> + Clone) -> Interest {
        let kind = parts.clone().find_map(Interest::kind);
        let signals = parts.flat_map(Interest::signals).cloned().collect();
        Interest(kind.map(|kind| Arc::new(Leases { kind, signals })))
    }

    /// Returns the kind of attempt, or `None` for a request that is not an automatic renewal.
    #[must_use]
    pub fn kind(&self) -> Option<AttemptKind> {
        self.0.as_ref().map(|leases| leases.kind)
    }

    fn signals(&self) -> &[Arc<Semaphore>] {
        self.0.as_ref().map_or(&[], |leases| &leases.signals)
    }

    /// Returns whether a lease still waits for the reply.
    #[must_use]
    pub fn is_active(&self) -> bool {
        self.signals().iter().any(|signal| !signal.is_closed())
    }

    /// Returns whether this is an automatic renewal for which no lease waits any more.
    pub(crate) fn is_withdrawn(&self) -> bool {
        self.0.is_some() && !self.is_active()
    }

    /// Resolves when `timer` has resolved and no lease waits for the reply.
    pub(crate) async fn outlast(&self, timer: impl Future<Output = ()>) {
        timer.await;
        for signal in self.signals() {
            let _ = signal.acquire().await;
        }
    }

    /// Runs `work`. Returns `None` if both the timeout and the interest end first. It needs a Tokio timer.
    pub async fn timeout<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            done = work => Some(done),
            () = self.outlast(tokio::time::sleep(timeout)) => None,
        }
    }
}

/// Returns the error for a renewal whose interest ended before it was sent.
pub(crate) fn not_needed() -> Error {
    Error::new(ErrorKind::Unavailable, "the renewal was not sent, because its lease no longer waits for it")
}
