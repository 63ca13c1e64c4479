//! Running a closure under a lock: `run`, `try_run` and `run_within` for each primitive.
//!
//! Each method starts from the primitive's acquire future, which owns its lock, so the result does not borrow the
//! primitive either. The closure is boxed, because each async layer would otherwise store its captures again.

use std::time::Duration;

use futures_util::TryFutureExt as _;

use crate::base::error::Result;
use crate::base::key::Key;
use crate::contract::Released;
use crate::primitives::election::{Election, Leadership};
use crate::primitives::guarded;
use crate::primitives::lease::Lease;
use crate::primitives::lock::Lock;
use crate::primitives::lock_set::{LeaseSet, LockSet};
use crate::primitives::semaphore::Semaphore;

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::lock";

impl Lock {
    /// Acquires the lock, runs `work`, and releases the lock. The work is cancelled if the lease is lost.
    ///
    /// This waits for the lock without a timeout. Use [`run_within`](Lock::run_within) to limit the wait, because a
    /// `timeout` around this call would also cancel the work.
    ///
    /// Work that can fail gives two results: the outer one is Tenure's, and the inner one is the work's. A release that
    /// fails, or that reveals a loss of which the client did not know, is only logged. The work has completed by then,
    /// and only a resource that checks the [fencing token](Lease::token) can reject its effects.
    ///
    /// # Examples
    /// ```
    /// # async fn charge_card(token: tenure::Token) -> std::io::Result<u64> { Ok(7) }
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// let tenure = tenure::connect("memory:").await?;
    /// let lock = tenure.mutex("orders/42");
    /// let receipt = lock.run(async |lease| charge_card(lease.token()).await).await??;
    ///
    /// // A closure that uses `?` must name its error type.
    /// lock.run(async |lease| {
    ///     let receipt = charge_card(lease.token()).await?;
    ///     println!("receipt {receipt}");
    ///     Ok::<_, std::io::Error>(())
    /// })
    /// .await??;
    /// # Ok(tenure.close().await?) }
    /// ```
    ///
    /// Write the closure as `async |lease| …`. A plain closure that returns an async block fails with "implementation
    /// of `AsyncFnOnce` is not general enough", even if it does not use the lease:
    ///
    /// ```compile_fail
    /// # async fn example(lock: tenure::Lock) -> tenure::Result<()> {
    /// lock.run(|_| async {}).await
    /// # }
    /// ```
    ///
    /// # Fairness
    /// As for [`acquire`](Lock::acquire).
    ///
    /// # Cancel safety
    /// Dropping the future drops the work's future and releases the lock. **Tasks and threads that the work has started
    /// keep running**, and so does a request that it has sent. Start blocking work with [`Lease::spawn_blocking`],
    /// which keeps the lock until that work has ended:
    ///
    /// ```
    /// # fn render() {}
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// tenure.mutex("report").run(async |lease| lease.spawn_blocking(|_| render()).await).await??;
    /// # tenure.close().await }
    /// ```
    ///
    /// For a task or a thread of your own, move a lease from [`Lease::reenter`] into it.
    ///
    /// # Errors
    /// As for [`acquire`](Lock::acquire), in which case the work has not started. `Lost` as for [`Lease::run`].
    #[doc(alias("with_lock", "critical_section"))]
    pub fn run<T, F>(&self, work: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: AsyncFnOnce(&Lease) -> T,
    {
        let acquiring = self.acquire();
        let work = Box::new(work);
        called("run", async move { acquiring.await?.run_and_release(work).await })
    }

    /// Like [`run`](Lock::run) if the lock is free. Returns `None` without running `work` if it is held.
    ///
    /// **Use the returned value.** The compiler does not look inside an `Option`, so the statement
    /// `lock.try_run(…).await?;` discards the work's error without a warning. It also hides a missing `.await` in the
    /// closure, in which case the work never runs. `transpose` brings the error out.
    ///
    /// # Examples
    /// ```
    /// # async fn refresh_cache() -> std::io::Result<()> { Ok(()) }
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// let lock = tenure.mutex("cache/refresh");
    /// match lock.try_run(async |_| refresh_cache().await).await?.transpose()? {
    ///     Some(()) => println!("refreshed"),
    ///     None => println!("another process is refreshing it"),
    /// }
    /// # Ok(tenure.close().await?) }
    /// ```
    ///
    /// # Errors and cancel safety
    /// As for [`run`](Lock::run).
    #[doc(alias = "try_with_lock")]
    pub fn try_run<T, F>(&self, work: F) -> impl Future<Output = Result<Option<T>>> + use<T, F>
    where
        F: AsyncFnOnce(&Lease) -> T,
    {
        let acquiring = self.try_acquire();
        let work = Box::new(work);
        called("try_run", async move {
            let Some(lease) = acquiring.await? else { return Ok(None) };
            lease.run_and_release(work).await.map(Some)
        })
    }

    /// Like [`run`](Lock::run), but waits at most `wait` for the lock. The work itself has no timeout.
    ///
    /// # Examples
    /// ```
    /// # async fn pay(token: tenure::Token) {}
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// use std::time::Duration;
    ///
    /// let lock = tenure.mutex("orders/42");
    /// match lock.run_within(Duration::from_secs(2), async |lease| pay(lease.token()).await).await {
    ///     Ok(()) => println!("paid"),
    ///     Err(error) if error.is_timed_out() => println!("the order is busy, and nothing was paid"),
    ///     Err(error) => return Err(error),
    /// }
    /// # tenure.close().await }
    /// ```
    ///
    /// # Cancel safety
    /// As for [`run`](Lock::run).
    ///
    /// # Errors
    /// As for [`acquire_within`](Lock::acquire_within), in which case the work has not started. `Lost` as for
    /// [`Lease::run`].
    pub fn run_within<T, F>(&self, wait: Duration, work: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: AsyncFnOnce(&Lease) -> T,
    {
        let acquiring = self.acquire_within(wait);
        let work = Box::new(work);
        called("run_within", async move { acquiring.await?.run_and_release(work).await })
    }
}

impl Semaphore {
    /// Acquires one permit, runs `work`, and releases the permit. The work is cancelled if the lease is lost.
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::run`].
    pub fn run<T, F>(&self, work: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: AsyncFnOnce(&Lease) -> T,
    {
        let acquiring = self.acquire();
        let work = Box::new(work);
        called("run", async move { acquiring.await?.run_and_release(work).await })
    }

    /// Like [`run`](Semaphore::run) if a permit is free. Returns `None` without running `work` otherwise.
    ///
    /// **Use the returned value**, or the work's error is lost. See [`Lock::try_run`].
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::try_run`].
    pub fn try_run<T, F>(&self, work: F) -> impl Future<Output = Result<Option<T>>> + use<T, F>
    where
        F: AsyncFnOnce(&Lease) -> T,
    {
        let acquiring = self.try_acquire();
        let work = Box::new(work);
        called("try_run", async move {
            let Some(lease) = acquiring.await? else { return Ok(None) };
            lease.run_and_release(work).await.map(Some)
        })
    }

    /// Like [`run`](Semaphore::run), but waits at most `wait` for a permit. The work itself has no timeout.
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::run_within`].
    pub fn run_within<T, F>(&self, wait: Duration, work: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: AsyncFnOnce(&Lease) -> T,
    {
        let acquiring = self.acquire_within(wait);
        let work = Box::new(work);
        called("run_within", async move { acquiring.await?.run_and_release(work).await })
    }
}

impl LockSet {
    /// Acquires all locks, runs `work`, and releases them. The work is cancelled if any lease is lost.
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::run`].
    pub fn run<T, F>(&self, work: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: AsyncFnOnce(&LeaseSet) -> T,
    {
        let acquiring = self.acquire();
        let work = Box::new(work);
        called("run", async move { acquiring.await?.run_and_release(work).await })
    }

    /// Like [`run`](LockSet::run) if all locks are free. Returns `None` without running `work` otherwise.
    ///
    /// **Use the returned value**, or the work's error is lost. See [`Lock::try_run`].
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::try_run`].
    pub fn try_run<T, F>(&self, work: F) -> impl Future<Output = Result<Option<T>>> + use<T, F>
    where
        F: AsyncFnOnce(&LeaseSet) -> T,
    {
        let acquiring = self.try_acquire();
        let work = Box::new(work);
        called("try_run", async move {
            let Some(leases) = acquiring.await? else { return Ok(None) };
            leases.run_and_release(work).await.map(Some)
        })
    }

    /// Like [`run`](LockSet::run), but waits at most `wait` in total for the locks. The work itself has no timeout.
    ///
    /// # Errors and cancel safety
    /// As for [`Lock::run_within`].
    pub fn run_within<T, F>(&self, wait: Duration, work: F) -> impl Future<Output = Result<T>> + use<T, F>
    where
        F: AsyncFnOnce(&LeaseSet) -> T,
    {
        let acquiring = self.acquire_within(wait);
        let work = Box::new(work);
        called("run_within", async move { acquiring.await?.run_and_release(work).await })
    }
}

impl Election {
    /// Campaigns with `value`, runs `work` as the leader, and resigns. The work is cancelled if leadership is lost.
    ///
    /// # Errors and cancel safety
    /// As for [`campaign`](Election::campaign) and [`Lock::run`].
    pub fn run<T, V, F>(&self, value: V, work: F) -> impl Future<Output = Result<T>> + use<T, V, F>
    where
        V: AsRef<[u8]>,
        F: AsyncFnOnce(&Leadership) -> T,
    {
        let acquiring = self.campaign(value);
        let work = Box::new(work);
        called("run", async move { acquiring.await?.run_and_release(work).await })
    }

    /// Like [`run`](Election::run) if there is no leader. Returns `None` without running `work` otherwise.
    ///
    /// **Use the returned value**, or the work's error is lost. See [`Lock::try_run`].
    ///
    /// # Errors and cancel safety
    /// As for [`try_campaign`](Election::try_campaign) and [`Lock::run`].
    pub fn try_run<T, V, F>(
        &self,
        value: V,
        work: F,
    ) -> impl Future<Output = Result<Option<T>>> + use<T, V, F>
    where
        V: AsRef<[u8]>,
        F: AsyncFnOnce(&Leadership) -> T,
    {
        let acquiring = self.try_campaign(value);
        let work = Box::new(work);
        called("try_run", async move {
            let Some(leadership) = acquiring.await? else { return Ok(None) };
            leadership.run_and_release(work).await.map(Some)
        })
    }

    /// Like [`run`](Election::run), but waits at most `wait` to be elected. The work itself has no timeout.
    ///
    /// # Errors and cancel safety
    /// As for [`campaign_within`](Election::campaign_within) and [`Lock::run`].
    pub fn run_within<T, V, F>(
        &self,
        value: V,
        wait: Duration,
        work: F,
    ) -> impl Future<Output = Result<T>> + use<T, V, F>
    where
        V: AsRef<[u8]>,
        F: AsyncFnOnce(&Leadership) -> T,
    {
        let acquiring = self.campaign_within(value, wait);
        let work = Box::new(work);
        called("run_within", async move { acquiring.await?.run_and_release(work).await })
    }
}

/// Makes the errors of `call` name the method that the user called.
fn called<T, F>(operation: &'static str, call: F) -> impl Future<Output = Result<T>>
where
    F: Future<Output = Result<T>>,
{
    call.map_err(move |error| error.called(operation))
}

// A closure may do work before it returns its future, so these methods call it inside the future that `run` guards.
impl Lease {
    async fn run_and_release<T>(self, work: Box<impl AsyncFnOnce(&Lease) -> T>) -> Result<T> {
        let done = self.run(async { (*work)(&self).await }).await?;
        let key = self.key().clone();
        log_release(&key, self.release().await);
        Ok(done)
    }
}

impl LeaseSet {
    async fn run_and_release<T>(self, work: Box<impl AsyncFnOnce(&LeaseSet) -> T>) -> Result<T> {
        let outcome = guarded::run(self.leases(), Box::pin(async { (*work)(&self).await })).await;
        let done = match outcome {
            (Ok(done), _) => done,
            // The other leases are still held.
            (Err(error), _event) => {
                drop(self);
                return Err(error);
            }
        };
        let key = self.leases()[0].key().clone();
        log_release(&key, self.release().await);
        Ok(done)
    }
}

impl Leadership {
    async fn run_and_release<T>(self, work: Box<impl AsyncFnOnce(&Leadership) -> T>) -> Result<T> {
        let done = self.run(async { (*work)(&self).await }).await?;
        let key = self.lease().key().clone();
        log_release(&key, self.resign().await);
        Ok(done)
    }
}

/// Logs a release that went wrong after the work had completed.
fn log_release(key: &Key, released: Result<Released>) {
    match released {
        Ok(Released::Released) => {}
        Ok(Released::WasLost) => {
            tracing::warn!(target: LOG_TARGET, %key, "the work completed, but the lease was lost before the release");
        }
        Err(error) => {
            tracing::warn!(target: LOG_TARGET, %key, %error, "the work completed, but the release failed and is retried in the background");
        }
    }
}
