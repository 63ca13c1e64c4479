//! The client, [`Tenure`]: creating it, inspecting its store, and closing it.
//!
//! | Module | Subject |
//! | --- | --- |
//! | [`builder`] | Combining the choices for a client |
//! | [`connect`] | Connecting by URL |
//! | [`lazy`] | Starting while the store is unavailable |
//! | [`init`] | Creating the SQL schema |
//! | [`inspect`] | Inspecting, listing and force-releasing locks |

pub(crate) mod builder;
pub(crate) mod connect;
pub(crate) mod init;
pub(crate) mod inspect;
mod lazy;
pub(crate) mod reservations;
mod retry_once;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use self::reservations::Reservations;
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::Guarantees;
use crate::base::key::Key;
use crate::base::shutdown::runtime_shut_down;
use crate::base::time::DEFAULT_TTL;
use crate::contract::{Engine, Mode};
use crate::core::Core;
use crate::primitives::lock::Lock;
use crate::primitives::once::kept_result::KeptResults;
use crate::primitives::once::withdrawal::WithdrawnRuns;

/// How long dropping the last handle waits for releases in flight.
const DROP_TIMEOUT: Duration = Duration::from_millis(500);
/// How long `close` waits for pending work. It starts again whenever a backlog of releases advances.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A client of one store. Create one per process with [`connect`](crate::connect()) or
/// [`Tenure::builder`].
///
/// The client is cheap to clone, and all clones share its connections and threads.
///
/// Dropping the last handle waits up to 500 ms for releases in flight. Locks and leases count as handles.
/// [`close`](Tenure::close) waits longer and reports a failure.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
///
/// let client = tenure.clone();
/// let task = tokio::spawn(async move { client.mutex("orders/42").acquire().await?.release().await });
/// task.await.expect("the task does not panic")?;
///
/// tenure.close().await
/// # }
/// ```
#[doc(alias("Client", "LockManager"))]
#[derive(Clone)]
pub struct Tenure(Arc<Handle>);

/// Stops the client when the last user-facing handle is dropped. Background operations refer to the `Core` alone, so
/// they do not keep the client running.
struct Handle {
    core: Arc<Core>,
    withdrawn_runs: WithdrawnRuns,
    kept_results: KeptResults,
    /// The keys for which a job or a leader has a loop.
    started_keys: Reservations,
    /// The slots that a search is trying.
    tried_slots: Reservations,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.core.renewer.close();
        if !self.core.background.drain_blocking(DROP_TIMEOUT) {
            tracing::warn!("a release was still in progress when the client was dropped");
        }
        self.core.background.stop();
    }
}

impl Tenure {
    /// Creates a client for an engine that is already open. The client starts two threads.
    ///
    /// # Errors
    /// `Internal` if the threads cannot be started.
    pub fn with_engine(engine: Arc<dyn Engine>) -> Result<Tenure> {
        Ok(Tenure::with_background(engine, Background::threads()?))
    }

    /// Creates a client that runs its work on `background`. Pass the `Background` that the engine was opened with. It
    /// is shut down with the client.
    #[must_use]
    pub fn with_background(engine: Arc<dyn Engine>, background: Background) -> Tenure {
        Tenure::assemble(engine, background, None)
    }

    /// Creates the client. Without a `configured_ttl`, the default TTL is `DEFAULT_TTL`, clamped to the engine's
    /// bounds.
    fn assemble(engine: Arc<dyn Engine>, background: Background, configured_ttl: Option<Duration>) -> Tenure {
        let Guarantees { shortest_term: min_ttl, longest_term: max_ttl, .. } = engine.guarantees();
        let default_ttl = configured_ttl.unwrap_or(DEFAULT_TTL.min(max_ttl).max(min_ttl));
        let core = Core::new(engine, background, default_ttl);
        Tenure(Arc::new(Handle {
            core,
            withdrawn_runs: WithdrawnRuns::default(),
            kept_results: KeptResults::default(),
            started_keys: Reservations::default(),
            tried_slots: Reservations::default(),
        }))
    }

    pub(crate) fn core(&self) -> &Arc<Core> {
        &self.0.core
    }

    pub(crate) fn withdrawn_runs(&self) -> &WithdrawnRuns {
        &self.0.withdrawn_runs
    }

    pub(crate) fn kept_results(&self) -> &KeptResults {
        &self.0.kept_results
    }

    pub(crate) fn started_keys(&self) -> &Reservations {
        &self.0.started_keys
    }

    pub(crate) fn tried_slots(&self) -> &Reservations {
        &self.0.tried_slots
    }

    /// Returns whether both handles belong to the same client.
    pub(crate) fn is_same(&self, other: &Tenure) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Creates an exclusive lock. No request is sent, and the key is not validated, until the lock is acquired. See
    /// [`Lock`] for an example.
    #[must_use = "a lock holds nothing until it is acquired"]
    pub fn mutex(&self, key: impl AsRef<str>) -> Lock {
        Lock::new(self.clone(), key.as_ref(), Mode::Exclusive)
    }

    /// Returns the TTL of locks that do not set [`Lock::ttl`]. This is the builder's
    /// [`default_ttl`](crate::Builder::default_ttl), the `ttl` parameter of the URL, or else 30 s clamped to the
    /// engine's bounds.
    #[must_use]
    pub fn default_ttl(&self) -> Duration {
        self.core().default_ttl
    }

    /// Returns the engine, for sending requests to it directly.
    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        &self.core().engine.plain
    }

    /// Returns the engine's guarantees and capabilities.
    #[doc(alias = "capabilities")]
    #[must_use]
    pub fn guarantees(&self) -> &Guarantees {
        &self.core().guarantees
    }

    /// Returns the time since the Unix epoch, by the clock that timestamps the run records of `key`.
    #[doc(hidden)]
    pub async fn time_of_store(&self, key: &Key) -> Result<Duration> {
        self.core().engine.time(key).await
    }

    /// Returns whether a call that was cancelled or has failed may have left the record of a run that never started.
    #[doc(hidden)]
    #[must_use]
    pub fn has_unconfirmed_withdrawal(&self) -> bool {
        self.withdrawn_runs().has_unconfirmed()
    }

    /// Makes this client extend every handoff to its full TTL before it delivers the lease. The command does that,
    /// because the programs that it serves plan with their first deadline.
    #[doc(hidden)]
    #[must_use]
    pub fn with_full_handoffs(self) -> Tenure {
        self.core().extends_every_handoff.store(true, Ordering::Relaxed);
        self
    }

    /// Closes the client and all its clones. Waiting tasks fail with `Closed`. Holders are notified of the loss, and
    /// then their locks are released.
    ///
    /// A lock stays held until the future of its [`run`](crate::Lease::run) has been dropped, and until its work from
    /// [`spawn_blocking`](crate::Lease::spawn_blocking) has ended. This method waits for both. It does not wait for
    /// other tasks or threads, so stop those first. **Drop the future of a `run` before closing** if nothing polls it
    /// any more. Work that closes its own client cancels itself, and its `run` fails with `Lost`.
    ///
    /// Locks are released 4,096 at a time. With more of them, this method waits for as long as the releases succeed.
    ///
    /// # Errors
    /// `Unavailable` if a lock could not be released within 5 s. That lock then expires with its TTL, or is released
    /// when its work ends. `Closed` if a lock was held although the client's
    /// [runtime](crate::Builder::current_runtime) had shut down.
    ///
    /// # Cancel safety
    /// Releases that have started continue in the background.
    #[doc(alias("shutdown", "disconnect"))]
    pub async fn close(self) -> Result<()> {
        let core = self.core();
        let is_lock_left = core.close() && core.background.has_request_runtime_shut_down();
        let mut deadline = core.background.now() + CLOSE_TIMEOUT;
        let mut released = core.release_limit.released_from_backlog();
        while !core.background.is_idle() {
            let released_by_now = core.release_limit.released_from_backlog();
            if released_by_now > released {
                released = released_by_now;
                deadline = core.background.now() + CLOSE_TIMEOUT;
            }
            if core.background.now() > deadline {
                let (what, advice) = if core.running_work.is_running() {
                    (
                        "a `run` or blocking work did not end in time",
                        "drop the future of `run` before closing; the lock stays held until the work ends",
                    )
                } else {
                    ("a lock or a queue entry could not be released in time", "it expires with its TTL")
                };
                let error = Error::new(ErrorKind::Unavailable, what).advice(advice);
                return Err(error.operation("close").engine(core.guarantees.engine));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        if is_lock_left {
            let error = runtime_shut_down().prefixed("a lock may not have been released: ");
            return Err(error.operation("close").engine(core.guarantees.engine));
        }
        Ok(())
    }
}

impl fmt::Debug for Tenure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tenure").field("engine", self.engine()).finish_non_exhaustive()
    }
}
