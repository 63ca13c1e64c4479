//! Keeps a renewal from timing out while a lease still waits for its reply (slow stores, R22 in `DESIGN.md`).
//!
//! The renewer keeps an [`InterestGuard`] for each attempt, and drops it when the reply can no longer help. An engine
//! gives up a request only when both its timeout and the [`Interest`] have ended. Any other request has no interest, so
//! its timeout alone decides.
//!
//! The interest is a task-local value, so that it also passes through the wrappers that programs put around an engine.
//! An engine must read it before it hands the request to another task.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;

use crate::base::error::{Error, ErrorKind};

tokio::task_local! {
    static CURRENT: Interest;
}

/// How an attempt relates to the other attempts for its lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AttemptKind {
    First,
    /// The first attempt is overdue, so its connection may be hung.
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

/// The interest of some leases in the reply to one request. The default has ended already.
#[derive(Clone, Debug, Default)]
pub(crate) struct Interest(Option<Arc<Leases>>);

#[derive(Debug)]
struct Leases {
    kind: AttemptKind,
    /// Each lease has a semaphore without permits, which is closed when the lease stops waiting.
    signals: Vec<Arc<Semaphore>>,
}

impl Interest {
    /// Returns the interest in the requests of the current task.
    pub(crate) fn current() -> Interest {
        CURRENT.try_get().unwrap_or_default()
    }

    /// Returns an interest that lasts as long as any of the parts, which must be of one kind.
    pub(crate) fn union<'a>(parts: impl Iterator<Item = &'a Interest> + Clone) -> Interest {
        let kind = parts.clone().find_map(Interest::kind);
        let signals = parts.flat_map(Interest::signals).cloned().collect();
        Interest(kind.map(|kind| Arc::new(Leases { kind, signals })))
    }

    /// Makes this the current interest while `requests` runs.
    pub(crate) fn scope<F: Future>(self, requests: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, requests)
    }

    /// Returns `None` for a request that is not an automatic renewal.
    pub(crate) fn kind(&self) -> Option<AttemptKind> {
        self.0.as_ref().map(|leases| leases.kind)
    }

    fn signals(&self) -> &[Arc<Semaphore>] {
        self.0.as_ref().map_or(&[], |leases| &leases.signals)
    }

    /// Returns whether a lease still waits for the reply.
    pub(crate) fn is_active(&self) -> bool {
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

    /// Runs `work`. Returns `None` if both the timeout and the interest end first.
    pub(crate) async fn timeout<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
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
