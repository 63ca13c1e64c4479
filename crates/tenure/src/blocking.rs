//! A blocking interface, for programs that do not use Tokio.
//!
//! The types are those of the async interface, and the client renews leases on its own thread. Use [`wait`] for any
//! call that has no blocking form, such as `wait(lease.release())` or `wait(election.campaign("node-1"))`.
//!
//! # Examples
//! ```
//! use std::time::Duration;
//!
//! let tenure = tenure::blocking::connect("memory:")?;
//! let lease = tenure.mutex("orders/42").blocking_acquire_within(Duration::from_secs(10))?;
//! for step in ["read", "write"] {
//!     // A thread cannot be stopped from outside, so check the lease between steps.
//!     if lease.should_stop() {
//!         break;
//!     }
//!     println!("{step} with token {}", lease.token());
//! }
//! drop(lease); // Releases the lock.
//! # Ok::<(), tenure::Error>(())
//! ```
//!
//! [`Tenure::close`] releases the locks that other threads still hold, so join those threads first.
//!
//! # Panics
//! These functions panic in async code, as Tokio's own blocking calls do. They work inside `spawn_blocking`.

use std::time::Duration;

use crate::{Lease, Lock, Result, Tenure};

tokio::task_local! {
    /// Set while [`wait`] polls a future.
    static IS_WAITING: ();
}

/// Returns whether the current runtime belongs to [`wait`], and so ends with the call.
pub(crate) fn is_inside_wait() -> bool {
    IS_WAITING.try_with(|()| ()).is_ok()
}

/// Blocks until a future of this crate completes.
///
/// # Panics
/// In async code.
#[doc(alias = "block_on")]
pub fn wait<T>(call: impl Future<Output = T>) -> T {
    // Connections run on the client's threads, so the caller's runtime needs only a timer.
    let timer = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let timer = timer.unwrap_or_else(|error| unreachable!("a runtime without I/O opens nothing: {error}"));
    timer.block_on(IS_WAITING.scope((), call))
}

/// The blocking form of [`connect`](crate::connect()).
///
/// # Errors
/// As for the async function.
pub fn connect(url: impl AsRef<str>) -> Result<Tenure> {
    wait(crate::connect(url))
}

impl Lock {
    /// The [blocking](crate::blocking) form of [`acquire`](Lock::acquire).
    ///
    /// # Errors
    /// As for the async method.
    pub fn blocking_acquire(&self) -> Result<Lease> {
        wait(self.acquire()).map_err(|error| error.called("blocking_acquire"))
    }

    /// The [blocking](crate::blocking) form of [`try_acquire`](Lock::try_acquire).
    ///
    /// # Errors
    /// As for the async method.
    pub fn blocking_try_acquire(&self) -> Result<Option<Lease>> {
        wait(self.try_acquire()).map_err(|error| error.called("blocking_try_acquire"))
    }

    /// The [blocking](crate::blocking) form of [`acquire_within`](Lock::acquire_within).
    ///
    /// # Errors
    /// As for the async method.
    pub fn blocking_acquire_within(&self, limit: Duration) -> Result<Lease> {
        wait(self.acquire_within(limit)).map_err(|error| error.called("blocking_acquire_within"))
    }
}
