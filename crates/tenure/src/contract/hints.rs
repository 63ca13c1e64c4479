//! The hints with which an engine prompts the core: wakeups for waiters, and loss hints for holders.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::Grant;
use super::events::StoreEvent;
use crate::base::key::Owner;
use crate::base::unpoisoned::Mutex;

/// Why a waiter was woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Woken {
    /// The key was handed off to the waiter.
    Granted(Grant),
    /// Something may have changed, so the waiter should refresh its queue entry.
    Ask,
}

/// A wakeup: a future that resolves when a waiter should act. It is only a hint, and may never resolve.
#[doc(alias = "Wakeup", alias = "Notification")]
pub struct Wake(
    // The mutex is never locked. It makes the future `Sync`, so that a task can borrow a `View` across an await.
    Mutex<Pin<Box<dyn Future<Output = Woken> + Send>>>,
);

impl Wake {
    /// Creates a wakeup that resolves with `future`.
    pub fn new(future: impl Future<Output = Woken> + Send + 'static) -> Wake {
        Wake(Mutex::new(Box::pin(future)))
    }

    /// Creates a wakeup that never resolves, for an engine whose waiters poll.
    #[must_use]
    pub fn never() -> Wake {
        Wake::new(std::future::pending())
    }
}

impl Future for Wake {
    type Output = Woken;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Woken> {
        self.0.get_mut().as_mut().poll(cx)
    }
}

impl fmt::Debug for Wake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Wake")
    }
}

/// A callback for loss hints: it reports that an owner's lock or queue entry may be gone.
///
/// It is cheap to clone, can be called from any thread, and never blocks.
#[derive(Clone)]
pub struct LossHints {
    on_hint: Arc<dyn Fn(Owner) + Send + Sync>,
    /// Receives what a built-in engine notices about the store. It travels with the callback, because every
    /// wrapper of an engine forwards that.
    pub(crate) on_event: Arc<dyn Fn(StoreEvent) + Send + Sync>,
    /// Tells a built-in engine whether a loss would concern any lease.
    pub(crate) has_leases: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl LossHints {
    /// Creates a callback that passes each reported owner to `on_hint`.
    #[must_use]
    pub fn new(on_hint: impl Fn(Owner) + Send + Sync + 'static) -> LossHints {
        LossHints { on_hint: Arc::new(on_hint), on_event: Arc::new(drop), has_leases: Arc::new(|| false) }
    }

    pub(crate) fn with_events(self, on_event: impl Fn(StoreEvent) + Send + Sync + 'static) -> LossHints {
        LossHints { on_event: Arc::new(on_event), ..self }
    }

    pub(crate) fn with_leases(self, has_leases: impl Fn() -> bool + Send + Sync + 'static) -> LossHints {
        LossHints { has_leases: Arc::new(has_leases), ..self }
    }

    /// Reports that this owner's lock or queue entry may be gone.
    pub fn tell(&self, owner: Owner) {
        (self.on_hint)(owner);
    }
}

impl fmt::Debug for LossHints {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LossHints")
    }
}
