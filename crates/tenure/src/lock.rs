//! A lock: one key, to be held in one mode.

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::Duration;

use tracing::Instrument as _;

use crate::client::Tenure;
use crate::core::held::Settings;
use crate::core::local_queue::{LocalQueue, closed};
use crate::engine::{MAX_OFFICE_VALUE_BYTES, Mode, Released, driver};
use crate::error::{Error, ErrorKind, Result};
use crate::key::Key;
use crate::lease::Lease;
use crate::observe::{ClassMeters, DEFAULT_CLASS};
use crate::policy::Policy;
use crate::promises::Promises;
use crate::retry::Retry;
use crate::time::check_term;

/// The longest value of a holder, in bytes.
pub const MAX_VALUE_BYTES: usize = 4096;

/// One key, to be held in one way: alone, together with other readers, or by some of its permits.
///
/// | made by | holds at one time, as far as the engine's [promises](crate::Promises) go |
/// | --- | --- |
/// | [`Tenure::mutex`], [`RwLock::write`](crate::RwLock::write) | one |
/// | [`RwLock::read`](crate::RwLock::read) | any number, but none beside a writer |
/// | [`Semaphore::permits`](crate::Semaphore::permits) | as many as there are permits for |
///
/// Cheap to clone. It is not re-entrant: a task that acquires what it holds waits for itself, unless it
/// enters through its lease ([`Lease::reenter`]). Tasks of one client that want a key alone take turns on one
/// hold; each reader and each taker of permits has a hold of its own.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
/// let lease = tenure.mutex("orders/42").acquire().await?;
/// assert!(lease.is_held());
/// lease.release().await?;
/// # tenure.close().await }
/// ```
#[derive(Clone)]
pub struct Lock {
    tenure: Tenure,
    key: Result<Key>,
    mode: Mode,
    /// As candidates for an office have it: each task with a hold of its own, and a longer value.
    for_office: bool,
    term: Duration,
    renewal: bool,
    value: Arc<[u8]>,
    class: &'static str,
    meters: Arc<ClassMeters>,
    policy: Option<Policy>,
    prepared: OnceLock<Prepared>,
}

/// What was checked when it was first acquired.
#[derive(Clone)]
struct Prepared {
    queues: Queues,
    settings: Arc<Settings>,
}

/// Where its tasks wait.
#[derive(Clone)]
enum Queues {
    /// All in one queue, with the others of the client that want the same.
    One(Arc<LocalQueue>),
    /// Each in a queue of its own. This is the latest.
    Each(Arc<Mutex<Weak<LocalQueue>>>),
}

impl Lock {
    pub(crate) fn new(tenure: Tenure, key: &str, mode: Mode) -> Lock {
        let meters = tenure.core().meters(DEFAULT_CLASS);
        let term = tenure.default_term();
        Lock {
            tenure,
            key: Key::new(key),
            mode,
            for_office: false,
            term,
            renewal: true,
            value: Arc::default(),
            class: DEFAULT_CLASS,
            meters,
            policy: None,
            prepared: OnceLock::new(),
        }
    }

    pub(crate) fn for_office(self) -> Lock {
        self.changed(|lock| lock.for_office = true)
    }

    /// The lock of another key, to be held alone. It is as this one, but for the policy.
    pub(crate) fn alone_as(&self, key: &str) -> Lock {
        self.clone().changed(|lock| {
            (lock.key, lock.mode, lock.policy) = (Key::new(key), Mode::Exclusive, None);
        })
    }

    fn changed(mut self, change: impl FnOnce(&mut Lock)) -> Lock {
        change(&mut self);
        self.prepared = OnceLock::new();
        self
    }

    /// The key.
    ///
    /// # Errors
    /// `Invalid` if it is not allowed.
    pub fn key(&self) -> Result<&Key> {
        self.key.as_ref().map_err(Clone::clone)
    }

    /// How it is to be held.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode
    }

    pub(crate) fn tenure(&self) -> &Tenure {
        &self.tenure
    }

    /// The term: how long the lock stays taken after its holder died. Unless said, it is the client's:
    /// the `ttl` of its URL, or 30 s.
    ///
    /// A short one frees the key sooner after a crash and is lost sooner when the store does not
    /// answer. Bounds are the engine's ([`Promises`](crate::Promises)); fractions of a millisecond
    /// are rounded up. A term out of bounds is refused when acquiring, before anything is sent.
    #[must_use]
    pub fn ttl(self, term: Duration) -> Lock {
        self.changed(|lock| lock.term = term)
    }

    /// Whether the client prolongs the lease for as long as it is held. On unless said.
    ///
    /// Without renewal the term is the longest hold, and each task of a client has a grant of its own.
    #[must_use]
    pub fn renewal(self, renewal: bool) -> Lock {
        self.changed(|lock| lock.renewal = renewal)
    }

    /// Names the class of this lock, the label of its metrics. Use few: one for each kind of work,
    /// never one for each key.
    #[must_use]
    pub fn class(self, class: &'static str) -> Lock {
        self.changed(|lock| {
            lock.class = class;
            lock.meters = lock.tenure.core().meters(class);
        })
    }

    /// What happens while the engine does not answer, and how much this lock's [class](Lock::class) may ask. Unless said,
    /// an attempt fails then, and nothing is limited.
    ///
    /// Tasks take turns on one hold only with those of the same class and policy.
    #[must_use]
    pub fn policy(self, policy: Policy) -> Lock {
        self.changed(|lock| lock.policy = Some(policy))
    }

    /// Whether it may come to a lease that excludes nobody.
    pub(crate) fn may_run_without(&self) -> bool {
        self.policy.is_some_and(|policy| policy.runs_without_lock().is_some())
    }

    /// What others see beside the holder, at most [`MAX_VALUE_BYTES`]. Empty unless said. A longer one is
    /// refused when acquiring.
    #[must_use]
    pub fn value(self, value: impl AsRef<[u8]>) -> Lock {
        self.changed(|lock| lock.value = value.as_ref().into())
    }

    /// Waits until the lock is acquired, for as long as it takes.
    ///
    /// # Fairness
    /// First come, first served among the tasks of a client; among clients where the engine promises
    /// `fifo`. After 1,000 turns or 50 ms the tasks of one client queue up behind other clients.
    ///
    /// # Cancel safety
    /// Dropping the future gives up the place in the queue. A grant that arrives afterwards is given
    /// back at once; nothing stays behind. A future that is kept, but not polled any more, is no
    /// dropped one: a grant that arrives for it lasts for its term.
    ///
    /// # Errors
    /// `Invalid` for a key or term that is not allowed, `NotALock` if the key holds something else,
    /// `Unavailable` if the store does not answer (within its time limit when claiming, within 5 s
    /// while waiting) and its [policy](Lock::policy) does not say otherwise, `Full` if a queue or the policy is at its bound,
    /// `Closed` after [`Tenure::close`].
    pub async fn acquire(&self) -> Result<Lease> {
        self.attempt("acquire", self.enter(true, None)).await?.ok_or_else(closed)
    }

    /// Acquires the lock if it is free right now: one request. `None` if it is not.
    ///
    /// # Cancel safety
    /// As for [`acquire`](Lock::acquire).
    ///
    /// # Errors
    /// As for [`acquire`](Lock::acquire).
    pub async fn try_acquire(&self) -> Result<Option<Lease>> {
        self.attempt("try_acquire", self.enter(false, None)).await
    }

    /// Waits up to `wait` for the lock. Zero means one try.
    ///
    /// # Fairness
    /// As for [`acquire`](Lock::acquire).
    ///
    /// # Cancel safety
    /// As for [`acquire`](Lock::acquire).
    ///
    /// # Errors
    /// `TimedOut` if it was not granted in time, with who is in the way where that is known; `Unavailable` if the
    /// engine answered nothing in that time; else as for [`acquire`](Lock::acquire).
    pub async fn acquire_within(&self, wait: Duration) -> Result<Lease> {
        let entering =
            async { self.enter(!wait.is_zero(), Some(wait)).await?.ok_or_else(|| self.taken()).map(Some) };
        self.attempt("acquire_within", entering).await?.ok_or_else(closed)
    }

    /// Waits for the lock, runs work under it, and gives it back. The work is dropped if the lock is lost.
    ///
    /// What the work came to is the answer, also where the lock could not be given back or was lost at its very end: that
    /// is logged. The work is done, whatever became of the lock; only what checks its [token](Lease::token) can refuse it.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// let tenure = tenure::connect("memory:").await?;
    /// let paid = tenure.mutex("orders/42").run(async |lease| format!("paid with token {}", lease.token())).await?;
    /// assert!(paid.starts_with("paid"));
    /// # tenure.close().await }
    /// ```
    ///
    /// # Fairness
    /// As for [`acquire`](Lock::acquire).
    ///
    /// # Cancel safety
    /// Dropping the future drops the work and gives the lock back.
    ///
    /// # Errors
    /// As for [`acquire`](Lock::acquire): then the work was not begun. `Lost` if the lock was lost before the work ended.
    pub async fn run<T>(&self, work: impl AsyncFnOnce(&Lease) -> T) -> Result<T> {
        let lease = self.acquire().await?;
        let done = lease.run(work(&lease)).await?;
        let key = lease.key().clone();
        match lease.release().await {
            Ok(Released::Released) => {}
            Ok(Released::WasLost) => tracing::warn!(%key, "the lock was lost as the work under it ended"),
            Err(error) => {
                tracing::warn!(%key, %error, "the lock is given back later: the work under it is done")
            }
        }
        Ok(done)
    }

    /// Tries as often as `retry` says, with its pauses, and never queues: who waits in a queue comes first.
    /// For a lock that may be held for long, where nobody should hold a place in a queue meanwhile, and for
    /// outages: a store that does not answer is tried again, unlike with the other methods.
    ///
    /// # Fairness
    /// None.
    ///
    /// # Cancel safety
    /// As for [`acquire`](Lock::acquire). Between two tries nothing is asked and nothing is stored.
    ///
    /// # Errors
    /// What the last try met, with how many there were: `TimedOut` if somebody else held it, `Unavailable`
    /// if the store did not answer. All other errors of [`acquire`](Lock::acquire) end it at once, as does
    /// a policy that is out of bounds (`Invalid`).
    pub async fn acquire_retrying(&self, retry: &Retry) -> Result<Lease> {
        self.attempt("acquire_retrying", self.retrying(retry)).await?.ok_or_else(closed)
    }

    /// How many other clients wait for the key before this one, while it waits itself, as of the last answer
    /// of the engine. `None` while it does not wait, or where the engine keeps no queue.
    #[must_use]
    pub fn ahead(&self) -> Option<usize> {
        match &self.prepared.get()?.queues {
            Queues::One(queue) => queue.ahead(),
            Queues::Each(latest) => latest.lock().unwrap_or_else(PoisonError::into_inner).upgrade()?.ahead(),
        }
    }

    /// Counts one attempt, also if it is dropped, and names what it fails with. Where the engine does not answer and the
    /// policy says so, it comes to a lease without a lock.
    async fn attempt(
        &self,
        operation: &'static str,
        entering: impl Future<Output = Result<Option<Lease>>>,
    ) -> Result<Option<Lease>> {
        let core = self.tenure.core();
        let key = self.key.as_ref().map(Key::as_str).unwrap_or_default();
        let span = tracing::debug_span!("tenure", operation, key, engine = core.promises.engine);
        self.meters.waiters.increment(1.0);
        let _waiting = CountedWaiter(&self.meters);
        let began = core.background.now();
        let result = entering.instrument(span).await.or_else(|error| self.without_lock(error).map(Some));
        match &result {
            Ok(Some(lease)) if lease.is_degraded() => self.meters.degraded.increment(1),
            Ok(Some(_)) => {
                self.meters.granted.increment(1);
                self.meters.wait.record(core.background.now().since(began).as_secs_f64());
            }
            Ok(None) => self.meters.busy.increment(1),
            Err(error) if error.is_timed_out() => self.meters.timed_out.increment(1),
            Err(_) => self.meters.error.increment(1),
        }
        result.map_err(|error| self.named(operation, error))
    }

    /// Says in an error what was asked.
    pub(crate) fn named(&self, operation: &'static str, error: Error) -> Error {
        let error = error.called(operation).engine(self.tenure.core().promises.engine);
        match &self.key {
            Ok(key) => error.key(key),
            Err(_) => error,
        }
    }

    /// Checks key and term, once.
    fn prepare(&self) -> Result<&Prepared> {
        if let Some(prepared) = self.prepared.get() {
            return Ok(prepared);
        }
        let core = self.tenure.core();
        let key = self.key.clone()?;
        check_mode(self.mode, &core.promises)?;
        let most = if self.for_office { MAX_OFFICE_VALUE_BYTES } else { MAX_VALUE_BYTES };
        let length = self.value.len();
        if length > most {
            let what = format!("a value has at most {most} bytes, this one has {length}");
            return Err(Error::new(ErrorKind::Invalid, what));
        }
        let gate = |policy| core.gates.of(core.promises.engine, self.class, policy, &core.background);
        let settings = Settings {
            term: check_term(self.term, &core.promises)?,
            renewal: self.renewal,
            value: self.value.clone(),
            meters: self.meters.clone(),
            gate: self.policy.map(gate).transpose()?,
        };
        // Where one has it alone, the tasks of a client take turns on one hold.
        let queues = match self.mode == Mode::Exclusive && !self.for_office {
            true => Queues::One(core.queue(&key, self.mode, settings.gate.as_deref())),
            false => Queues::Each(Arc::default()),
        };
        let prepared = Prepared { queues, settings: Arc::new(settings) };
        Ok(self.prepared.get_or_init(|| prepared))
    }

    async fn retrying(&self, retry: &Retry) -> Result<Option<Lease>> {
        let mut tries = retry.begin()?;
        loop {
            let last = match self.enter(false, None).await {
                Ok(Some(lease)) => return Ok(Some(lease)),
                Ok(None) => self.taken(),
                Err(error) if error.kind() == ErrorKind::Unavailable => error,
                Err(error) => return Err(error),
            };
            if !tries.again(&self.tenure.core().background).await {
                return Err(tries.in_vain(last));
            }
        }
    }

    /// What an attempt comes to that the engine did not answer: a lease without a lock where the policy says so.
    fn without_lock(&self, error: Error) -> Result<Lease> {
        let limit = self.policy.and_then(|policy| policy.runs_without_lock());
        let Some(limit) = limit.filter(|_| error.kind() == ErrorKind::Unavailable) else { return Err(error) };
        let (core, key) = (self.tenure.core(), self.key()?);
        let queue = core.queue_alone(key, self.mode);
        let turn = queue.go_without(core, &self.prepare()?.settings, limit).ok_or_else(closed)?;
        tracing::warn!(%key, %error, "the engine does not answer: going on without the lock, beside anybody else");
        Ok(Lease::new(self.tenure.clone(), turn))
    }

    /// What one try comes to where somebody is in the way.
    fn taken(&self) -> Error {
        let is_ours = match self.prepared.get().map(|prepared| &prepared.queues) {
            Some(Queues::One(queue)) => queue.is_held(),
            _ => false,
        };
        let who = if is_ours { "this client" } else { "somebody else" };
        Error::new(ErrorKind::TimedOut, format!("{who} holds it"))
    }

    async fn enter(&self, joins: bool, wait: Option<Duration>) -> Result<Option<Lease>> {
        let Prepared { queues, settings } = self.prepare()?;
        let core = self.tenure.core();
        let _under_way = settings.gate.as_ref().map_or(Ok(None), |gate| gate.begin())?;
        if !joins {
            core.releases.ended(core, self.key()?).await;
        }
        let joined = match queues {
            Queues::One(queue) => queue.join(core, settings, joins)?,
            Queues::Each(latest) => {
                let queue = core.queue_alone(self.key()?, self.mode);
                *latest.lock().unwrap_or_else(PoisonError::into_inner) = Arc::downgrade(&queue);
                queue.join(core, settings, joins)?
            }
        };
        let Some(mut waiting) = joined else { return Ok(None) };
        let reply = match wait.filter(|wait| !wait.is_zero()) {
            None => waiting.turn().await,
            Some(wait) => match tokio::time::timeout(wait, waiting.turn()).await {
                Ok(reply) => reply,
                Err(_) => return Err(waiting.in_vain(wait)),
            },
        };
        Ok(reply?.map(|turn| Lease::new(self.tenure.clone(), turn)))
    }
}

/// Refuses what the engine cannot do soundly, and permits that make no sense, before any request.
fn check_mode(mode: Mode, promises: &Promises) -> Result<()> {
    let missing = match mode {
        Mode::Shared if !promises.shared => "shared holds",
        Mode::Permits { .. } if !promises.permits => "permits",
        _ => return driver::check_permits(mode),
    };
    Err(Error::new(ErrorKind::Unsupported, format!("this engine has no {missing}"))
        .advice("`tenure engines` shows which engine has them"))
}

impl fmt::Debug for Lock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Lock");
        if let Ok(key) = &self.key {
            debug.field("key", key);
        }
        debug.field("term", &self.term).field("renewal", &self.renewal).finish_non_exhaustive()
    }
}

/// One who waits, as the metrics count it: also if the attempt is dropped.
struct CountedWaiter<'a>(&'a ClassMeters);

impl Drop for CountedWaiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.decrement(1.0);
    }
}
