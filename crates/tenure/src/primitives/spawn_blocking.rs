//! Blocking work that keeps its lock until it has ended.
//!
//! A thread cannot be cancelled, so it gets its own share of the lease. The caller may then be cancelled, or release
//! its lease, without freeing the lock. A [`WorkGuard`] gives the same protection against closing the client.

use std::panic::resume_unwind;

use crate::base::error::{Error, ErrorKind, Result};
use crate::core::work::WorkGuard;
use crate::primitives::election::Leadership;
use crate::primitives::guarded;
use crate::primitives::lease::Lease;
use crate::primitives::lock_set::LeaseSet;
use crate::primitives::once::Run;

const OPERATION: &str = "spawn_blocking";

impl Lease {
    /// Runs `work` on Tokio's pool of blocking threads, and keeps the lock until `work` returns or panics.
    ///
    /// Use it instead of `tokio::task::spawn_blocking`, whose work continues without the lock if its caller is
    /// cancelled. Like that function, it starts the work immediately.
    ///
    /// | While the work runs | The lock | The caller | [`should_stop`](Lease::should_stop) in the work |
    /// | --- | --- | --- | --- |
    /// | Only this future is dropped | Stays held | | `false` |
    /// | The lease or the enclosing [`Lock::run`](crate::Lock::run) is dropped | Stays held | | `true` |
    /// | [`release`](Lease::release) is called, or the enclosing `Lock::run` ends | Stays held | Does not wait for the work | `true` |
    /// | [`Tenure::close`](crate::Tenure::close) is called | Stays held | Waits for up to 5 s, and then fails | `true` |
    /// | The lease is lost | **May have another holder** | An enclosing `run` fails with `Lost` immediately | `true` |
    ///
    /// Nothing can stop the thread from outside. Check `should_stop` between steps, and send the [fencing
    /// token](Lease::token) with each write. Without [renewal](crate::Lock::renewal), the lock still expires after its
    /// TTL.
    ///
    /// # Examples
    /// ```
    /// # fn render_page(page: u32, token: tenure::Token) {}
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// let lease = tenure.mutex("reports/daily").acquire().await?;
    /// let rendering = lease.spawn_blocking(|lease| {
    ///     for page in (0..100).take_while(|_| !lease.should_stop()) {
    ///         render_page(page, lease.token());
    ///     }
    /// });
    /// rendering.await?;
    /// lease.release().await?;
    /// # tenure.close().await }
    /// ```
    ///
    /// # Errors
    /// `Lost` as for [`run`](Lease::run), but the future still waits for the work. `Closed` if the runtime shuts down
    /// before the work starts.
    ///
    /// # Cancel safety
    /// Dropping the future neither stops the work nor releases the lock.
    ///
    /// # Panics
    /// Outside a Tokio runtime. If `work` panics, the future resumes that panic.
    #[doc(alias("run_blocking", "block_in_place", "thread"))]
    pub fn spawn_blocking<T, F>(&self, work: F) -> impl Future<Output = Result<T>> + Send + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&Lease) -> T + Send + 'static,
    {
        Kept::new(self.share_with_work(), std::slice::from_ref).spawn(work)
    }
}

impl LeaseSet {
    /// Runs `work` on a blocking thread, and keeps all locks until it returns.
    ///
    /// # Errors, cancel safety and panics
    /// As for [`Lease::spawn_blocking`].
    pub fn spawn_blocking<T, F>(&self, work: F) -> impl Future<Output = Result<T>> + Send + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&LeaseSet) -> T + Send + 'static,
    {
        Kept::new(self.share_with_work(), LeaseSet::leases).spawn(work)
    }
}

impl Leadership {
    /// Runs `work` on a blocking thread. Even after [`resign`](Leadership::resign), no other candidate is elected until
    /// it returns.
    ///
    /// # Errors, cancel safety and panics
    /// As for [`Lease::spawn_blocking`].
    pub fn spawn_blocking<T, F>(&self, work: F) -> impl Future<Output = Result<T>> + Send + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&Lease) -> T + Send + 'static,
    {
        self.lease().spawn_blocking(work)
    }
}

impl Run {
    /// Runs `work` on a blocking thread, and keeps the job's lock until it returns. This records no outcome.
    ///
    /// # Errors, cancel safety and panics
    /// As for [`Lease::spawn_blocking`].
    pub fn spawn_blocking<T, F>(&self, work: F) -> impl Future<Output = Result<T>> + Send + use<T, F>
    where
        T: Send + 'static,
        F: FnOnce(&Lease) -> T + Send + 'static,
    {
        self.lease().spawn_blocking(work)
    }
}

/// A lease or a set of leases that belongs to a blocking thread.
struct Kept<H> {
    // The guards must be dropped first. A lease may be the client's last handle, whose drop waits for them.
    _guards: Vec<WorkGuard>,
    held: H,
    leases_of: fn(&H) -> &[Lease],
}

impl<H: Send + 'static> Kept<H> {
    fn new(held: H, leases_of: fn(&H) -> &[Lease]) -> Kept<H> {
        Kept { _guards: leases_of(&held).iter().map(Lease::guard_work).collect(), held, leases_of }
    }

    fn spawn<T, F>(self, work: F) -> impl Future<Output = Result<T>> + Send + use<H, T, F>
    where
        T: Send + 'static,
        F: FnOnce(&H) -> T + Send + 'static,
    {
        let span = tracing::Span::current();
        let thread = tokio::task::spawn_blocking(move || span.in_scope(|| self.run(work)));
        async move {
            thread.await.unwrap_or_else(|error| match error.try_into_panic() {
                Ok(panic) => resume_unwind(panic),
                Err(_) => {
                    let what = "the runtime was shut down before the work started";
                    Err(Error::new(ErrorKind::Closed, what).operation(OPERATION))
                }
            })
        }
    }

    /// Runs the work. The leases are given up before the result is delivered, so that the caller's next release frees
    /// the lock.
    fn run<T>(self, work: impl FnOnce(&H) -> T) -> Result<T> {
        let (result, _event) =
            guarded::run_blocking((self.leases_of)(&self.held), OPERATION, || work(&self.held));
        drop(self);
        result
    }
}
