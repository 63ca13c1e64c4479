//! What a lock does during an outage or under overload (R13): the policy, the gate that enforces it before claims, and the gate's
//! circuit breaker.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::observe::GateMeters;
use crate::observe::Gauge;
use crate::time::Moment;

/// How long a queued waiter tolerates refreshes that get no reply (R13: fail fast).
pub(crate) const OUTAGE_PATIENCE: Duration = Duration::from_secs(5);

/// Bounds (R14): without them a typo could make a lock that is never granted, or never fails.
const MOST: u32 = 1_000_000;
const SHORTEST: Duration = Duration::from_millis(1);
const LONGEST: Duration = Duration::from_secs(24 * 3600);
/// The most gates per client. Policies should be constants; a caller that creates one per attempt gets an error.
const MOST_GATES: usize = 1000;
/// How many concurrent claims may probe whether the engine is back.
const PROBES: u32 = 3;

/// What happens to an attempt when the engine does not reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Outage {
    /// The attempt fails with `Unavailable`. This is the default.
    #[default]
    Fail,
    /// The attempt keeps trying for this long. It keeps its position among the tasks of this client, and fails only if the engine
    /// has not replied by then. The limit applies to each outage separately. `try_acquire` fails without waiting, and so does
    /// each try of `acquire_retrying`.
    Wait(Duration),
    /// **The caller continues without the lock.** It gets a [degraded](crate::Lease::is_degraded) lease, which excludes no other
    /// holder: other clients that cannot reach the engine get one at the same time. The lease has token 0, which every
    /// [guard](crate::fence) refuses, and is [lost](crate::Lease::lost) after this long at the latest.
    ///
    /// Use it only for work that may be done twice, and where skipping the work is worse.
    RunWithoutLock(Duration),
}

/// What a lock does during an outage of the engine, and the limits for its class. Pass it to
/// [`Lock::policy`](crate::Lock::policy).
///
/// Like [`Retry`](crate::Retry), a policy is a plain value: define it once, as a constant. All locks of a client with the same
/// class and policy share one breaker and one set of limits.
///
/// ```
/// use std::time::Duration;
/// use tenure::{Outage, Policy};
///
/// /// Waits through an outage of five seconds. After five claims without a reply, sends none for two seconds.
/// const CHECKOUT: Policy = Policy::new()
///     .outage(Outage::Wait(Duration::from_secs(5)))
///     .breaker(5, Duration::from_secs(2))
///     .most_waiting(200);
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// # let tenure = tenure::connect("memory:").await?;
/// let lease = tenure.mutex("orders/42").class("checkout").policy(CHECKOUT).acquire().await?;
/// # lease.release().await?; tenure.close().await }
/// ```
///
/// A policy applies to claims only: held locks are always renewed and released. A refused attempt sends no request. Numbers range
/// from 1 to 1,000,000 and durations from 1 ms to a day; acquiring with other values fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[must_use]
pub struct Policy {
    outage: Outage,
    breaker: Option<(u32, Duration)>,
    most_waiting: Option<u32>,
    #[cfg(feature = "rate-limit")]
    most_per_second: Option<u32>,
}

impl Policy {
    /// Creates a policy that fails during an outage and has no limits.
    pub const fn new() -> Policy {
        Policy {
            outage: Outage::Fail,
            breaker: None,
            most_waiting: None,
            #[cfg(feature = "rate-limit")]
            most_per_second: None,
        }
    }

    /// Sets what happens to an attempt when the engine does not reply.
    pub const fn outage(mut self, outage: Outage) -> Policy {
        self.outage = outage;
        self
    }

    /// Adds a circuit breaker. After `unanswered` consecutive claims without a reply, no claim is sent for `pause`, and the
    /// [outage](Policy::outage) setting applies to attempts at once. Then up to three claims at a time probe the engine; the
    /// first reply closes the breaker.
    ///
    /// A reply that the lock is held counts as a reply, not as a failure.
    pub const fn breaker(mut self, unanswered: u32, pause: Duration) -> Policy {
        self.breaker = Some((unanswered, pause));
        self
    }

    /// Limits the number of concurrent attempts. Further attempts fail with `Full` at once, so that one kind of work cannot use
    /// up all tasks and memory.
    pub const fn most_waiting(mut self, attempts: u32) -> Policy {
        self.most_waiting = Some(attempts);
        self
    }

    /// Limits the attempts per second; the same number may start in a burst after an idle second. Further attempts fail with
    /// `Full` at once. Each try of `acquire_retrying` counts as an attempt.
    #[cfg(feature = "rate-limit")]
    pub const fn most_per_second(mut self, attempts: u32) -> Policy {
        self.most_per_second = Some(attempts);
        self
    }

    /// How long an attempt keeps trying during an outage.
    pub(crate) fn waits(&self) -> Option<Duration> {
        match self.outage {
            Outage::Wait(limit) => Some(limit),
            Outage::Fail | Outage::RunWithoutLock(_) => None,
        }
    }

    /// How long work may go on without the lock.
    pub(crate) fn runs_without_lock(&self) -> Option<Duration> {
        match self.outage {
            Outage::RunWithoutLock(limit) => Some(limit),
            Outage::Fail | Outage::Wait(_) => None,
        }
    }

    fn check(&self) -> Result<()> {
        let span = match self.outage {
            Outage::Fail => None,
            Outage::Wait(span) | Outage::RunWithoutLock(span) => Some(span),
        };
        let numbers = [
            self.breaker.map(|(unanswered, _)| unanswered),
            self.most_waiting,
            #[cfg(feature = "rate-limit")]
            self.most_per_second,
        ];
        let spans = [span, self.breaker.map(|(_, pause)| pause)];
        let wrong = if let Some(number) = numbers.into_iter().flatten().find(|n| !(1..=MOST).contains(n)) {
            format!("{number} is out of bounds: from 1 to {MOST}")
        } else if let Some(span) = spans.into_iter().flatten().find(|s| !(SHORTEST..=LONGEST).contains(s)) {
            format!("{span:?} is out of bounds: from {SHORTEST:?} to {LONGEST:?}")
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, wrong).advice("change the policy"))
    }
}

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

/// A circuit breaker for claims.
///
/// Existing breakers wrap a call and judge its result. Here a claim outlives the attempt that started it (R3), so a caller that
/// waits 100 ms at a time would never see that the engine is silent.
#[derive(Debug)]
struct Breaker {
    /// The breaker opens after this many consecutive claims without a reply.
    most: u32,
    /// How long the breaker stays open.
    pause: Duration,
    is_open: Gauge,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    unanswered: u32,
    /// When the latest reply arrived.
    answered: Moment,
    open: Option<Open>,
    /// The number of probes in flight.
    probes: u32,
}

#[derive(Debug)]
struct Open {
    since: Moment,
    last: Error,
}

/// Counts a claim as a probe until dropped.
#[derive(Debug)]
pub(crate) struct Probe<'a>(&'a Breaker);

impl Breaker {
    fn new((most, pause): (u32, Duration), is_open: Gauge) -> Breaker {
        Breaker { most, pause, is_open, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits a claim. After an error, no request was sent.
    fn admit(&self, now: Moment) -> Result<Option<Probe<'_>>, Error> {
        let mut state = self.lock();
        let Some(open) = &state.open else { return Ok(None) };
        let left = (open.since + self.pause).since(now);
        let when = if !left.is_zero() {
            format!("it is asked again in {left:?}")
        } else if state.probes >= PROBES {
            "others are finding out whether it is back".to_owned()
        } else {
            state.probes += 1;
            return Ok(Some(Probe(self)));
        };
        let what = format!("not asked, because the engine did not answer before; {when}");
        Err(Error::new(ErrorKind::Unavailable, what).source_error(open.last.clone()))
    }

    fn answered(&self, now: Moment) {
        let mut state = self.lock();
        state.unanswered = 0;
        state.answered = now;
        if state.open.take().is_some() {
            self.is_open.decrement(1.0);
            tracing::info!("the engine answers again: claims are sent");
        }
    }

    /// Records that the claim sent at `sent` got no reply.
    fn unanswered(&self, sent: Moment, now: Moment, error: &Error) {
        let mut state = self.lock();
        // A later reply outweighs this failure.
        if sent < state.answered {
            return;
        }
        let again = match &state.open {
            // The claim was sent before the breaker opened, or adds no information.
            Some(open) if now < open.since + self.pause => return,
            Some(_) => true,
            None => false,
        };
        state.unanswered = state.unanswered.saturating_add(1);
        if !again && state.unanswered < self.most {
            return;
        }
        state.open = Some(Open { since: now, last: error.clone() });
        if !again {
            self.is_open.increment(1.0);
            tracing::warn!(pause = ?self.pause, %error, "the engine does not answer: no claims are sent for a while");
        }
    }
}

impl Drop for Probe<'_> {
    fn drop(&mut self) {
        self.0.lock().probes -= 1;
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

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Moment {
        Moment::from_nanos(seconds * 1_000_000_000)
    }

    fn silent(breaker: &Breaker, sent: u64, now: u64) {
        let error = Error::new(ErrorKind::Unavailable, "no answer").maybe();
        breaker.unanswered(at(sent), at(now), &error);
    }

    fn open() -> Breaker {
        let breaker = Breaker::new((3, PAUSE), Gauge::new("open", &[]));
        for now in 1..=3 {
            assert!(breaker.admit(at(now)).unwrap().is_none());
            silent(&breaker, now, now);
        }
        breaker
    }

    #[test]
    fn it_opens_after_so_many_in_a_row() {
        let breaker = Breaker::new((3, PAUSE), Gauge::new("open", &[]));
        for now in 1..20 {
            if now % 3 == 0 {
                breaker.answered(at(now));
            } else {
                silent(&breaker, now, now);
            }
            assert!(breaker.admit(at(now)).is_ok());
        }
        let breaker = open();
        let error = breaker.admit(at(4)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(!error.may_have_taken_effect(), "nothing was asked");
        assert!(error.to_string().contains("asked again in 9s"), "{error}");
    }

    #[test]
    fn half_open_it_lets_three_at_a_time_through() {
        let breaker = open();
        assert!(breaker.admit(at(12)).is_err());
        let probes: Vec<_> = (0..3).map(|_| breaker.admit(at(13)).unwrap().expect("a probe")).collect();
        assert!(breaker.admit(at(13)).is_err());
        // A dropped probe frees its slot.
        drop(probes);
        let probe = breaker.admit(at(13)).unwrap().expect("a probe");
        silent(&breaker, 13, 15);
        drop(probe);
        assert!(breaker.admit(at(24)).is_err(), "it pauses anew");
        let _probe = breaker.admit(at(25)).unwrap().expect("a probe");
        breaker.answered(at(25));
        assert!((0..9).all(|_| breaker.admit(at(25)).unwrap().is_none()), "closed");
    }

    #[test]
    fn what_was_sent_before_the_latest_answer_says_nothing() {
        let breaker = open();
        breaker.answered(at(13));
        for _ in 0..50 {
            silent(&breaker, 12, 14);
        }
        assert!(breaker.admit(at(14)).unwrap().is_none());
        for _ in 0..3 {
            silent(&breaker, 13, 15);
        }
        assert!(breaker.admit(at(15)).is_err());
    }
}
