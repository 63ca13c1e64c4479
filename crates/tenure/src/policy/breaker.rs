//! A circuit breaker for claims.
//!
//! Existing breakers wrap a call and judge its result. Here a claim outlives the attempt that started it (R3), so a caller that
//! waits 100 ms at a time would never see that the engine is silent.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::error::{Error, ErrorKind, Result};
use crate::observe::Gauge;
use crate::time::Moment;

/// How many concurrent claims may probe whether the engine is back.
const PROBES: u32 = 3;

#[derive(Debug)]
pub(super) struct Breaker {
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
    pub(super) fn new((most, pause): (u32, Duration), is_open: Gauge) -> Breaker {
        Breaker { most, pause, is_open, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits a claim. After an error, no request was sent.
    pub(super) fn admit(&self, now: Moment) -> Result<Option<Probe<'_>>, Error> {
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

    pub(super) fn answered(&self, now: Moment) {
        let mut state = self.lock();
        state.unanswered = 0;
        state.answered = now;
        if state.open.take().is_some() {
            self.is_open.decrement(1.0);
            tracing::info!("the engine answers again: claims are sent");
        }
    }

    /// Records that the claim sent at `sent` got no reply.
    pub(super) fn unanswered(&self, sent: Moment, now: Moment, error: &Error) {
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
