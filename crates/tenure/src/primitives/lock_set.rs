//! Several locks that are acquired together: all of them or none.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::join_all;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Token};
use crate::base::time::Moment;
use crate::client::Tenure;
use crate::contract::Released;
use crate::core::hold::LossCause;
use crate::policy::{Policy, Retry};
use crate::primitives::lease::Lease;
use crate::primitives::lock::{BusyLock, Lock};
use crate::primitives::{guarded, slot};

/// How many locks of one set are tried concurrently.
const MAX_CONCURRENT_TRIES: usize = 64;
/// How long a request must go unanswered before a timeout is blamed on the store.
const MIN_UNANSWERED_TIME: Duration = Duration::from_millis(100);

/// Several locks that are acquired together: all of them or none. Use it for work that touches several resources, such
/// as a transfer between two accounts.
///
/// A set waits for its locks in key order, whatever order they are given in, so two sets never deadlock. While it waits
/// for one lock, it holds only the earlier ones. Once it has the first, it tries the others concurrently.
///
/// A set has the same methods for acquiring and running as a [`Lock`].
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::connect("memory:").await?;
/// let accounts = ["account/7", "account/3"].map(|key| tenure.mutex(key));
///
/// let leases = tenure.lock_set(accounts).acquire().await?;
/// let token = leases.token("account/3").expect("the key is in the set");
/// leases.run(async move { /* ... */ }).await?; // Cancelled if any lease is lost.
/// leases.release().await?;
/// # tenure.close().await }
/// ```
#[doc(alias = "MultiLock")]
#[derive(Clone)]
pub struct LockSet {
    /// Clones share the locks, so that [`waits_for`](LockSet::waits_for) shows what a future's clone is waiting for.
    locks: Result<Arc<[Lock]>>,
    /// The index of the lock that was requested last.
    current_index: Arc<AtomicUsize>,
    /// Whether a [slot](Lock::numbered) is acquired after the permits, which are then the only lock in the set.
    numbered: bool,
}

/// The leases of a [`LockSet`]. The set is lost as soon as any of its leases is lost.
#[must_use = "dropping the leases releases the locks"]
pub struct LeaseSet {
    leases: Vec<Lease>,
    /// Whether the last lease belongs to a slot.
    numbered: bool,
}

/// What has blocked an attempt.
enum Blocked {
    /// The lock at this index is held.
    Lock(usize, Error),
    /// All numbered slots are taken.
    Slots,
}

impl Tenure {
    /// Creates a set of locks that are held together, possibly in different modes. Duplicates count once.
    ///
    /// Acquiring fails if the set is empty, has a key in two modes, has a lock of another client, or has a lock whose
    /// policy is [`RunWithoutLock`](crate::Outage::RunWithoutLock).
    #[must_use = "a lock set holds nothing until it is acquired"]
    pub fn lock_set(&self, locks: impl IntoIterator<Item = Lock>) -> LockSet {
        let locks = self.validate_and_sort(locks.into_iter().collect()).map(Arc::from);
        LockSet { locks, current_index: Arc::default(), numbered: false }
    }

    fn validate_and_sort(&self, mut locks: Vec<Lock>) -> Result<Vec<Lock>> {
        let invalid = |what: &str| Error::new(ErrorKind::Invalid, what).engine(self.guarantees().engine);
        if locks.is_empty() {
            return Err(invalid("a lock set must contain at least one lock"));
        }
        for lock in &locks {
            lock.key()?;
            if !lock.tenure().is_same(self) {
                return Err(invalid("one of the locks belongs to another client"));
            }
            if lock.allows_degraded_lease() {
                return Err(
                    invalid("a lock in a set must not have the policy RunWithoutLock").key(lock.key()?)
                );
            }
        }
        // All keys are valid here. Names in the store share one prefix, so they sort in the same order.
        locks.sort_by(|one, other| one.key().ok().cmp(&other.key().ok()));
        for pair in locks.windows(2) {
            if let (Ok(key), Ok(next)) = (pair[0].key(), pair[1].key())
                && key == next
                && pair[0].mode() != pair[1].mode()
            {
                return Err(invalid("the key is in the set twice, in different modes").key(key));
            }
        }
        locks.dedup_by(|one, other| one.key().ok() == other.key().ok());
        Ok(locks)
    }
}

impl LockSet {
    /// Adds a slot to the set, or makes the set invalid if `validation` is an error.
    pub(crate) fn with_slot(self, validation: Result<()>) -> LockSet {
        LockSet { locks: validation.and(self.locks), numbered: true, ..self }
    }

    /// Sets the TTL of every lock in the set. See [`Lock::ttl`].
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> LockSet {
        self.with_each_lock(|lock| lock.ttl(ttl))
    }

    /// Sets the policy of every lock in the set. See [`Lock::policy`]. Acquiring fails with `Invalid` if the policy is
    /// [`RunWithoutLock`](crate::Outage::RunWithoutLock).
    #[must_use]
    pub fn policy(self, policy: Policy) -> LockSet {
        self.with_each_lock(|lock| lock.policy(policy))
    }

    fn with_each_lock(self, change: impl Fn(Lock) -> Lock) -> LockSet {
        let locks = self.locks.and_then(|locks| {
            let changed = locks.iter().cloned().map(change).collect();
            locks[0].tenure().validate_and_sort(changed)
        });
        LockSet { locks: locks.map(Arc::from), current_index: Arc::default(), ..self }
    }

    /// Returns the lock that the set is waiting for, or that blocked its last unsuccessful attempt. Returns `None` if
    /// the set is invalid.
    #[must_use]
    pub fn waits_for(&self) -> Option<&Lock> {
        let locks = self.locks.as_ref().ok()?;
        // The index after the last lock stands for the slot, which belongs to that lock.
        locks.get(self.current_index.load(Ordering::Relaxed)).or(locks.last())
    }

    /// Acquires all locks, waiting without a timeout.
    ///
    /// # Fairness
    /// Each lock is acquired as fairly as it would be alone. A waiting set already holds some of its locks, and so
    /// blocks other callers.
    ///
    /// # Cancel safety
    /// Dropping the future releases the locks acquired so far. Nothing remains in the store.
    ///
    /// # Errors
    /// As for [`Lock::acquire`]. The locks acquired so far are released first.
    #[doc(alias = "lock")]
    pub fn acquire(&self) -> impl Future<Output = Result<LeaseSet>> + Send + use<> {
        let set = self.clone();
        async move { set.acquire_all(None).await.map_err(|error| error.called("acquire")) }
    }

    /// Acquires all locks, waiting at most `wait` in total. A wait of zero makes one attempt.
    ///
    /// # Fairness and cancel safety
    /// As for [`acquire`](LockSet::acquire).
    ///
    /// # Errors
    /// `TimedOut`, which names the lock that was not granted. Otherwise as for [`acquire`](LockSet::acquire).
    pub fn acquire_within(&self, wait: Duration) -> impl Future<Output = Result<LeaseSet>> + Send + use<> {
        let set = self.clone();
        async move { set.acquire_all(Some(wait)).await.map_err(|error| error.called("acquire_within")) }
    }

    /// Acquires all locks if all of them are free. Returns `None` otherwise. Keep the leases in a variable, as
    /// [`Lock::try_acquire`] explains.
    ///
    /// # Cancel safety
    /// As for [`acquire`](LockSet::acquire).
    ///
    /// # Errors
    /// As for [`acquire`](LockSet::acquire).
    #[doc(alias = "try_lock")]
    pub fn try_acquire(&self) -> impl Future<Output = Result<Option<LeaseSet>>> + Send + use<> {
        let set = self.clone();
        async move { Ok(set.attempt().await?.ok()) }
    }

    /// Polls the locks according to `retry`, without joining their queues. Between attempts, the set holds no lock.
    ///
    /// # Fairness and cancel safety
    /// As for [`Lock::acquire_retrying`].
    ///
    /// # Errors
    /// As for [`Lock::acquire_retrying`]. The error names the lock that blocked the last attempt.
    pub fn acquire_retrying(&self, retry: &Retry) -> impl Future<Output = Result<LeaseSet>> + Send + use<> {
        let set = self.clone();
        let retry = *retry;
        async move { set.retrying(&retry).await.map_err(|error| error.called("acquire_retrying")) }
    }

    async fn retrying(&self, retry: &Retry) -> Result<LeaseSet> {
        let locks = self.locks.as_ref().map_err(Clone::clone)?;
        let mut tries = retry.begin()?;
        loop {
            let last = match self.attempt().await {
                Ok(Ok(leases)) => return Ok(leases),
                Ok(Err(Blocked::Lock(index, error))) => locks[index].with_context("acquire_retrying", error),
                Ok(Err(Blocked::Slots)) => locks[0].with_context("acquire_retrying", slot::all_taken()),
                Err(error) if error.is_unavailable() => error,
                Err(error) => return Err(error),
            };
            if !tries.wait_for_next(&locks[0].tenure().core().background).await {
                return Err(tries.final_error(last));
            }
        }
    }

    /// Tries each lock once. It does so in order, so that two overlapping sets cannot both fail.
    async fn attempt(&self) -> Result<Result<LeaseSet, Blocked>> {
        let locks = self.locks.as_ref().map_err(Clone::clone)?;
        let mut leases = self.empty_lease_set();
        for current_index in 0..locks.len() + usize::from(self.numbered) {
            self.current_index.store(current_index, Ordering::Relaxed);
            let next = match locks.get(current_index) {
                Some(lock) => {
                    // The holder may change while the earlier locks are released, so the error is built now.
                    let blocked = |busy: BusyLock| Blocked::Lock(current_index, busy.into_error());
                    lock.try_once().await.map(|attempt| attempt.map_err(blocked))
                }
                None => locks[0].try_acquire_slot().await.map(|slot| slot.ok_or(Blocked::Slots)),
            };
            let failure = match next {
                Ok(Ok(lease)) => {
                    leases.leases.push(lease);
                    continue;
                }
                Ok(Err(blocked)) => Ok(Err(blocked)),
                Err(error) => Err(error),
            };
            leases.release_partial().await;
            return failure;
        }
        Ok(Ok(leases))
    }

    fn empty_lease_set(&self) -> LeaseSet {
        LeaseSet { leases: Vec::new(), numbered: self.numbered }
    }

    async fn acquire_all(&self, wait: Option<Duration>) -> Result<LeaseSet> {
        let locks = self.locks.as_ref().map_err(Clone::clone)?;
        let core = locks[0].tenure().core();
        let began = core.background.now();
        let elapsed = || core.background.now().since(core.start_of_limit(began));
        let mut remaining = wait;
        let mut leases = self.empty_lease_set();
        let mut expects_free_locks = true;
        loop {
            let index = leases.leases.len();
            let is_complete = index == locks.len() + usize::from(self.numbered);
            if is_complete && leases.is_held() {
                return Ok(leases);
            }
            self.current_index.store(index, Ordering::Relaxed);
            let group = &locks[index.min(locks.len())..locks.len().min(index + MAX_CONCURRENT_TRIES)];
            let tries_group =
                expects_free_locks && index > 0 && group.len() > 1 && remaining != Some(Duration::ZERO);
            let step = async {
                match (locks.get(index), remaining) {
                    _ if tries_group => try_concurrently(group, remaining).await,
                    (Some(lock), None) => Ok(vec![lock.acquire().await?]),
                    (Some(lock), Some(remaining)) => Ok(vec![lock.acquire_within(remaining).await?]),
                    (None, remaining) => Ok(vec![locks[0].acquire_slot(remaining).await?]),
                }
            };
            let acquired = tokio::select! {
                biased;
                acquired = step, if !is_complete => Some(acquired),
                _ = leases.lost(), if !is_complete => None,
                else => None,
            };
            match acquired {
                Some(Ok(acquired)) => {
                    expects_free_locks &= !tries_group || acquired.len() == group.len();
                    leases.leases.extend(acquired);
                }
                Some(Err(error)) => {
                    leases.release_partial().await;
                    return Err(match (remaining, wait) {
                        (Some(remaining), Some(wait)) => error.for_whole_wait(remaining, wait),
                        _ => error,
                    });
                }
                // An earlier lock was lost, so the whole set starts again.
                None => std::mem::replace(&mut leases, self.empty_lease_set()).release_partial().await,
            }
            remaining = wait.map(|wait| wait.saturating_sub(elapsed()));
        }
    }
}

/// Returns the leases of the locks up to the first that is not granted immediately. The wait for that lock then reports
/// any error. Later locks are released again, because keeping them during that wait could deadlock.
async fn try_concurrently(locks: &[Lock], wait: Option<Duration>) -> Result<Vec<Lease>> {
    let trying = join_all(locks.iter().map(Lock::try_acquire))
        .map(|attempts| attempts.into_iter().map_while(|attempt| attempt.ok().flatten()).collect());
    let Some(wait) = wait else { return Ok(trying.await) };
    tokio::time::timeout(wait, trying).await.map_err(|_| locks[0].with_context("acquire", no_reply(wait)))
}

/// Returns the error for tries that have outlasted the caller's wait.
pub(super) fn no_reply(wait: Duration) -> Error {
    let kind = if wait < MIN_UNANSWERED_TIME { ErrorKind::TimedOut } else { ErrorKind::Unavailable };
    Error::new(kind, format!("the store did not reply within {wait:?}"))
}

impl LeaseSet {
    /// Returns the leases, ordered by key.
    pub fn leases(&self) -> &[Lease] {
        &self.leases
    }

    /// Returns another set of leases on the same locks. See [`Lease::share_with_work`].
    pub(crate) fn share_with_work(&self) -> LeaseSet {
        LeaseSet { leases: self.leases.iter().map(Lease::share_with_work).collect(), numbered: self.numbered }
    }

    /// Returns the lease of `key`, which a [fence](crate::fence) needs, or `None` if the key is not in the set.
    #[must_use]
    pub fn lease(&self, key: &str) -> Option<&Lease> {
        self.leases.iter().find(|lease| lease.key().as_str() == key)
    }

    /// Returns the fencing token of `key`, or `None` if the key is not in the set.
    #[must_use]
    pub fn token(&self, key: &str) -> Option<Token> {
        self.lease(key).map(Lease::token)
    }

    /// Returns the slot number of [numbered](Lock::numbered) permits and the slot's lease, or `None` if the set is not
    /// numbered.
    ///
    /// Pass that lease to a [fence](crate::fence). Its token is greater than those of all earlier holders of the slot.
    #[must_use]
    pub fn slot(&self) -> Option<(u32, &Lease)> {
        if !self.numbered {
            return None;
        }
        let lease = self.leases.last()?;
        Some((slot::slot_number(lease.key())?, lease))
    }

    /// Returns whether all leases are valid at this moment.
    #[must_use]
    pub fn is_held(&self) -> bool {
        self.leases.iter().all(Lease::is_held)
    }

    /// Returns whether work that cannot be cancelled should end, because [one of the leases says
    /// so](Lease::should_stop).
    #[must_use]
    pub fn should_stop(&self) -> bool {
        self.leases.iter().any(Lease::should_stop)
    }

    /// Returns how long all leases remain valid, or zero if one is lost. See [`Lease::remaining`].
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.leases.iter().map(Lease::remaining).min().unwrap_or_default()
    }

    /// Returns the moment until which all leases are known to be valid.
    #[must_use]
    pub fn valid_until(&self) -> Moment {
        self.leases.iter().map(Lease::valid_until).min().unwrap_or_default()
    }

    /// Resolves when the first lease is lost, with its key and the cause. See [`Lease::lost`].
    ///
    /// # Cancel safety
    /// This method only waits.
    pub async fn lost(&self) -> (&Key, LossCause) {
        let (lease, cause) = guarded::first_loss(&self.leases).await;
        (lease.key(), cause)
    }

    /// Runs `work`, and cancels it if any of the leases is lost.
    ///
    /// # Errors
    /// As for [`Lease::run`]. The error names the key that was lost.
    ///
    /// # Cancel safety
    /// Dropping the future drops the work; the leases stay held.
    pub fn run<T>(&self, work: impl Future<Output = T>) -> impl Future<Output = Result<T>> {
        guarded::run(&self.leases, Box::pin(work)).map(|(result, _event)| result)
    }

    /// Releases all locks. Returns `WasLost` if one of them had already been lost.
    ///
    /// # Errors
    /// As for [`Lease::release`]. The other locks are still released.
    ///
    /// # Cancel safety
    /// The releases continue in the background.
    #[doc(alias = "unlock")]
    pub async fn release(mut self) -> Result<Released> {
        let mut answer = Ok(Released::Released);
        // Release in reverse order. A slot then goes before its permit, so the permit's next holder finds a free slot.
        for released in join_all(self.leases.drain(..).rev().map(Lease::release)).await {
            match (&answer, released) {
                (Ok(_), Err(error)) => answer = Err(error),
                (Ok(_), Ok(Released::WasLost)) => answer = Ok(Released::WasLost),
                _ => {}
            }
        }
        answer
    }

    /// Releases a partly acquired set. A lock whose release fails expires after its TTL.
    async fn release_partial(self) {
        let _ = self.release().await;
    }
}

impl Drop for LeaseSet {
    fn drop(&mut self) {
        // Every turn ends before the first end is logged.
        let (turns, events): (Vec<_>, Vec<_>) = self.leases.iter_mut().filter_map(Lease::take_turn).unzip();
        drop(turns);
        drop(events);
    }
}

impl fmt::Debug for LockSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LockSet").field(&self.locks).finish()
    }
}

impl fmt::Debug for LeaseSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(&self.leases).finish()
    }
}
