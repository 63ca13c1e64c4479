//! A counting semaphore.

use std::time::Duration;

use crate::base::error::Result;
use crate::client::Tenure;
use crate::contract::Mode;
use crate::contract::permits::{PORTABLE_PERMITS, other_total};
use crate::policy::{Policy, Retry};
use crate::primitives::lease::Lease;
use crate::primitives::lock::Lock;

/// A distributed counting semaphore. Use it to limit concurrent work, such as calls to a partner's API or heavy
/// queries.
///
/// The permits of a holder that dies become free when its TTL expires. The store keeps no counter that could leak: the
/// number of free permits is computed from the current holders.
///
/// A semaphore has the same methods for acquiring and running as a [`Lock`], and they take one permit. For more
/// permits, use [`permits`](Semaphore::permits).
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
/// let reports = tenure.semaphore("reports", 10);
///
/// let small = reports.acquire().await?; // one permit
/// let large = reports.permits(8).acquire().await?;
/// assert_eq!(reports.available().await?, 1);
/// # small.release().await?; large.release().await?; tenure.close().await }
/// ```
///
/// # Fairness
/// FIFO, if the engine guarantees [`fifo`](crate::Guarantees::fifo). Small requests do not overtake a large one, so
/// permits may stay idle until enough of them are free.
///
/// The tasks of one client that want equally many permits wait in one local queue, and hand their permits to each
/// other. A task can therefore pass an earlier task of another client.
///
/// # Fencing tokens
/// Each lease has a token, but a [fence](crate::fence) rejects them all, because no single number can show which of
/// several concurrent holders is stale. [Numbered](Lock::numbered) permits can be fenced.
#[derive(Clone, Debug)]
pub struct Semaphore {
    /// The key and the settings. Each request replaces the mode.
    template: Lock,
    total: u32,
}

impl Tenure {
    /// Creates a semaphore with `total` permits.
    ///
    /// All clients of the key must use the same total. Acquiring fails while the key has holders or waiters that use a
    /// different total, or that use the key as a lock.
    ///
    /// On PostgreSQL, at most 2,147,483,647 permits are in use at a time. A request that only this limit keeps out
    /// on its arrival fails with `Invalid`.
    #[must_use = "a semaphore holds nothing until it is acquired"]
    pub fn semaphore(&self, key: impl AsRef<str>, total: u32) -> Semaphore {
        Semaphore { template: self.mutex(key), total }
    }
}

impl Semaphore {
    /// Sets the TTL of the permits. See [`Lock::ttl`].
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Semaphore {
        Semaphore { template: self.template.ttl(ttl), ..self }
    }

    /// Sets the behavior during an outage of the store. See [`Lock::policy`].
    #[must_use]
    pub fn policy(self, policy: Policy) -> Semaphore {
        Semaphore { template: self.template.policy(policy), ..self }
    }

    /// Sets the class, which labels the metrics and selects the policy's limits. See [`Lock::class`].
    #[must_use]
    pub fn class(self, class: &'static str) -> Semaphore {
        Semaphore { template: self.template.class(class), ..self }
    }

    /// Returns a lock on `take` permits, which are acquired and released together.
    ///
    /// Acquiring it fails with `Invalid` if `take` is zero or exceeds the total, and with `Unsupported` unless the
    /// engine supports [`permits`](crate::Guarantees::permits).
    #[doc(alias = "acquire_many")]
    #[must_use]
    pub fn permits(&self, take: u32) -> Lock {
        self.template.with_mode(Mode::Permits { take, of: self.total })
    }

    /// Acquires one permit, waiting without a timeout.
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::acquire`].
    pub fn acquire(&self) -> impl Future<Output = Result<Lease>> + Send + use<> {
        self.permits(1).acquire()
    }

    /// Acquires one permit if it is free. Returns `None` otherwise. Keep the lease in a variable, as
    /// [`Lock::try_acquire`] explains.
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::try_acquire`].
    pub fn try_acquire(&self) -> impl Future<Output = Result<Option<Lease>>> + Send + use<> {
        self.permits(1).try_acquire()
    }

    /// Acquires one permit, waiting at most `wait`.
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::acquire_within`].
    pub fn acquire_within(&self, wait: Duration) -> impl Future<Output = Result<Lease>> + Send + use<> {
        self.permits(1).acquire_within(wait)
    }

    /// Polls for one permit according to `retry`, without joining the queue.
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::acquire_retrying`].
    pub fn acquire_retrying(&self, retry: &Retry) -> impl Future<Output = Result<Lease>> + Send + use<> {
        self.permits(1).acquire_retrying(retry)
    }

    /// Returns the number of permits that are not held. The result is informational: it may change immediately, and
    /// waiters may already be queued for these permits.
    ///
    /// # Errors
    /// As for [`Tenure::inspect`], and `Invalid` if the holders use another total.
    ///
    /// # Cancel safety
    /// This method only reads.
    #[doc(alias = "available_permits")]
    pub async fn available(&self) -> Result<u32> {
        let view = self.template.inspect_holders("available").await?;
        if let Some(Mode::Permits { of, .. }) = view.holders.first().map(|holder| holder.mode)
            && ![self.total, self.total.min(PORTABLE_PERMITS)].contains(&of)
        {
            return Err(self.template.with_context("available", other_total(of, self.total)));
        }
        let taken = view.holders.iter().map(|holder| match holder.mode {
            Mode::Permits { take, .. } => take,
            // The key is used as a lock.
            Mode::Exclusive | Mode::Shared => self.total,
        });
        Ok(taken.fold(self.total, u32::saturating_sub))
    }
}
