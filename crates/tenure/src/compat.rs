//! The names that released versions have published, and that the API has since replaced.
//!
//! They keep working, and cause no warning in a user's build. Inside the workspace, `clippy.toml` bans the functions,
//! and tidy bans the constants and the aliases, which clippy cannot see.

use std::time::Duration;

use crate::contract::{AcquireRequest, LockEntry};
use crate::primitives::once::run::final_state;
use crate::testing::Store;
use crate::{
    DEFAULT_TTL, Error, Guarantees, Key, LastRun, Lease, Listing, Lock, MAX_LEADER_VALUE_BYTES, Policy,
    Released, Result, Retry, Run, RwLock, Tenure, View,
};

// These aliases stay visible, because semver checks take a trait for sealed if it uses a type with a hidden path.
pub use crate::Guarantees as Promises;
pub use crate::engine::{AcquireRequest as Claim, LockEntry as Stake, LossHints as Doubt};

pub use crate::Leadership as Office;
// The documentation shows these items only in `engine`.
pub use crate::engine::{
    Background, Clock, Ends, Moment, Owner, Wakes, drift, pushed_term, refresh_interval,
};

/// The earlier name of [`DEFAULT_TTL`].
#[doc(hidden)]
pub const DEFAULT_TERM: Duration = DEFAULT_TTL;

/// The earlier name of [`MAX_LEADER_VALUE_BYTES`].
#[doc(hidden)]
pub const MAX_OFFICE_VALUE_BYTES: usize = MAX_LEADER_VALUE_BYTES;

/// Short for a builder with a URL and [`retry`](crate::Builder::retry).
///
/// # Errors
/// As for [`Builder::connect`](crate::Builder::connect).
#[doc(hidden)]
pub async fn connect_retrying(url: impl AsRef<str>, retry: &Retry) -> Result<Tenure> {
    Tenure::builder().url(url).retry(*retry).connect().await
}

/// Short for a builder with a URL and [`lazy`](crate::Builder::lazy).
///
/// # Errors
/// As for [`Builder::connect`](crate::Builder::connect).
#[doc(hidden)]
pub async fn connect_lazy(url: impl AsRef<str>) -> Result<Tenure> {
    Tenure::builder().url(url).lazy().connect().await
}

/// Short for a builder with a URL and [`current_runtime`](crate::Builder::current_runtime).
///
/// # Errors
/// As for [`Builder::connect`](crate::Builder::connect), and `Internal` outside a Tokio runtime.
#[doc(hidden)]
pub async fn connect_beside(url: impl AsRef<str>) -> Result<Tenure> {
    Tenure::builder().url(url).current_runtime().connect().await
}

/// Short for a builder with [`url_from_env`](crate::Builder::url_from_env).
///
/// # Errors
/// As for [`Builder::connect`](crate::Builder::connect).
#[doc(hidden)]
pub async fn connect_from_env() -> Result<Tenure> {
    Tenure::builder().url_from_env().connect().await
}

impl Tenure {
    /// The earlier name of [`inspect`](Tenure::inspect).
    #[doc(hidden)]
    pub async fn look(&self, key: impl AsRef<str>) -> Result<View> {
        self.inspect_as("look", key).await
    }

    /// The earlier name of [`list_held`](Tenure::list_held).
    #[doc(hidden)]
    pub async fn held(&self, starts_with: &str, limit: usize) -> Result<Listing> {
        self.list_held_as("held", starts_with, limit).await
    }

    /// The earlier name of [`default_ttl`](Tenure::default_ttl).
    #[doc(hidden)]
    #[must_use]
    pub fn default_term(&self) -> Duration {
        self.default_ttl()
    }

    /// The earlier name of [`guarantees`](Tenure::guarantees).
    #[doc(hidden)]
    #[must_use]
    pub fn promises(&self) -> &Guarantees {
        self.guarantees()
    }
}

impl AcquireRequest {
    /// The earlier name of [`lock_entry`](AcquireRequest::lock_entry).
    #[doc(hidden)]
    #[must_use]
    pub fn stake(&self) -> LockEntry {
        self.lock_entry()
    }
}

impl Error {
    /// Returns the name of the function that failed, such as `acquire`, if it is known.
    #[doc(hidden)]
    #[must_use]
    pub fn get_operation(&self) -> Option<&'static str> {
        self.context().operation
    }

    /// Returns the key, if the failure concerns one.
    #[doc(hidden)]
    #[must_use]
    pub fn get_key(&self) -> Option<&Key> {
        self.context().key.as_ref()
    }

    /// Returns the name of the engine, such as `redis`, if it is known.
    #[doc(hidden)]
    #[must_use]
    pub fn get_engine(&self) -> Option<&'static str> {
        self.context().engine
    }

    /// The earlier name of [`is_at_connection_limit`](Error::is_at_connection_limit).
    #[doc(hidden)]
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        self.is_at_connection_limit()
    }
}

impl Policy {
    /// The earlier name of [`max_waiters`](Policy::max_waiters).
    #[doc(hidden)]
    pub const fn most_waiting(self, attempts: u32) -> Policy {
        self.max_waiters(attempts)
    }

    /// The earlier name of [`max_per_second`](Policy::max_per_second).
    #[doc(hidden)]
    #[cfg(feature = "rate-limit")]
    pub const fn most_per_second(self, attempts: u32) -> Policy {
        self.max_per_second(attempts)
    }
}

impl Lease {
    /// Returns the store's part of the fencing token. Leases that were handed off within one client share it, so fence
    /// with [`token`](Lease::token) instead.
    #[doc(hidden)]
    #[must_use]
    pub fn raw_token(&self) -> u64 {
        self.token().raw()
    }
}

impl Run {
    /// The earlier name of [`run`](Run::run).
    ///
    /// # Errors
    /// As for [`run`](Run::run).
    #[doc(hidden)]
    pub fn work<T>(&self, job: impl Future<Output = T>) -> impl Future<Output = Result<T>> {
        self.run(job)
    }

    /// The earlier form of [`record_success`](Run::record_success) and [`record_failure`](Run::record_failure).
    ///
    /// # Errors
    /// As for [`succeed`](Run::succeed).
    #[doc(hidden)]
    pub async fn tell(&self, succeeded: bool) -> Result<()> {
        self.record(final_state(succeeded), "tell").await
    }

    /// The earlier form of [`succeed`](Run::succeed) and [`fail`](Run::fail).
    ///
    /// # Errors
    /// As for [`succeed`](Run::succeed).
    #[doc(hidden)]
    pub async fn end(self, succeeded: bool) -> Result<Released> {
        self.finish(final_state(succeeded), "end").await
    }
}

impl LastRun {
    /// The earlier form of [`View::last_run`].
    #[doc(hidden)]
    #[must_use]
    pub fn of(view: &View) -> Option<LastRun> {
        view.last_run()
    }
}

impl RwLock {
    /// The earlier name of [`read_lock`](RwLock::read_lock).
    #[doc(hidden)]
    #[must_use]
    pub fn read(&self) -> Lock {
        self.read_lock()
    }

    /// The earlier name of [`write_lock`](RwLock::write_lock).
    #[doc(hidden)]
    #[must_use]
    pub fn write(&self) -> Lock {
        self.write_lock()
    }
}

impl Store {
    /// The earlier name of [`set_available`](Store::set_available).
    #[doc(hidden)]
    pub fn answers(&self, answers: bool) {
        self.set_available(answers);
    }
}

#[cfg(feature = "redis-plain")]
impl crate::engine::redis::redlock::Redlock {
    /// The earlier name of [`declare_new`](Self::declare_new).
    #[doc(hidden)]
    pub async fn are_new(&self) -> Result<()> {
        self.declare_new().await
    }
}
