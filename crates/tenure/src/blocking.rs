//! For programs without tokio: calls that block their thread.
//!
//! ```
//! use std::time::Duration;
//!
//! let tenure = tenure::blocking::connect("memory:")?;
//! let lease = tenure.mutex("orders/42").blocking_acquire_within(Duration::from_secs(10))?;
//! for step in ["read", "write"] {
//!     // A thread cannot be stopped from outside, so check the lease between steps.
//!     if !lease.is_held() {
//!         break;
//!     }
//!     println!("{step} with token {}", lease.token());
//! }
//! drop(lease); // releases the lock
//! # Ok::<(), tenure::Error>(())
//! ```
//!
//! The types are those of the async interface, and the client renews on a thread of its own. [`wait`] blocks on any
//! other call: `wait(lease.release())`, `wait(election.campaign("me"))`, `wait(job.begin())`, `wait(lease.lost())`.
//!
//! All of these panic in async code, as tokio's own blocking calls do. Within `spawn_blocking` they work.

use std::time::Duration;

use crate::{Lease, Lock, Result, Tenure};

/// Blocks until a future of this crate completes.
///
/// # Panics
/// In async code.
pub fn wait<T>(call: impl Future<Output = T>) -> T {
    // Connections live on the client's threads: a caller needs a timer and nothing else.
    let timer = tokio::runtime::Builder::new_current_thread().enable_time().build();
    timer.unwrap_or_else(|error| unreachable!("a runtime without I/O opens nothing: {error}")).block_on(call)
}

/// [`connect`](crate::connect), blocking.
///
/// # Errors
/// As for the async function.
pub fn connect(url: impl AsRef<str>) -> Result<Tenure> {
    wait(crate::connect(url))
}

impl Lock {
    /// [`acquire`](Lock::acquire), [blocking](crate::blocking).
    ///
    /// # Errors
    /// As for the async method.
    pub fn blocking_acquire(&self) -> Result<Lease> {
        wait(self.acquire())
    }

    /// [`try_acquire`](Lock::try_acquire), [blocking](crate::blocking).
    ///
    /// # Errors
    /// As for the async method.
    pub fn blocking_try_acquire(&self) -> Result<Option<Lease>> {
        wait(self.try_acquire())
    }

    /// [`acquire_within`](Lock::acquire_within), [blocking](crate::blocking).
    ///
    /// # Errors
    /// As for the async method.
    pub fn blocking_acquire_within(&self, limit: Duration) -> Result<Lease> {
        wait(self.acquire_within(limit))
    }
}
