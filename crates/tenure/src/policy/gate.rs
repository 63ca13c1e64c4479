//! The gate that enforces a policy before claims.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use tokio::sync::{Semaphore, SemaphorePermit};

use super::breaker::{Breaker, Probe};
use super::{OUTAGE_PATIENCE, Policy};
use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::observe::GateMeters;
use crate::time::Moment;

/// The most gates per client. Policies should be constants; a caller that creates one per attempt gets an error.
const MOST_GATES: usize = 1000;

/// The gates of a client.
#[derive(Debug, Default)]
pub(crate) struct Gates(Mutex<HashMap<(&'static str, Policy), Arc<Gate>>>);

/// The breaker and limits that the locks of one class and policy share.
#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) policy: Policy,
    /// Part of the id of the gate's local queues: tasks with different policies wait in different queues.
    pub(crate) number: u64,
    class: &'static str,
    background: Background,
    meters: GateMeters,
    waiting: Option<Semaphore>,
    breaker: Option<Breaker>,
    #[cfg(feature = "rate-limit")]
    rate: Option<rate::Rate>,
}

impl Gates {
    /// The gate of a class and a policy, created on first use.
    pub(crate) fn of(
        &self,
        engine: &'static str,
        class: &'static str,
        policy: Policy,
        background: &Background,
    ) -> Result<Arc<Gate>> {
        policy.check()?;
        let mut gates = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(gate) = gates.get(&(class, policy)) {
            return Ok(gate.clone());
        }
        if gates.len() >= MOST_GATES {
            let what = format!("this client has {MOST_GATES} different policies already");
            return Err(Error::new(ErrorKind::Full, what).advice("make policies once, as constants"));
        }
        let meters = GateMeters::new(engine, class);
        let gate = Arc::new(Gate {
            policy,
            // Counted down, so as not to collide with the numbers of single-task queues.
            number: u64::MAX - gates.len() as u64,
            class,
            background: background.clone(),
            waiting: policy.most_waiting.map(|most| Semaphore::new(most as usize)),
            breaker: policy.breaker.map(|breaker| Breaker::new(breaker, meters.breaker_open.clone())),
            #[cfg(feature = "rate-limit")]
            rate: policy.most_per_second.map(|most| rate::new(most, background)),
            meters,
        });
        gates.insert((class, policy), gate.clone());
        Ok(gate)
    }
}

impl Gate {
    /// Admits an attempt, which counts as in progress until the returned permit is dropped.
    pub(crate) fn begin(&self) -> Result<Option<SemaphorePermit<'_>>> {
        let permit = match &self.waiting {
            None => None,
            Some(waiting) => Some(waiting.try_acquire().map_err(|_| {
                self.meters.refused_waiting.increment(1);
                self.full("attempts of this class under way", self.policy.most_waiting)
            })?),
        };
        #[cfg(feature = "rate-limit")]
        if self.rate.as_ref().is_some_and(|rate| rate.check().is_err()) {
            self.meters.refused_rate.increment(1);
            return Err(self.full("attempts of this class in a second", self.policy.most_per_second));
        }
        Ok(permit)
    }

    fn full(&self, of_what: &str, most: Option<u32>) -> Error {
        let what = format!("its policy allows {} {of_what} (\"{}\")", most.unwrap_or_default(), self.class);
        Error::new(ErrorKind::Full, what).advice("nothing was asked; come again later, or ask for less")
    }

    /// Admits a claim. After an error, no request was sent.
    pub(crate) fn admit(&self) -> Result<Option<Probe<'_>>> {
        let admitted = self.breaker.as_ref().map_or(Ok(None), |breaker| breaker.admit(self.background.now()));
        admitted.inspect_err(|_| self.meters.refused_breaker.increment(1))
    }

    /// Records that the engine replied to a claim, whatever the reply.
    pub(crate) fn answered(&self) {
        if let Some(breaker) = &self.breaker {
            breaker.answered(self.background.now());
        }
    }

    /// Records that an acquisition that began at `since` ended because the engine did not reply.
    pub(crate) fn unanswered(&self, since: Moment, error: &Error) {
        if let Some(breaker) = &self.breaker {
            let now = self.background.now();
            // A queued waiter got replies at first, and then none for `OUTAGE_PATIENCE`.
            breaker.unanswered(since.max(now - OUTAGE_PATIENCE), now, error);
        }
    }
}

#[cfg(feature = "rate-limit")]
mod rate {
    //! The rate limit of the crate `governor`, by the client's clock.

    use std::num::NonZeroU32;
    use std::time::Duration;

    use governor::clock::Clock;
    use governor::middleware::NoOpMiddleware;
    use governor::state::{InMemoryState, NotKeyed};
    use governor::{Quota, RateLimiter};

    use crate::background::Background;

    pub(super) type Rate = RateLimiter<NotKeyed, InMemoryState, ClientClock, NoOpMiddleware<Duration>>;

    /// The clock of a client, as the time since its beginning.
    #[derive(Clone, Debug)]
    pub(super) struct ClientClock(Background);

    impl Clock for ClientClock {
        type Instant = Duration;

        fn now(&self) -> Duration {
            Duration::from_nanos(self.0.now().as_nanos())
        }
    }

    pub(super) fn new(most: u32, background: &Background) -> Rate {
        // `Policy::check` has ruled out zero.
        let quota = Quota::per_second(NonZeroU32::new(most).unwrap_or(NonZeroU32::MIN));
        RateLimiter::direct_with_clock(quota, ClientClock(background.clone()))
    }
}
