//! A lock: one key, to be held in one mode. Every primitive acquires through this module.

use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tracing::Instrument as _;

use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::base::key::Key;
use crate::base::observe::{ClassMeters, DEFAULT_CLASS};
use crate::base::time::check_ttl;
use crate::base::unpoisoned::Mutex;
use crate::client::Tenure;
use crate::contract::{MAX_LEADER_VALUE_BYTES, Mode, View, check_mode};
use crate::core::acquire::WaitMode;
use crate::core::hold::Settings;
use crate::core::local_queue::{LocalQueue, Turn};
use crate::policy::{Policy, Retry};
use crate::primitives::lease::{Lease, Role};
use crate::primitives::nesting;

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::lock";

/// The maximum size of a holder's value, in bytes.
pub const MAX_VALUE_BYTES: usize = 4096;

/// A distributed lock: a key, and the mode in which to hold it.
///
/// | Created by | Concurrent holders, within the engine's [guarantees](crate::Guarantees) |
/// | --- | --- |
/// | [`Tenure::mutex`], [`RwLock::write_lock`](crate::RwLock::write_lock) | One |
/// | [`RwLock::read_lock`](crate::RwLock::read_lock) | Any number, but none at the same time as a writer |
/// | [`Semaphore::permits`](crate::Semaphore::permits) | As many as there are permits for |
///
/// A `Lock` is only a description and is cheap to clone. Acquiring it returns a [`Lease`].
///
/// | If the lock is held | Get a lease | Run a closure under the lock |
/// | --- | --- | --- |
/// | Wait without a timeout | [`acquire`](Lock::acquire) | [`run`](Lock::run) |
/// | Wait with a timeout | [`acquire_within`](Lock::acquire_within) | [`run_within`](Lock::run_within) |
/// | Return `None` | [`try_acquire`](Lock::try_acquire) | [`try_run`](Lock::try_run) |
/// | Retry with backoff | [`acquire_retrying`](Lock::acquire_retrying) | |
///
/// The futures of these methods do not borrow the lock, so `tokio::spawn(tenure.mutex("k").acquire())` works, and so do
/// `select!` and `join_all`. They send nothing until they are polled.
///
/// Locks are not reentrant: a task that acquires a lock that it already holds waits for itself. Inside a `run`, that
/// logs a warning. Use [`Lease::reenter`] for nested code.
///
/// The tasks of one client that want a key in the same mode wait in one local queue. They hand a lock to each other
/// without a request, and readers share it.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
/// let lease = tenure.mutex("orders/42").acquire().await?;
/// assert!(lease.is_held());
/// lease.release().await?;
/// # tenure.close().await }
/// ```
#[doc(alias("Mutex", "DistributedLock"))]
#[derive(Clone)]
pub struct Lock {
    tenure: Tenure,
    key: Result<Key>,
    mode: Mode,
    /// Whether this lock belongs to an election. Each candidate then gets its own hold, and the value may be longer.
    for_election: bool,
    for_job: bool,
    ttl: Duration,
    renewal: bool,
    value: Arc<[u8]>,
    class: &'static str,
    meters: Arc<ClassMeters>,
    policy: Option<Policy>,
    prepared: OnceLock<Prepared>,
}

/// The settings, validated on the first acquire.
#[derive(Clone)]
struct Prepared {
    queues: Queues,
    settings: Arc<Settings>,
}

/// The local queues that a lock's tasks wait in.
#[derive(Clone)]
enum Queues {
    /// One queue, shared with the client's other tasks that want the same key and mode.
    Shared(Arc<LocalQueue>),
    /// One private queue per task. This refers to the latest one.
    Private(Arc<Mutex<Weak<LocalQueue>>>),
}

impl Lock {
    pub(crate) fn new(tenure: Tenure, key: &str, mode: Mode) -> Lock {
        let meters = tenure.core().meters(DEFAULT_CLASS);
        let ttl = tenure.default_ttl();
        Lock {
            tenure,
            key: Key::new(key),
            mode,
            for_election: false,
            for_job: false,
            ttl,
            renewal: true,
            value: Arc::default(),
            class: DEFAULT_CLASS,
            meters,
            policy: None,
            prepared: OnceLock::new(),
        }
    }

    pub(crate) fn for_election(self) -> Lock {
        self.with_settings(|lock| lock.for_election = true)
    }

    /// Makes this the lock of a job, so that each acquisition has its own owner and its own place in the store's queue.
    pub(crate) fn for_job(self) -> Lock {
        self.with_settings(|lock| lock.for_job = true)
    }

    pub(crate) fn with_mode(&self, mode: Mode) -> Lock {
        self.clone().with_settings(|lock| lock.mode = mode)
    }

    /// Returns an exclusive lock on another key, with the same settings but no policy.
    pub(crate) fn exclusive_for(&self, key: &str) -> Lock {
        self.clone().with_settings(|lock| {
            lock.key = Key::new(key);
            lock.mode = Mode::Exclusive;
            lock.policy = None;
        })
    }

    fn with_settings(mut self, change: impl FnOnce(&mut Lock)) -> Lock {
        change(&mut self);
        self.prepared = OnceLock::new();
        self
    }

    /// Returns the key.
    ///
    /// # Errors
    /// `Invalid` if the lock was created with an invalid key.
    pub fn key(&self) -> Result<&Key> {
        self.key.as_ref().map_err(Clone::clone)
    }

    /// Returns the mode in which the lock is acquired.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode
    }

    pub(crate) fn tenure(&self) -> &Tenure {
        &self.tenure
    }

    /// Sets the time to live (TTL), which is how long the lock stays held after its holder dies. The default is
    /// [`Tenure::default_ttl`].
    ///
    /// A short TTL frees the key sooner after a crash, but the lease is also lost sooner when the store is unavailable.
    /// Fractions of a millisecond are rounded up. If the TTL is outside the engine's [bounds](crate::Guarantees),
    /// acquiring fails before any request is sent.
    #[doc(alias("lease_time", "expiry", "term"))]
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Lock {
        self.with_settings(|lock| lock.ttl = ttl)
    }

    /// Sets whether the client renews the lease for as long as it is held. Renewal is on by default.
    ///
    /// Without renewal, the lock expires after one TTL, and each task gets its own grant from the store. Choose a TTL
    /// of two to three times the longest run of the critical section.
    #[doc(alias("watchdog", "keepalive", "heartbeat"))]
    #[must_use]
    pub fn renewal(self, renewal: bool) -> Lock {
        self.with_settings(|lock| lock.renewal = renewal)
    }

    /// Sets the class of this lock, which labels its metrics. Use one class per kind of work, never one per key.
    #[must_use]
    pub fn class(self, class: &'static str) -> Lock {
        self.with_settings(|lock| {
            lock.class = class;
            lock.meters = lock.tenure.core().meters(class);
        })
    }

    /// Sets the behavior during an outage of the store, and the limits for this lock's [class](Lock::class). By
    /// default, an attempt fails during an outage and there are no limits.
    ///
    /// Tasks hand a lock to each other locally only if they use the same class and policy.
    #[must_use]
    pub fn policy(self, policy: Policy) -> Lock {
        self.with_settings(|lock| lock.policy = Some(policy))
    }

    /// Removes the policy, if it is this one.
    pub(crate) fn without_policy(self, policy: Policy) -> Lock {
        self.with_settings(|lock| lock.policy = lock.policy.filter(|own| *own != policy))
    }

    /// Returns whether the policy allows a degraded lease.
    pub(crate) fn allows_degraded_lease(&self) -> bool {
        self.policy.is_some_and(|policy| policy.degraded_limit().is_some())
    }

    /// Returns how long the policy waits for an unavailable store, if it does.
    pub(crate) fn outage_wait(&self) -> Option<Duration> {
        self.policy?.outage_wait()
    }

    pub(crate) fn current_ttl(&self) -> Duration {
        self.ttl
    }

    pub(crate) fn has_policy(&self) -> bool {
        self.policy.is_some()
    }

    /// Acquires the lock of a job, within `wait` if that is given. The job has already warned of a deadlock. A caller
    /// that watches its place passes a new private `queue`.
    pub(crate) async fn acquire_for_job(
        &self,
        queue: Option<&Arc<LocalQueue>>,
        wait: Option<Duration>,
    ) -> Result<Lease> {
        let wait_mode = if wait == Some(Duration::ZERO) { WaitMode::TryOnce } else { WaitMode::Wait };
        let attempt = self.observed("acquire", self.join(queue, wait_mode, wait)).await?;
        attempt.map_err(|busy| busy.into_error().prefixed("the job's lock is "))
    }

    /// Sets the value that other clients see when they inspect the holder. The value is empty by default. If it is
    /// longer than [`MAX_VALUE_BYTES`], acquiring fails.
    #[must_use]
    pub fn value(self, value: impl AsRef<[u8]>) -> Lock {
        self.with_settings(|lock| lock.value = value.as_ref().into())
    }

    /// Acquires the lock, waiting without a timeout.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// let lock = tenure.mutex("orders/42");
    ///
    /// let first = lock.acquire().await?;
    /// let first_token = first.token();
    /// first.release().await?;
    ///
    /// let second = lock.acquire().await?;
    /// assert!(second.token() > first_token);
    /// # drop(second); tenure.close().await }
    /// ```
    ///
    /// # Fairness
    /// The tasks of one client that want the same mode acquire in FIFO order. The clients' entries in the store do so
    /// if the engine guarantees [`fifo`](crate::Guarantees::fifo). A grant serves at most 1,000 tasks, which start
    /// within 50 ms. The others then queue behind the other clients.
    ///
    /// # Cancel safety
    /// Dropping the future gives up its position in the queue. A grant that arrives afterwards is released immediately,
    /// so nothing remains in the store. **A future that is kept but no longer polled keeps its position.** A lock that
    /// is granted to it is renewed, and blocks all other callers, until the future is polled or dropped. Stream
    /// combinators such as `buffered` keep futures in this way, so spawn each future there.
    ///
    /// # Errors
    /// - `Invalid` for an invalid key, TTL, value or policy.
    /// - `Unsupported` if the engine does not support the lock's mode, or if the database [lacks Tenure's
    ///   tables](Error::is_schema_missing).
    /// - `NotALock` if the key holds other data.
    /// - `Unavailable` if the store does not reply within the request timeout, or for 5 s while the lock is queued. The
    ///   [policy](Lock::policy) can change this.
    /// - `Full` if a queue or a limit of the policy is full.
    /// - `Closed` after [`Tenure::close`].
    #[doc(alias = "lock")]
    pub fn acquire(&self) -> impl Future<Output = Result<Lease>> + Send + use<> {
        let lock = self.prepared_clone();
        async move {
            lock.warn_of_deadlock();
            lock.observed("acquire", lock.join_queue(WaitMode::Wait, None))
                .await?
                .map_err(BusyLock::into_error)
        }
    }

    /// Logs a warning if an unbounded wait for this lock would wait for the caller itself.
    pub(crate) fn warn_of_deadlock(&self) {
        if let Ok(key) = &self.key {
            nesting::warn_of_deadlock(&self.tenure, key, self.mode);
        }
    }

    /// Acquires the lock if it is free, with one request. Returns `None` if it is held.
    ///
    /// **Keep the lease in a variable.** The statement `lock.try_acquire().await?;` compiles without a warning, but it
    /// drops the lease, so the code after it runs without the lock. [`try_run`](Lock::try_run) avoids this mistake.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// let lock = tenure.mutex("cache/refresh");
    /// if let Some(lease) = lock.try_acquire().await? {
    ///     assert!(lock.try_acquire().await?.is_none());
    ///     lease.release().await?;
    /// }
    /// # tenure.close().await }
    /// ```
    ///
    /// # Cancel safety
    /// As for [`acquire`](Lock::acquire).
    ///
    /// # Errors
    /// As for [`acquire`](Lock::acquire).
    #[doc(alias = "try_lock")]
    pub fn try_acquire(&self) -> impl Future<Output = Result<Option<Lease>>> + Send + use<> {
        let lock = self.prepared_clone();
        async move { Ok(lock.try_once().await?.ok()) }
    }

    pub(super) async fn try_once(&self) -> Result<Attempt> {
        self.observed("try_acquire", self.join_queue(WaitMode::TryOnce, None)).await
    }

    /// Acquires the lock, waiting at most `wait`. A wait of zero makes one attempt.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// use std::time::Duration;
    ///
    /// let lock = tenure.mutex("orders/42");
    /// let lease = lock.acquire_within(Duration::from_secs(10)).await?;
    ///
    /// // The lock is held, so a second attempt times out.
    /// let error = lock.acquire_within(Duration::from_millis(10)).await.unwrap_err();
    /// assert!(error.is_timed_out());
    /// # drop(lease); tenure.close().await }
    /// ```
    ///
    /// # Fairness
    /// As for [`acquire`](Lock::acquire).
    ///
    /// # Cancel safety
    /// As for [`acquire`](Lock::acquire).
    ///
    /// # Errors
    /// `TimedOut` if the lock was not granted in time. That error names the holder, if it is known. `Unavailable` if
    /// the store did not reply in that time, which alone is no reason for a [degraded](Lease::is_degraded) lease.
    /// Otherwise as for [`acquire`](Lock::acquire).
    #[doc(alias("timeout", "lock_timeout", "try_lock_for"))]
    pub fn acquire_within(&self, wait: Duration) -> impl Future<Output = Result<Lease>> + Send + use<> {
        let lock = self.prepared_clone();
        let wait_mode = if wait.is_zero() { WaitMode::TryOnce } else { WaitMode::Wait };
        async move {
            let acquiring =
                async { lock.join_queue(wait_mode, Some(wait)).await?.map(Ok).map_err(BusyLock::into_error) };
            lock.observed("acquire_within", acquiring).await?.map_err(BusyLock::into_error)
        }
    }

    /// Polls the lock according to `retry`, without joining its queue.
    ///
    /// Use this for a lock that may be held for a long time, to avoid refreshing a queue entry throughout. Unlike the
    /// other methods, it also retries while the store is unavailable. See [`Retry`] for an example.
    ///
    /// # Fairness
    /// None. Queued waiters always go first.
    ///
    /// # Cancel safety
    /// As for [`acquire`](Lock::acquire). Between attempts, no request is sent and nothing is stored.
    ///
    /// # Errors
    /// The error of the last attempt, with the number of attempts: `TimedOut` if the lock was held, or `Unavailable` if
    /// the store did not reply. The other errors of [`acquire`](Lock::acquire) are returned immediately, and so is
    /// `Invalid` for a `retry` that is out of bounds.
    pub fn acquire_retrying(&self, retry: &Retry) -> impl Future<Output = Result<Lease>> + Send + use<> {
        let lock = self.prepared_clone();
        let retry = *retry;
        async move {
            lock.observed("acquire_retrying", lock.retrying(&retry)).await?.map_err(BusyLock::into_error)
        }
    }

    /// Returns the number of entries ahead of this lock in the store's queue, as of the store's last reply. Returns
    /// `None` if this lock is not waiting, or if the engine keeps no queue. Far back in a queue, the number may
    /// include waiters that have left.
    #[doc(alias = "queue_position")]
    #[must_use]
    pub fn ahead(&self) -> Option<usize> {
        match &self.prepared.get()?.queues {
            Queues::Shared(queue) => queue.ahead(),
            Queues::Private(latest) => latest.lock().upgrade()?.ahead(),
        }
    }

    /// Returns a clone for a future to own. Preparing first lets all such clones share one validation and one set of
    /// queues, through which [`ahead`](Lock::ahead) sees their waiting.
    fn prepared_clone(&self) -> Lock {
        // The clone fails in the same way, and its future reports the error.
        let _ = self.prepare();
        self.clone()
    }

    /// Records one attempt in the metrics, even if it is dropped, and adds context to its error. During an outage,
    /// returns a degraded lease if the policy allows one.
    async fn observed(
        &self,
        operation: &'static str,
        acquiring: impl Future<Output = Result<Attempt>>,
    ) -> Result<Attempt> {
        let core = self.tenure.core();
        let key = self.key.as_ref().map(Key::as_str).unwrap_or_default();
        let span = tracing::debug_span!(target: LOG_TARGET, "tenure", operation, key, engine = core.guarantees.engine);
        self.meters.waiters.increment(1.0);
        let _waiting = WaiterGauge(&self.meters);
        let began = core.background.now();
        let result = acquiring.instrument(span).await.or_else(|error| self.degrade(error).map(Ok));
        match &result {
            Ok(Ok(lease)) if lease.is_degraded() => self.meters.degraded.increment(1),
            Ok(Ok(_)) => {
                self.meters.granted.increment(1);
                self.meters.wait.record(core.background.now().since(began).as_secs_f64());
            }
            Ok(Err(_)) => self.meters.busy.increment(1),
            Err(error) if error.is_timed_out() => self.meters.timed_out.increment(1),
            Err(_) => self.meters.error.increment(1),
        }
        result.map_err(|error| self.with_context(operation, error))
    }

    /// Reads the key's holders on behalf of `operation`.
    pub(crate) async fn inspect_holders(&self, operation: &'static str) -> Result<View> {
        let view = async { self.tenure.inspect_holders(self.key()?).await };
        view.await.map_err(|error| self.with_context(operation, error))
    }

    /// Adds the operation, the engine and the key to an error.
    pub(crate) fn with_context(&self, operation: &'static str, error: Error) -> Error {
        let error = self.tenure.with_context(operation, error);
        match &self.key {
            Ok(key) => error.key(key),
            Err(_) => error,
        }
    }

    /// Fails if acquiring would reject the settings.
    pub(crate) fn validate(&self) -> Result<()> {
        self.prepare().map(drop)
    }

    /// Validates the settings on first use, and returns them with the lock's queues.
    fn prepare(&self) -> Result<&Prepared> {
        if let Some(prepared) = self.prepared.get() {
            return Ok(prepared);
        }
        let core = self.tenure.core();
        let key = self.key.clone()?;
        check_mode(self.mode, &core.guarantees)?;
        let max_length = if self.for_election { MAX_LEADER_VALUE_BYTES } else { MAX_VALUE_BYTES };
        let length = self.value.len();
        if length > max_length {
            let what = format!("a value must be at most {max_length} bytes long, but this one has {length}");
            return Err(Error::new(ErrorKind::Invalid, what));
        }
        let policy_state =
            |policy| core.policy_states.of(core.guarantees.engine, self.class, policy, &core.background);
        let settings = Settings {
            ttl: check_ttl(self.ttl, &core.guarantees)?,
            renewal: self.renewal,
            value: self.value.clone(),
            meters: self.meters.clone(),
            policy_state: self.policy.map(policy_state).transpose()?,
        };
        let queues = if self.for_election || self.for_job {
            Queues::Private(Arc::default())
        } else {
            Queues::Shared(core.queue(&key, self.mode, &settings))
        };
        let prepared = Prepared { queues, settings: Arc::new(settings) };
        Ok(self.prepared.get_or_init(|| prepared))
    }

    async fn retrying(&self, retry: &Retry) -> Result<Attempt> {
        let mut tries = retry.begin()?;
        loop {
            let last = match self.join_queue(WaitMode::TryOnce, None).await {
                Ok(Ok(lease)) => return Ok(Ok(lease)),
                Ok(Err(busy)) => busy.into_error(),
                Err(error) if error.kind() == ErrorKind::Unavailable => error,
                Err(error) => return Err(error),
            };
            if !tries.wait_for_next(&self.tenure.core().background).await {
                return Err(tries.final_error(last));
            }
        }
    }

    /// Turns evidence of an outage into a degraded lease, if the policy allows one.
    fn degrade(&self, error: Error) -> Result<Lease> {
        let limit = self.policy.and_then(|policy| policy.degraded_limit());
        let Some(limit) = limit.filter(|_| error.is_outage()) else { return Err(error) };
        let core = self.tenure.core();
        let key = self.key()?;
        let queue = core.private_queue(key, self.mode);
        let turn = queue.start_degraded(core, &self.prepare()?.settings, limit).ok_or_else(closed)?;
        tracing::warn!(target: LOG_TARGET, %key, %error, "the store is unavailable; continuing without the lock, so other clients are not excluded");
        Ok(self.lease_of(turn))
    }

    fn lease_of(&self, turn: Turn) -> Lease {
        Lease::new(self.tenure.clone(), turn, if self.for_election { Role::Leader } else { Role::Holder })
    }

    /// Joins the local queue and waits for a turn.
    fn join_queue(
        &self,
        wait_mode: WaitMode,
        timeout: Option<Duration>,
    ) -> impl Future<Output = Result<Attempt>> {
        self.join(None, wait_mode, timeout)
    }

    async fn join(
        &self,
        own_queue: Option<&Arc<LocalQueue>>,
        wait_mode: WaitMode,
        timeout: Option<Duration>,
    ) -> Result<Attempt> {
        let Prepared { queues, settings } = self.prepare()?;
        let core = self.tenure.core();
        let _admission =
            settings.policy_state.as_ref().map_or(Ok(None), |policy_state| policy_state.begin())?;
        if wait_mode == WaitMode::TryOnce {
            core.check_open()?;
            core.releases.ended(core, self.key()?).await;
        }
        let private_queue;
        let queue = match (own_queue, queues) {
            (Some(queue), _) | (None, Queues::Shared(queue)) => queue,
            (None, Queues::Private(latest)) => {
                private_queue = core.private_queue(self.key()?, self.mode);
                *latest.lock() = Arc::downgrade(&private_queue);
                &private_queue
            }
        };
        let busy = || BusyLock(queue.clone());
        let Some(mut waiting) = queue.join(core, settings, wait_mode)? else { return Ok(Err(busy())) };
        let reply = match timeout.filter(|timeout| !timeout.is_zero()) {
            None => waiting.turn().await,
            Some(timeout) => waiting.turn_within(timeout).await,
        };
        Ok(reply?.map(|turn| self.lease_of(turn)).ok_or_else(busy))
    }
}

/// The outcome of an acquire that has not failed. Only a single attempt can find the lock busy.
pub(super) type Attempt = Result<Lease, BusyLock>;

/// A lock that a single attempt found held. Most callers need no message, so it is built on demand.
pub(super) struct BusyLock(Arc<LocalQueue>);

impl BusyLock {
    /// Returns the error that names the holder.
    pub(super) fn into_error(self) -> Error {
        self.0.busy_error()
    }
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Lock");
        if let Ok(key) = &self.key {
            debug.field("key", key);
        }
        debug.field("ttl", &self.ttl).field("renewal", &self.renewal).finish_non_exhaustive()
    }
}

/// Decrements the gauge of waiters, even if the attempt is dropped.
struct WaiterGauge<'a>(&'a ClassMeters);

impl Drop for WaiterGauge<'_> {
    fn drop(&mut self) {
        self.0.waiters.decrement(1.0);
    }
}
