//! Enforces a policy before acquire requests.
//!
//! An acquire consults its policy twice. [`PolicyState::begin`] applies the concurrency and rate limits once per
//! call, in the caller's task. [`PolicyState::admit`] applies the circuit breaker before each request, in the local
//! queue's operation.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::breaker::{Breaker, Probe};
use super::{Policy, QUEUE_OUTAGE_TIMEOUT};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::observe::PolicyMeters;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;

/// The maximum number of policy states per client. Policies should be constants, so a caller that creates one per
/// attempt gets an error.
const MAX_POLICIES: usize = 1000;

/// The policy states of a client.
#[derive(Debug, Default)]
pub(crate) struct PolicyStates(Mutex<HashMap<(&'static str, Policy), Arc<PolicyState>>>);

/// The breaker and limits that the locks of one class and policy share.
#[derive(Debug)]
pub(crate) struct PolicyState {
    pub(crate) policy: Policy,
    /// Part of the ID of this policy state's local queues, so that tasks with different policies wait in different
    /// queues.
    pub(crate) number: u64,
    class: &'static str,
    background: Background,
    meters: PolicyMeters,
    waiting: Option<Semaphore>,
    breaker: Option<Breaker>,
    #[cfg(feature = "rate-limit")]
    rate: Option<rate::Rate>,
}

impl PolicyStates {
    /// Returns the policy state of a class and a policy, and creates it on first use.
    pub(crate) fn of(
        &self,
        engine: &'static str,
        class: &'static str,
        policy: Policy,
        background: &Background,
    ) -> Result<Arc<PolicyState>> {
        policy.check()?;
        let mut policy_states = self.0.lock();
        if let Some(policy_state) = policy_states.get(&(class, policy)) {
            return Ok(policy_state.clone());
        }
        if policy_states.len() >= MAX_POLICIES {
            let what = format!("this client has {MAX_POLICIES} distinct policies, which is the maximum");
            return Err(Error::new(ErrorKind::Full, what).advice("define each policy once, as a constant"));
        }
        let meters = PolicyMeters::new(engine, class);
        let policy_state = Arc::new(PolicyState {
            policy,
            // These numbers count down, so that they do not collide with the numbers of private queues.
            number: u64::MAX - policy_states.len() as u64,
            class,
            background: background.clone(),
            waiting: policy.max_waiters.map(|limit| Semaphore::new(limit as usize)),
            breaker: policy.breaker.map(|breaker| Breaker::new(breaker, meters.breaker_open.clone())),
            #[cfg(feature = "rate-limit")]
            rate: policy.max_per_second.map(|limit| rate::new(limit, background)),
            meters,
        });
        policy_states.insert((class, policy), policy_state.clone());
        Ok(policy_state)
    }
}

impl PolicyState {
    /// Admits an attempt, which counts as in progress until the returned permit is dropped.
    pub(crate) fn begin(&self) -> Result<Option<SemaphorePermit<'_>>> {
        let permit = match &self.waiting {
            None => None,
            Some(waiting) => Some(waiting.try_acquire().map_err(|_| {
                self.meters.refused_waiting.increment(1);
                self.limit_error("attempts of this class at the same time", self.policy.max_waiters)
            })?),
        };
        #[cfg(feature = "rate-limit")]
        if self.rate.as_ref().is_some_and(|rate| rate.check().is_err()) {
            self.meters.refused_rate.increment(1);
            return Err(self.limit_error("attempts of this class per second", self.policy.max_per_second));
        }
        Ok(permit)
    }

    fn limit_error(&self, unit: &str, limit: Option<u32>) -> Error {
        let what = format!("its policy allows {} {unit} (\"{}\")", limit.unwrap_or_default(), self.class);
        Error::new(ErrorKind::Full, what).advice("no request was sent; retry later, or reduce the load")
    }

    /// Admits an acquire request, unless the circuit breaker rejects it.
    pub(crate) fn admit(&self) -> Result<Option<Probe<'_>>> {
        let admitted = self.breaker.as_ref().map_or(Ok(None), |breaker| breaker.admit(self.background.now()));
        admitted.inspect_err(|_| self.meters.refused_breaker.increment(1))
    }

    /// Records that the store replied to an acquire request, whatever the reply was.
    pub(crate) fn answered(&self) {
        if let Some(breaker) = &self.breaker {
            breaker.answered(self.background.now());
        }
    }

    /// Records that an acquisition that began at `since` ended because the store did not reply.
    pub(crate) fn unanswered(&self, since: Moment, error: &Error) {
        if let Some(breaker) = &self.breaker {
            let now = self.background.now();
            // A queued waiter got replies at first, and then none for `QUEUE_OUTAGE_TIMEOUT`.
            breaker.unanswered(since.max(now - QUEUE_OUTAGE_TIMEOUT), now, error);
        }
    }
}

#[cfg(feature = "rate-limit")]
mod rate {
    //! The rate limiter of the `governor` crate, running on the client's clock.

    use std::num::NonZeroU32;
    use std::time::Duration;

    use governor::clock::Clock;
    use governor::middleware::NoOpMiddleware;
    use governor::state::{InMemoryState, NotKeyed};
    use governor::{Quota, RateLimiter};

    use crate::base::background::Background;

    pub(super) type Rate = RateLimiter<NotKeyed, InMemoryState, ClientClock, NoOpMiddleware<Duration>>;

    /// The clock of a client, as the time since its origin.
    #[derive(Clone, Debug)]
    pub(super) struct ClientClock(Background);

    impl Clock for ClientClock {
        type Instant = Duration;

        fn now(&self) -> Duration {
            Duration::from_nanos(self.0.now().as_nanos())
        }
    }

    pub(super) fn new(limit: u32, background: &Background) -> Rate {
        // `Policy::check` has ruled out zero.
        let quota = Quota::per_second(NonZeroU32::new(limit).unwrap_or(NonZeroU32::MIN));
        RateLimiter::direct_with_clock(quota, ClientClock(background.clone()))
    }
}
