//! The wakeup with which an engine prompts a waiter.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::Grant;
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
