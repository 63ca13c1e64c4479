//! A circuit breaker for acquire requests.
//!
//! General-purpose breakers wrap a call and judge its result. Here a request outlives the call that started it, so a
//! caller that waits only 100 ms at a time would never see that the store is unresponsive. This breaker judges the
//! requests instead.
//!
//! | State | Requests | Next state |
//! | --- | --- | --- |
//! | Closed | All are admitted. | Open, after `threshold` consecutive failures |
//! | Open | None is admitted. | Half-open after `open_for`, or closed if an earlier request gets a reply |
//! | Half-open | Up to [`MAX_PROBES`] at a time are admitted. | Closed after a reply, or open after a failure |
//!
//! The operations of all local queues with the same policy state share one breaker, from any thread. No other lock of
//! the client is taken while its mutex is held. A cancelled probe frees its slot when its [`Probe`] is dropped.

use std::sync::MutexGuard;
use std::time::Duration;

use metrics::Gauge;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;

/// The maximum number of concurrent requests while the breaker is half-open.
const MAX_PROBES: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct BreakerSettings {
    /// The breaker opens after this many consecutive requests without a reply.
    pub(super) threshold: u32,
    /// How long the breaker stays open.
    pub(super) open_for: Duration,
}

#[derive(Debug)]
pub(super) struct Breaker {
    settings: BreakerSettings,
    is_open: Gauge,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    consecutive_failures: u32,
    /// When the latest reply arrived.
    last_reply_at: Moment,
    open: Option<Open>,
    /// The number of probes in flight.
    probes: u32,
}

#[derive(Debug)]
struct Open {
    since: Moment,
    last_error: Error,
}

/// Counts a request as a probe until dropped.
#[derive(Debug)]
pub(crate) struct Probe<'a>(&'a Breaker);

impl Breaker {
    pub(super) fn new(settings: BreakerSettings, is_open: Gauge) -> Breaker {
        Breaker { settings, is_open, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Admits a request, unless the breaker is open. Returns a probe if it is half-open.
    pub(super) fn admit(&self, now: Moment) -> Result<Option<Probe<'_>>, Error> {
        let mut state = self.lock();
        let Some(open) = &state.open else { return Ok(None) };
        let remaining = (open.since + self.settings.open_for).since(now);
        let reason = if !remaining.is_zero() {
            format!("the circuit breaker is open for another {remaining:?}")
        } else if state.probes >= MAX_PROBES {
            "the circuit breaker is half-open and all probe requests are in use".to_owned()
        } else {
            state.probes += 1;
            return Ok(Some(Probe(self)));
        };
        let what = format!("no request was sent, because earlier requests got no reply; {reason}");
        Err(Error::new(ErrorKind::Unavailable, what).source_error(open.last_error.clone()))
    }

    pub(super) fn answered(&self, now: Moment) {
        let mut state = self.lock();
        state.consecutive_failures = 0;
        state.last_reply_at = now;
        if state.open.take().is_some() {
            self.is_open.decrement(1.0);
            drop(state);
            tracing::info!("the store replies again; the circuit breaker is closed");
        }
    }

    /// Records that the request sent at `sent` got no reply.
    pub(super) fn unanswered(&self, sent: Moment, now: Moment, error: &Error) {
        let mut state = self.lock();
        // A later reply outweighs this failure.
        if sent < state.last_reply_at {
            return;
        }
        let was_open = match &state.open {
            // The request was sent before the breaker opened, so its failure adds no information.
            Some(open) if now < open.since + self.settings.open_for => return,
            Some(_) => true,
            None => false,
        };
        state.consecutive_failures = state.consecutive_failures.saturating_add(1);
        if !was_open && state.consecutive_failures < self.settings.threshold {
            return;
        }
        state.open = Some(Open { since: now, last_error: error.clone() });
        if !was_open {
            self.is_open.increment(1.0);
            drop(state);
            tracing::warn!(pause = ?self.settings.open_for, %error, "the store is unavailable; the circuit breaker is open");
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

    fn record_failure(breaker: &Breaker, sent: u64, now: u64) {
        let error = Error::new(ErrorKind::Unavailable, "no answer").maybe();
        breaker.unanswered(at(sent), at(now), &error);
    }

    fn open() -> Breaker {
        let breaker = Breaker::new(BreakerSettings { threshold: 3, open_for: PAUSE }, Gauge::noop());
        for now in 1..=3 {
            assert!(breaker.admit(at(now)).unwrap().is_none());
            record_failure(&breaker, now, now);
        }
        breaker
    }

    #[test]
    fn it_opens_after_consecutive_failures() {
        let breaker = Breaker::new(BreakerSettings { threshold: 3, open_for: PAUSE }, Gauge::noop());
        for now in 1..20 {
            if now % 3 == 0 {
                breaker.answered(at(now));
            } else {
                record_failure(&breaker, now, now);
            }
            assert!(breaker.admit(at(now)).is_ok());
        }
        let breaker = open();
        let error = breaker.admit(at(4)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(!error.may_have_taken_effect(), "no request was sent");
        assert!(error.to_string().contains("open for another 9s"), "{error}");
    }

    #[test]
    fn a_half_open_breaker_admits_three_probes_at_a_time() {
        let breaker = open();
        assert!(breaker.admit(at(12)).is_err());
        let probes: Vec<_> = (0..3).map(|_| breaker.admit(at(13)).unwrap().expect("a probe")).collect();
        assert!(breaker.admit(at(13)).is_err());
        // A dropped probe frees its slot.
        drop(probes);
        let probe = breaker.admit(at(13)).unwrap().expect("a probe");
        record_failure(&breaker, 13, 15);
        drop(probe);
        assert!(breaker.admit(at(24)).is_err(), "a failed probe opens the breaker again");
        let _probe = breaker.admit(at(25)).unwrap().expect("a probe");
        breaker.answered(at(25));
        assert!((0..9).all(|_| breaker.admit(at(25)).unwrap().is_none()), "closed");
    }

    #[test]
    fn a_failure_that_was_sent_before_the_latest_reply_is_ignored() {
        let breaker = open();
        breaker.answered(at(13));
        for _ in 0..50 {
            record_failure(&breaker, 12, 14);
        }
        assert!(breaker.admit(at(14)).unwrap().is_none());
        for _ in 0..3 {
            record_failure(&breaker, 13, 15);
        }
        assert!(breaker.admit(at(15)).is_err());
    }
}
