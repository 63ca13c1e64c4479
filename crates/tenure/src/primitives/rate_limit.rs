//! A rate limit that all processes share.

use std::sync::Arc;
use std::time::Duration;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::observe::DEFAULT_CLASS;
use crate::client::Tenure;
use crate::contract::RateTake;
use crate::core::rate::Limit;
use crate::policy::{Policy, PolicyState};

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::rate_limit";

/// A rate limit that all clients of a store share.
///
/// In any interval of length T, all clients together are granted at most `burst + rate × T` units. The store's clock
/// decides, and the store keeps no settings. While clients have different ones, the largest burst and rate apply.
///
/// It works on Redis, Redis Cluster, PostgreSQL, MySQL, SQLite and memory. A store that loses data, or whose clock
/// steps forward, can grant one further burst and the outstanding reservations again.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// use std::time::Duration;
///
/// let tenure = tenure::connect("memory:").await?;
/// let logins = tenure.rate_limit("logins/ada", 10, Duration::from_secs(3600)).burst(2);
///
/// assert!(logins.try_take(2).await?.is_allowed());
/// let denied = logins.try_take(1).await?;
/// assert!(!denied.is_allowed() && denied.retry_after() <= Duration::from_secs(360));
/// # tenure.close().await }
/// ```
///
/// # Fairness
/// The waiters of one client are served in order, and clients take turns. A try is denied while any client waits.
#[doc(alias("RateLimiter", "throttle", "quota", "token_bucket", "gcra"))]
#[derive(Clone, Debug)]
pub struct RateLimit {
    tenure: Tenure,
    name: Result<Key>,
    count: u64,
    period: Duration,
    burst: u32,
    policy: Option<Policy>,
    class: &'static str,
}

/// The result of [`RateLimit::try_take`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "the limit may have denied the units"]
pub struct RateDecision {
    remaining: u32,
    retry_after: Duration,
    is_degraded: bool,
}

impl RateDecision {
    /// Returns whether the caller may continue. A denial has taken nothing.
    #[must_use]
    pub fn is_allowed(&self) -> bool {
        self.retry_after.is_zero()
    }

    /// Returns how many units are still free.
    #[must_use]
    pub fn remaining(&self) -> u32 {
        self.remaining
    }

    /// Returns when the same take can succeed, unless another comes first. It is zero if the take was allowed. Round it
    /// up for the header `Retry-After`.
    #[must_use]
    pub fn retry_after(&self) -> Duration {
        self.retry_after
    }

    /// Returns whether the take was allowed only because the store is unavailable. See [`RateLimit::policy`].
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.is_degraded
    }
}

/// The result of a wait for a [`RateLimit`]. There is nothing to release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RateGrant {
    is_degraded: bool,
}

impl RateGrant {
    /// Returns whether the wait has ended only because the store is unavailable. See [`RateLimit::policy`].
    #[must_use]
    pub fn is_degraded(&self) -> bool {
        self.is_degraded
    }
}

impl Tenure {
    /// Creates a limit of `count` units per `period`, which all clients that use this name share. The name follows the
    /// rules of a key, but does not collide with a lock.
    ///
    /// The units are spread evenly, unless you allow a [burst](RateLimit::burst). Two limits need two names.
    #[must_use = "a rate limit does nothing until units are taken"]
    pub fn rate_limit(&self, name: impl AsRef<str>, count: u64, period: Duration) -> RateLimit {
        let name = Key::new(name);
        RateLimit { tenure: self.clone(), name, count, period, burst: 1, policy: None, class: DEFAULT_CLASS }
    }
}

impl RateLimit {
    /// Sets how many units can be taken together after an idle time. It is also the greatest cost. The default is 1,
    /// because 100 per second with a burst of 100 would allow 199 within one second.
    #[must_use]
    pub fn burst(self, burst: u32) -> RateLimit {
        RateLimit { burst, ..self }
    }

    /// Sets the behavior during an outage of the store, as for [a lock](crate::Lock::policy). By default, a take fails.
    ///
    /// With [`RunWithoutLock`](crate::Outage::RunWithoutLock), every take is allowed during an outage, and is marked as
    /// degraded. The duration of that setting has no effect here.
    #[must_use]
    pub fn policy(self, policy: Policy) -> RateLimit {
        RateLimit { policy: Some(policy), ..self }
    }

    /// Sets the class whose circuit breaker and limits the [policy](RateLimit::policy) uses.
    #[must_use]
    pub fn class(self, class: &'static str) -> RateLimit {
        RateLimit { class, ..self }
    }

    /// Takes `cost` units if they are free now.
    ///
    /// # Errors
    /// - `Invalid`, before any request, if the name or a setting is invalid. The cost must be from 1 to the burst, the
    ///   rate at most 1,000,000 per second, and the time to regain the burst at most 52 days.
    /// - `Unsupported` if the engine has no rate limits, or if [`init`](crate::init()) has not added their table.
    /// - `Unavailable` if the store does not reply. The units may have been taken.
    ///
    /// # Cancel safety
    /// If the request has been sent, the units may be wasted.
    pub async fn try_take(&self, cost: u32) -> Result<RateDecision> {
        let decide = async {
            let take = self.take_of(cost)?;
            let policy_state = self.policy_state()?;
            let limit = self.limit(policy_state.as_ref())?;
            let reply = with_policy(&limit, limit.try_take(take)).await?;
            Ok(match reply {
                Some(reply) => {
                    let retry_after = if reply.is_granted {
                        Duration::ZERO
                    } else {
                        reply.delay.max(Duration::from_micros(1))
                    };
                    RateDecision { remaining: reply.remaining, retry_after, is_degraded: false }
                }
                None => RateDecision { remaining: 0, retry_after: Duration::ZERO, is_degraded: true },
            })
        };
        decide.await.map_err(|error| self.with_context("try_take", error))
    }

    /// Waits until `cost` units have been granted. It does not poll the store.
    ///
    /// # Errors
    /// As for [`try_take`](RateLimit::try_take). `Full` if 100,000 callers of this client wait for the name, and
    /// `Closed` if the client is closed meanwhile.
    ///
    /// # Cancel safety
    /// Units that were already reserved pass to this client's next waiter, or are wasted.
    #[doc(alias("acquire", "until_ready", "wait"))]
    pub async fn take(&self, cost: u32) -> Result<RateGrant> {
        self.wait(cost, None).await.map_err(|error| self.with_context("take", error))
    }

    /// Like [`take`](RateLimit::take), but waits at most `wait`, plus the time of its own request and of the one in
    /// flight ahead of it. However short `wait` is, the call may spend 100 ms in the client's queue for the store.
    ///
    /// # Errors and cancel safety
    /// `TimedOut` as soon as it is known that the units cannot be had in time. Otherwise as for
    /// [`take`](RateLimit::take).
    pub async fn take_within(&self, cost: u32, wait: Duration) -> Result<RateGrant> {
        self.wait(cost, Some(wait)).await.map_err(|error| self.with_context("take_within", error))
    }

    /// Frees all units, for example after a successful login. Reservations that waiters already have still fall due.
    ///
    /// # Errors
    /// As for [`try_take`](RateLimit::try_take), but it is neither repeated nor skipped during an outage.
    ///
    /// # Cancel safety
    /// The limit may have been reset.
    pub async fn reset(&self) -> Result<()> {
        let reset = async { self.limit(self.policy_state()?.as_ref())?.reset().await };
        reset.await.map_err(|error| self.with_context("reset", error))
    }

    async fn wait(&self, cost: u32, wait: Option<Duration>) -> Result<RateGrant> {
        let take = self.take_of(cost)?;
        let policy_state = self.policy_state()?;
        let limit = self.limit(policy_state.as_ref())?;
        let deadline = wait.map(|wait| limit.core.background.now() + wait);
        match with_policy(&limit, limit.take(take, deadline)).await? {
            Some(false) => {
                let what =
                    format!("a cost of {cost} could not be granted within {:?}", wait.unwrap_or_default());
                Err(Error::new(ErrorKind::TimedOut, what).advice("wait longer, or reduce the load"))
            }
            granted => Ok(RateGrant { is_degraded: granted.is_none() }),
        }
    }

    fn take_of(&self, cost: u32) -> Result<RateTake> {
        if self.count == 0 || self.period.is_zero() {
            let what = "the count and the period must be greater than zero";
            return Err(Error::new(ErrorKind::Invalid, what).advice("change the rate"));
        }
        // Rounding up keeps the rate below the setting.
        let nanos = u64::try_from(self.period.as_nanos().div_ceil(self.count.into())).unwrap_or(u64::MAX);
        let take = RateTake {
            interval: Duration::from_nanos(nanos),
            burst: self.burst,
            cost,
            max_delay: Duration::ZERO,
        };
        take.check().map(|()| take)
    }

    fn policy_state(&self) -> Result<Option<Arc<PolicyState>>> {
        let core = self.tenure.core();
        let of = |policy| core.policy_states.of(core.guarantees.engine, self.class, policy, &core.background);
        self.policy.map(of).transpose()
    }

    fn limit<'a>(&'a self, policy_state: Option<&'a Arc<PolicyState>>) -> Result<Limit<'a>> {
        Ok(Limit { core: self.tenure.core(), name: self.name.as_ref().map_err(Error::clone)?, policy_state })
    }

    fn with_context(&self, operation: &'static str, error: Error) -> Error {
        let error = self.tenure.with_context(operation, error);
        match &self.name {
            Ok(name) => error.key(name),
            Err(_) => error,
        }
    }
}

/// Applies the policy's limits to a call. Returns `None` if the caller may continue without the store.
async fn with_policy<T>(limit: &Limit<'_>, call: impl Future<Output = Result<T>>) -> Result<Option<T>> {
    let _permit = limit.policy_state.map(|policy_state| policy_state.begin()).transpose()?;
    match call.await {
        Err(error)
            if error.is_outage()
                && limit
                    .policy_state
                    .is_some_and(|policy_state| policy_state.policy.degraded_limit().is_some()) =>
        {
            tracing::warn!(target: LOG_TARGET, name = %limit.name, %error, "the store is unavailable; continuing without the rate limit");
            Ok(None)
        }
        result => result.map(Some),
    }
}
