//! What a lock does when the engine is away or too much is asked of it (R13): a value, the gate before claims that keeps
//! to it, and the gate's circuit breaker.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::background::Background;
use crate::error::{Error, ErrorKind, Result};
use crate::observe::GateMeters;
use crate::observe::Gauge;
use crate::time::Moment;

/// How long a waiter endures that the engine does not answer for its place (R13: fail fast).
pub(crate) const OUTAGE_PATIENCE: Duration = Duration::from_secs(5);

/// Bounds (R14): without them a slip of the pen is a lock that never opens, or never fails.
const MOST: u32 = 1_000_000;
const SHORTEST: Duration = Duration::from_millis(1);
const LONGEST: Duration = Duration::from_secs(24 * 3600);
/// The most gates of a client. Policies are constants; who makes a new one for each attempt is told.
const MOST_GATES: usize = 1000;
/// How many claims at a time find out whether the engine is back.
const PROBES: u32 = 3;

/// What becomes of an attempt when the engine does not answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Outage {
    /// It fails with `Unavailable`. This is what happens unless said otherwise.
    #[default]
    Fail,
    /// Where it would fail, it goes on for so long: it keeps its place among the tasks of this client, and fails
    /// only if the engine has not answered until then. Each outage that it meets is counted anew. A
    /// `try_acquire` does not wait and fails; so does each try of `acquire_retrying`.
    Wait(Duration),
    /// **It goes on without the lock.** The lease that it gets is [degraded](crate::Lease::is_degraded): it
    /// excludes nobody, and others who cannot reach the engine get one, too, at the same time. Its token is 0, which
    /// every [guard](crate::fence) refuses. It ends after so long at the latest: then it is
    /// [lost](crate::Lease::lost).
    ///
    /// Only for work that may be done twice, where not doing it is worse.
    RunWithoutLock(Duration),
}

/// What a lock does when the engine is away, and how much its class may ask. For
/// [`Lock::policy`](crate::Lock::policy).
///
/// It is a value, as [`Retry`](crate::Retry) is: make it once, as a constant. All locks of a client with the same class
/// and the same policy count together.
///
/// ```
/// use std::time::Duration;
/// use tenure::{Outage, Policy};
///
/// /// Outlasts five seconds. After five claims without an answer it asks nothing for two.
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
/// It stands before claims alone. What is held is always renewed and given back, and what it refuses was never asked.
/// Numbers are from 1 to 1,000,000, spans from 1 ms to a day; others are refused when acquiring.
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
    /// Fails when the engine does not answer, and limits nothing.
    pub const fn new() -> Policy {
        Policy {
            outage: Outage::Fail,
            breaker: None,
            most_waiting: None,
            #[cfg(feature = "rate-limit")]
            most_per_second: None,
        }
    }

    /// What becomes of an attempt when the engine does not answer.
    pub const fn outage(mut self, outage: Outage) -> Policy {
        self.outage = outage;
        self
    }

    /// A circuit breaker: after so many claims in a row without an answer nothing is asked for `pause`, and who would
    /// ask meets the [outage](Policy::outage) at once. Then three at a time ask whether the engine is back; the first answer
    /// ends it.
    ///
    /// That somebody else holds a lock is an answer.
    pub const fn breaker(mut self, unanswered: u32, pause: Duration) -> Policy {
        self.breaker = Some((unanswered, pause));
        self
    }

    /// How many attempts may be under way at a time. One more fails with `Full` at once, so that one kind of work cannot
    /// take all tasks and memory.
    pub const fn most_waiting(mut self, attempts: u32) -> Policy {
        self.most_waiting = Some(attempts);
        self
    }

    /// How many attempts may begin per second, and at once after a quiet second. One more fails with `Full` at once.
    /// Each try of `acquire_retrying` is one.
    #[cfg(feature = "rate-limit")]
    pub const fn most_per_second(mut self, attempts: u32) -> Policy {
        self.most_per_second = Some(attempts);
        self
    }

    /// How long an attempt goes on where it would fail.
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

/// What the locks of one class and policy count together, before claims.
#[derive(Debug)]
pub(crate) struct Gate {
    pub(crate) policy: Policy,
    /// Names the queues behind it: who has another policy waits in another queue.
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
    /// The gate of a class and a policy, which is made with the first lock that needs it.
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
            // From the end, so that none is the number of a queue for one.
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
    /// Lets an attempt begin. It is under way until what this answers is dropped.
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

    /// Lets a claim be sent. An error is certain: nothing was asked.
    pub(crate) fn ask(&self) -> Result<Option<Probe<'_>>> {
        let asked = self.breaker.as_ref().map_or(Ok(None), |breaker| breaker.ask(self.background.now()));
        asked.inspect_err(|_| self.meters.refused_breaker.increment(1))
    }

    /// The engine answered a claim, whatever it said.
    pub(crate) fn answered(&self) {
        if let Some(breaker) = &self.breaker {
            breaker.answered(self.background.now());
        }
    }

    /// An acquisition that began at `since` ended because the engine did not answer.
    pub(crate) fn unanswered(&self, since: Moment, error: &Error) {
        if let Some(breaker) = &self.breaker {
            let now = self.background.now();
            // One that waited in a queue was answered before, and then no more for so long.
            breaker.unanswered(since.max(now - OUTAGE_PATIENCE), now, error);
        }
    }
}

/// A circuit breaker for claims.
///
/// Ours, because those to be had wrap a call and judge how it ended. Here a claim outlives the attempt that wanted it (R3):
/// whoever waits for 100 ms at a time would never hear that the engine is silent.
#[derive(Debug)]
struct Breaker {
    /// Opens after so many claims in a row without an answer.
    most: u32,
    /// For so long.
    pause: Duration,
    is_open: Gauge,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    unanswered: u32,
    /// When the latest answer came.
    answered: Moment,
    open: Option<Open>,
    /// The claims that are under way to find out.
    probes: u32,
}

#[derive(Debug)]
struct Open {
    since: Moment,
    last: Error,
}

/// A claim that finds out whether the engine is back, as long as this lives.
#[derive(Debug)]
pub(crate) struct Probe<'a>(&'a Breaker);

impl Breaker {
    fn new((most, pause): (u32, Duration), is_open: Gauge) -> Breaker {
        Breaker { most, pause, is_open, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a claim may be sent. An error is certain: nothing was asked.
    fn ask(&self, now: Moment) -> Result<Option<Probe<'_>>, Error> {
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

    /// The engine answered something.
    fn answered(&self, now: Moment) {
        let mut state = self.lock();
        state.unanswered = 0;
        state.answered = now;
        if state.open.take().is_some() {
            self.is_open.decrement(1.0);
            tracing::info!("the engine answers again: claims are sent");
        }
    }

    /// The engine did not answer what was sent at `sent`.
    fn unanswered(&self, sent: Moment, now: Moment, error: &Error) {
        let mut state = self.lock();
        // An answer that came after that says more.
        if sent < state.answered {
            return;
        }
        let again = match &state.open {
            // It was sent before, or tells nothing new.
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
        // The policy was checked: it is not zero.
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
            assert!(breaker.ask(at(now)).unwrap().is_none());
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
            assert!(breaker.ask(at(now)).is_ok());
        }
        let breaker = open();
        let error = breaker.ask(at(4)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(!error.may_have_taken_effect(), "nothing was asked");
        assert!(error.to_string().contains("asked again in 9s"), "{error}");
    }

    #[test]
    fn half_open_it_lets_three_at_a_time_through() {
        let breaker = open();
        assert!(breaker.ask(at(12)).is_err());
        let probes: Vec<_> = (0..3).map(|_| breaker.ask(at(13)).unwrap().expect("a probe")).collect();
        assert!(breaker.ask(at(13)).is_err());
        // One that was given up makes room.
        drop(probes);
        let probe = breaker.ask(at(13)).unwrap().expect("a probe");
        silent(&breaker, 13, 15);
        drop(probe);
        assert!(breaker.ask(at(24)).is_err(), "it pauses anew");
        let _probe = breaker.ask(at(25)).unwrap().expect("a probe");
        breaker.answered(at(25));
        assert!((0..9).all(|_| breaker.ask(at(25)).unwrap().is_none()), "closed");
    }

    #[test]
    fn what_was_sent_before_the_latest_answer_says_nothing() {
        let breaker = open();
        breaker.answered(at(13));
        for _ in 0..50 {
            silent(&breaker, 12, 14);
        }
        assert!(breaker.ask(at(14)).unwrap().is_none());
        for _ in 0..3 {
            silent(&breaker, 13, 15);
        }
        assert!(breaker.ask(at(15)).is_err());
    }
}
