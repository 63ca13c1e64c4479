//! What a lock does during an outage or under overload, and how calls are retried.
//!
//! A [`PolicyState`] enforces a [`Policy`] before each acquire request. Renewals and releases never pass a policy
//! state, so a policy cannot cost a lease or strand a lock (R13 in `DESIGN.md`).

mod breaker;
mod retry;
mod state;

use std::time::Duration;

use self::breaker::BreakerSettings;
pub(crate) use self::breaker::Probe;
pub use self::retry::Retry;
pub(crate) use self::state::{PolicyState, PolicyStates};
use crate::base::error::{Error, ErrorKind, Result};

/// How long a queued waiter tolerates an unavailable store before it fails.
pub(crate) const QUEUE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The bounds of a policy's settings. Without them, a typo could produce a lock that is never granted or never fails.
const MAX_COUNT: u32 = 1_000_000;
const MIN_DURATION: Duration = Duration::from_millis(1);
const MAX_DURATION: Duration = Duration::from_secs(24 * 3600);

/// What an acquire does while the store is unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Outage {
    /// The attempt fails with `Unavailable`. This is the default.
    #[default]
    Fail,
    /// The attempt keeps trying for this long, and keeps its position among the tasks of this client. The limit applies
    /// to each outage separately. `try_acquire` still fails without waiting, and so does each attempt of
    /// `acquire_retrying`.
    Wait(Duration),
    /// **The caller continues without the lock.** It gets a [degraded](crate::Lease::is_degraded) lease, which excludes
    /// no other holder. Every task that cannot reach the store gets one, even within one client. The lease has token 0,
    /// which every [fence](crate::fence) rejects, and it is [lost](crate::Lease::lost) after this long at the latest.
    ///
    /// Use this only for work that may be done twice, and that is worse to skip than to repeat.
    #[doc(alias = "fail_open")]
    RunWithoutLock(Duration),
}

/// A lock's behavior during an outage, and the limits for its class. Pass it to [`Lock::policy`](crate::Lock::policy).
///
/// Like [`Retry`], a policy is a plain value, so define it once as a constant. All locks of a client with the same
/// class and policy share one circuit breaker and one set of limits.
///
/// A policy applies only to acquiring. Held locks are always renewed and released, and a rejected attempt sends no
/// request. Counts must be from 1 to 1,000,000 and durations from 1 ms to a day, or acquiring fails with `Invalid`.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use tenure::{Outage, Policy};
///
/// /// Waits through an outage of five seconds. After five unanswered requests, sends none for two seconds.
/// const CHECKOUT: Policy = Policy::new()
///     .outage(Outage::Wait(Duration::from_secs(5)))
///     .breaker(5, Duration::from_secs(2))
///     .max_waiters(200);
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// # let tenure = tenure::connect("memory:").await?;
/// let lease = tenure.mutex("orders/42").class("checkout").policy(CHECKOUT).acquire().await?;
/// # lease.release().await?; tenure.close().await }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[must_use]
pub struct Policy {
    outage: Outage,
    breaker: Option<BreakerSettings>,
    max_waiters: Option<u32>,
    #[cfg(feature = "rate-limit")]
    max_per_second: Option<u32>,
}

impl Policy {
    /// Creates a policy that fails during an outage and has no limits.
    pub const fn new() -> Policy {
        Policy {
            outage: Outage::Fail,
            breaker: None,
            max_waiters: None,
            #[cfg(feature = "rate-limit")]
            max_per_second: None,
        }
    }

    /// Sets what an acquire does while the store is unavailable.
    pub const fn outage(mut self, outage: Outage) -> Policy {
        self.outage = outage;
        self
    }

    /// Adds a circuit breaker, which opens after `unanswered` consecutive acquire requests without a reply.
    ///
    /// While the breaker is open, no acquire request is sent and the [outage](Policy::outage) setting applies
    /// immediately. After `pause`, the breaker is half-open: up to three requests at a time probe the store, and the
    /// first reply closes the breaker. A reply that the lock is held is not a failure.
    #[doc(alias = "circuit_breaker")]
    pub const fn breaker(mut self, unanswered: u32, pause: Duration) -> Policy {
        self.breaker = Some(BreakerSettings { threshold: unanswered, open_for: pause });
        self
    }

    /// Limits the number of concurrent attempts. Further attempts fail immediately with `Full`, so that one kind of
    /// work cannot use up all tasks and memory.
    #[doc(alias = "bulkhead")]
    pub const fn max_waiters(mut self, attempts: u32) -> Policy {
        self.max_waiters = Some(attempts);
        self
    }

    /// Limits the number of attempts per second. The same number may start in a burst after an idle second. Further
    /// attempts fail immediately with `Full`. Each attempt of `acquire_retrying` counts.
    ///
    /// Each client counts by itself. [`Tenure::rate_limit`](crate::Tenure::rate_limit) is a limit for all of them.
    #[doc(alias = "rate_limit")]
    #[cfg(feature = "rate-limit")]
    pub const fn max_per_second(mut self, attempts: u32) -> Policy {
        self.max_per_second = Some(attempts);
        self
    }

    /// Returns how long an attempt keeps trying during an outage, if it does.
    pub(crate) fn outage_wait(&self) -> Option<Duration> {
        match self.outage {
            Outage::Wait(limit) => Some(limit),
            Outage::Fail | Outage::RunWithoutLock(_) => None,
        }
    }

    /// Returns how long work may continue without the lock, if it may.
    pub(crate) fn degraded_limit(&self) -> Option<Duration> {
        match self.outage {
            Outage::RunWithoutLock(limit) => Some(limit),
            Outage::Fail | Outage::Wait(_) => None,
        }
    }

    fn check(&self) -> Result<()> {
        let duration = match self.outage {
            Outage::Fail => None,
            Outage::Wait(duration) | Outage::RunWithoutLock(duration) => Some(duration),
        };
        let numbers = [
            self.breaker.map(|breaker| breaker.threshold),
            self.max_waiters,
            #[cfg(feature = "rate-limit")]
            self.max_per_second,
        ];
        let durations = [duration, self.breaker.map(|breaker| breaker.open_for)];
        let problem =
            if let Some(number) = numbers.into_iter().flatten().find(|n| !(1..=MAX_COUNT).contains(n)) {
                format!("{number} is out of bounds: it must be from 1 to {MAX_COUNT}")
            } else if let Some(duration) =
                durations.into_iter().flatten().find(|s| !(MIN_DURATION..=MAX_DURATION).contains(s))
            {
                format!("{duration:?} is out of bounds: it must be from {MIN_DURATION:?} to {MAX_DURATION:?}")
            } else {
                return Ok(());
            };
        Err(Error::new(ErrorKind::Invalid, problem).advice("change the policy"))
    }
}
