//! A read-write lock: many readers, or one writer.

use std::time::Duration;

use crate::client::Tenure;
use crate::contract::Mode;
use crate::policy::Policy;
use crate::primitives::lock::Lock;

/// A distributed read-write lock, which admits many readers or one writer.
///
/// Use it for data that is read often and changed rarely, such as a configuration, a routing table or an index.
///
/// Unlike `std::sync::RwLock`, it contains no data. It provides two [`Lock`]s, which you acquire like any other.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
/// let config = tenure.rw_lock("config");
///
/// let one = config.read_lock().acquire().await?;
/// let another = config.read_lock().acquire().await?;
/// assert!(config.write_lock().try_acquire().await?.is_none());
/// one.release().await?;
/// another.release().await?;
///
/// let writer = config.write_lock().acquire().await?;
/// let reader = writer.downgrade().await?; // No other writer gets in between.
/// reader.release().await?;
/// # tenure.close().await }
/// ```
///
/// # Fairness
/// FIFO, if the engine guarantees [`fifo`](crate::Guarantees::fifo). Readers that arrive after a waiting writer queue
/// behind it, so a stream of readers cannot starve a writer. As with a [`Semaphore`](crate::Semaphore), each waiting
/// reader counts toward the queue limit.
///
/// # Fencing tokens
/// Readers and writers draw their tokens from one sequence. A [fence](crate::fence) admits concurrent readers, and
/// rejects any holder that is older than the last writer.
#[doc(alias("ReadWriteLock", "SharedLock"))]
#[derive(Clone, Debug)]
pub struct RwLock {
    write_lock: Lock,
}

impl Tenure {
    /// Creates a read-write lock. Its write lock is the same lock as the [`mutex`](Tenure::mutex) of `key`.
    #[must_use = "a lock holds nothing until it is acquired"]
    pub fn rw_lock(&self, key: impl AsRef<str>) -> RwLock {
        RwLock { write_lock: self.mutex(key) }
    }
}

impl RwLock {
    /// Sets the TTL of the read lock and the write lock. See [`Lock::ttl`].
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> RwLock {
        RwLock { write_lock: self.write_lock.ttl(ttl) }
    }

    /// Sets the policy of the read lock and the write lock. See [`Lock::policy`].
    #[must_use]
    pub fn policy(self, policy: Policy) -> RwLock {
        RwLock { write_lock: self.write_lock.policy(policy) }
    }

    /// Sets the class of the read lock and the write lock. See [`Lock::class`].
    #[must_use]
    pub fn class(self, class: &'static str) -> RwLock {
        RwLock { write_lock: self.write_lock.class(class) }
    }

    /// Returns the read lock, which is shared with other readers. Each reader has its own TTL. Acquiring it fails with
    /// `Unsupported` unless the engine supports [`shared`](crate::Guarantees::shared) locks.
    #[doc(alias("read", "shared"))]
    #[must_use]
    pub fn read_lock(&self) -> Lock {
        self.write_lock.with_mode(Mode::Shared)
    }

    /// Returns the write lock, which is exclusive.
    #[doc(alias("write", "exclusive"))]
    #[must_use]
    pub fn write_lock(&self) -> Lock {
        self.write_lock.clone()
    }
}
