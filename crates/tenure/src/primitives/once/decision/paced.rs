//! The decision for a caller of `next_run`, which asks again and again, and never waits in the queue.
//!
//! It adds no reason to run. It postpones a retry, skips a time that this call has settled, and says when to ask next.
//! The backoff follows from the record, so it holds across calls, replicas and restarts.

use std::time::Duration;

use super::{Decision, Purpose, Request, StoreTimes};
use crate::base::error::Result;
use crate::primitives::once::backoff::{self, FIRST_DELAY};
use crate::primitives::once::record::{RunState, StoredRun};
use crate::primitives::once::schedule::{Rule, Schedule};
#[cfg(feature = "daily")]
use crate::primitives::once::{calendar::valid_second, overdue::seconds};

/// What a caller remembers between two checks.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::primitives::once) struct Pace {
    /// The scheduled time that needs no further run. This call does not repeat it, even if the record vanishes.
    settled: Option<i64>,
}

#[derive(Clone, Copy, Default)]
pub(in crate::primitives::once) struct NextCheck {
    pub(in crate::primitives::once) delay: Duration,
    pub(in crate::primitives::once) pace: Pace,
}

/// Where the present lies in a job's schedule.
struct Position {
    /// The latest scheduled time that has passed, if the job has a calendar.
    time: Option<i64>,
    /// How long ago that time was, or the start or end of the current period.
    elapsed: Duration,
    /// The job's time to catch up, or its period.
    window: Duration,
    /// For how much longer a run may start for that time or period.
    remaining: Duration,
    until_next: Duration,
}

pub(super) fn decide(
    request: &Request,
    pace: Pace,
    stored: Option<&StoredRun>,
    times: StoreTimes,
) -> Result<Decision> {
    let last = stored.and_then(StoredRun::as_run);
    let position = Position::of(&request.schedule, last, times.now)?;
    let is_running = last.is_some_and(|last| last.state() == RunState::Running);
    // A run that was ending may have looked dead when this call settled its time.
    let is_continued = !is_running && last.is_some_and(|last| request.continues(last));
    let is_settled = !is_continued && position.time.is_some() && position.time == pace.settled;
    let until_retry = last
        .filter(|last| request.retry_failed && last.state() == RunState::Failed)
        .map(|failed| position.until_retry(failed));
    let single_check = Request {
        retry_failed: until_retry == Some(Duration::ZERO),
        retries: if is_running { 0 } else { request.retries },
        purpose: if is_settled { Purpose::Repair } else { request.purpose },
        pace: None,
        #[cfg(feature = "daily")]
        unserved: match (&request.schedule.rule, pace.settled) {
            (Rule::Calendar(calendar), Some(settled)) => calendar.time_after(settled),
            _ => None,
        },
        ..request.clone()
    };
    let mut decision = super::decide(&single_check, stored, times)?;
    let Decision::Skip(skip) = &mut decision else { return Ok(decision) };

    let may_be_withdrawn = last.is_some_and(|last| last.unfinished_owner().is_some());
    let recheck = match (skip.backoff, until_retry) {
        _ if is_settled => None,
        (Some(backoff), _) => Some(backoff.delay),
        (None, Some(delay)) => Some(delay).filter(|delay| !delay.is_zero() && *delay < position.remaining),
        // The run may be handed back or retried, however long it takes.
        (None, None) if is_running => Some(position.until_recheck().unwrap_or(Duration::MAX)),
        (None, None) => position.until_recheck().filter(|_| may_be_withdrawn),
    };
    skip.next_check = NextCheck {
        delay: recheck.unwrap_or(Duration::MAX).min(position.until_next),
        pace: Pace { settled: position.time.filter(|_| recheck.is_none()) },
    };
    Ok(decision)
}

impl Position {
    #[cfg_attr(not(feature = "daily"), allow(unused_variables, reason = "only a calendar needs the time"))]
    fn of(schedule: &Schedule, last: Option<&StoredRun>, now: Option<Duration>) -> Result<Position> {
        match &schedule.rule {
            Rule::Every(period) => Ok(Position::in_period(*period, last)),
            #[cfg(feature = "daily")]
            Rule::Calendar(calendar) => {
                let second = valid_second(now)?;
                let now = now.unwrap_or_default();
                let time = calendar.latest(second);
                let elapsed = seconds(second - time) + Duration::from_nanos(now.subsec_nanos().into());
                let window = schedule.catch_up.unwrap_or_default();
                let until_next = calendar
                    .time_after(second)
                    .map_or(Duration::MAX, |next| seconds(next).saturating_sub(now));
                let remaining = window.saturating_sub(elapsed).min(until_next);
                Ok(Position { time: Some(time), elapsed, window, remaining, until_next })
            }
            _ => unreachable!("`next_run` has rejected every other schedule"),
        }
    }

    fn in_period(period: Duration, last: Option<&StoredRun>) -> Position {
        let age = last.map_or(period, StoredRun::started_ago);
        let (elapsed, until_next) = match age.checked_sub(period) {
            // The job stays due until a run starts.
            Some(late_by) => (late_by, Duration::MAX),
            None => (age, period - age),
        };
        Position { time: None, elapsed, window: period, remaining: until_next, until_next }
    }

    /// Returns the rest of the delay for `retry_failed`.
    fn until_retry(&self, failed: &StoredRun) -> Duration {
        let mut delay = backoff::delay(failed.consecutive_failures().saturating_sub(1), self.window);
        if self.time.is_some() {
            // The count includes the failures for earlier times, so it would make the delay too long. The delay is
            // therefore capped at the time that has passed since the scheduled time, plus the first delay.
            delay = delay.min(self.elapsed.saturating_sub(failed.started_ago()) + FIRST_DELAY);
        }
        delay.saturating_sub(failed.ended_ago())
    }

    /// Returns when to look at an unfinished run again, unless no run can start any more.
    fn until_recheck(&self) -> Option<Duration> {
        let delay = self.elapsed.clamp(FIRST_DELAY, backoff::longest_delay(self.window));
        (!self.remaining.is_zero()).then(|| backoff::within(delay, self.remaining))
    }
}
