//! Decides whether a caller runs its job, from the request, the record and the store's [times](StoreTimes) alone.
//!
//! Each kind of schedule says only how the last run [covers](Coverage) the requested one. [`Request::is_due`] has the
//! rule that they share.

#[cfg(feature = "daily")]
mod by_calendar;
mod paced;
mod repeats;

use std::borrow::Cow;
use std::cmp::Ordering;
use std::time::Duration;

pub(super) use self::paced::{NextCheck, Pace};
pub(super) use self::repeats::Backoff;
#[cfg(feature = "daily")]
use super::calendar;
use super::record::{Details, LastRun, RunState, StoredRun};
use super::schedule::{PERIOD_SLACK_DIVISOR, Rule, Schedule, is_comparable};
use super::{ScheduledTime, tick};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::quoted;

/// What a caller asks for.
#[derive(Clone, Debug, Default)]
pub(super) struct Request {
    pub(super) schedule: Schedule,
    pub(super) retry_failed: bool,
    pub(super) retries: u32,
    /// The failed attempt whose backoff the caller has slept through. A store's clock may not show that.
    pub(super) has_waited_after: Option<u32>,
    pub(super) rewind: bool,
    #[cfg(feature = "daily")]
    pub(super) change_zone: bool,
    pub(super) purpose: Purpose,
    pub(super) force: bool,
    /// A scheduled time, in Unix seconds, for which the caller knows of no run.
    #[cfg(feature = "daily")]
    pub(super) unserved: Option<i64>,
    /// Set for a caller of `next_run`.
    pub(super) pace: Option<Pace>,
}

/// What the caller of a daily or cron job may do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It runs the job if that is due, and otherwise registers its schedule.
    #[default]
    Run,
    /// It registers its schedule, as after an edit.
    Register,
    /// It has registered its schedule before, and does so again only to end a false alert.
    Repair,
}

/// Times by the store's clock.
#[derive(Clone, Copy)]
pub(super) struct StoreTimes {
    /// A job with named ticks needs none, and a periodic job can do without it.
    pub(super) now: Option<Duration>,
    /// The record may lack the runs that began before this time.
    pub(super) complete_since: Option<Duration>,
}

pub(super) enum Decision {
    /// The caller needs the job's lock. If the decision was made under it, the run begins.
    Run(Box<Plan>),
    Skip(Skip),
}

/// A run that is due.
pub(super) struct Plan {
    pub(super) tick: String,
    pub(super) details: Details,
    pub(super) scheduled_at: Option<ScheduledTime>,
    /// How many scheduled times have passed without a run, up to [`MAX_MISSED_TIMES`].
    pub(super) missed_times: usize,
}

/// Counting takes a search for each time, and delays the run.
pub(super) const MAX_MISSED_TIMES: usize = 10_000;

pub(super) struct Skip {
    pub(super) last: LastRun,
    /// Why the skip is no success: the caller's tick has failed, or its scheduled time is unknown.
    pub(super) error: Option<Error>,
    /// Whether the decision counts only if it was made under the job's lock.
    pub(super) needs_lock: bool,
    /// Whether the reason is a run of a later named tick.
    pub(super) is_for_later_tick: bool,
    /// The record that is still to be written. Unless the skip needs the lock, it is written only if that is free.
    pub(super) amendment: Option<Box<Amendment>>,
    /// Whether the caller has written one.
    pub(super) has_amended: bool,
    /// The next scheduled time, if it is near enough to wait for.
    pub(super) upcoming: Option<Upcoming>,
    /// Set if the only reason is that a retry is not due yet.
    pub(super) backoff: Option<Backoff>,
    /// Meaningful only for a request with a [`Pace`].
    pub(super) next_check: NextCheck,
}

/// A record that a caller writes although it skips the job. It has the same last run.
pub(super) struct Amendment {
    pub(super) record: Option<StoredRun>,
}

#[derive(Clone, Copy)]
pub(super) struct Upcoming {
    pub(super) time: i64,
    pub(super) delay: Duration,
}

/// How the last run relates to the requested one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    /// There was no run, or it was for an earlier period, tick or time.
    Earlier,
    Same,
    Later,
}

/// # Errors
/// `Invalid` if the request contradicts the record.
pub(super) fn decide(
    request: &Request,
    stored: Option<&StoredRun>,
    mut times: StoreTimes,
) -> Result<Decision> {
    // These callers accept that the job runs twice.
    if request.allows_retries() || request.force {
        times.complete_since = None;
    }
    if let Some(pace) = request.pace {
        return paced::decide(request, pace, stored, times);
    }
    let decision = decide_by_schedule(request, stored, times)?;
    if let (Decision::Run(plan), Some(last)) = (&decision, stored)
        && let Some(backoff) = request.backoff_before(plan, last)
    {
        let skip = if request.schedule.is_timed() {
            Skip::after(Some(last))
        } else {
            // The caller of a tick waits under the lock, so that no later tick passes it.
            Skip { needs_lock: true, ..Skip::of_tick(last, Coverage::Same) }
        };
        return Ok(Decision::Skip(Skip { backoff: Some(backoff), ..skip }));
    }
    Ok(decision)
}

fn decide_by_schedule(request: &Request, stored: Option<&StoredRun>, times: StoreTimes) -> Result<Decision> {
    let now = times.now;
    let schedule = &*request.schedule_after(stored)?;
    let last = stored.and_then(StoredRun::as_run);
    let (tick, coverage) = match &schedule.rule {
        Rule::Tick(name) => (name.clone(), coverage_of_tick(request, last, name)?),
        Rule::Every(period) => (String::new(), coverage_of_period(last, *period, schedule.slack)),
        #[cfg(feature = "daily")]
        Rule::Calendar(calendar) => return by_calendar::decide(request, schedule, calendar, stored, times),
        // The remaining schedules come from records of released versions, so the run is forced.
        #[cfg(feature = "daily")]
        Rule::UntimedDaily(zone) => {
            (calendar::dated_tick(calendar::valid_second(now)?, "", zone), Coverage::Earlier)
        }
        _ => (String::new(), Coverage::Earlier),
    };
    if !request.is_due(schedule, last, coverage) {
        return Ok(Decision::Skip(match last {
            Some(last) if !schedule.is_timed() => Skip::of_tick(last, coverage),
            _ => Skip::after(last),
        }));
    }
    let mut plan = Plan::after(last, schedule, tick, now);
    // A period names no work that could have been done, so its forced run is retried like any other.
    plan.details.is_repeat = !schedule.is_timed() && has_succeeded(last, coverage);
    plan.details.attempt = request.attempt_after(last, coverage).filter(|_| !plan.details.is_repeat);
    Ok(Decision::Run(Box::new(plan)))
}

impl Request {
    /// Returns the name of a setting that has no effect on a job whose runs start exactly on schedule.
    pub(super) fn setting_that_start_ignores(&self) -> Option<&'static str> {
        #[cfg(feature = "daily")]
        if self.change_zone && !self.schedule.is_calendar() {
            return Some("change_zone");
        }
        self.schedule.slack.map(|_| "slack").or(self.rewind.then_some("rewind"))
    }

    /// Returns the schedule of this run. A forced run without a schedule continues that of the record.
    pub(super) fn schedule_after(&self, stored: Option<&StoredRun>) -> Result<Cow<'_, Schedule>> {
        match (&self.schedule.rule, stored.filter(|stored| stored.is_of_a_job())) {
            (Rule::Unset, Some(stored)) => Ok(Cow::Owned(Schedule::of(stored))),
            (Rule::Unset, None) => Err(Error::new(ErrorKind::Invalid, "the job has no run record")
                .advice("check the key, or set the job's schedule too")),
            _ => Ok(Cow::Borrowed(&self.schedule)),
        }
    }

    fn is_due(&self, schedule: &Schedule, last: Option<&StoredRun>, coverage: Coverage) -> bool {
        let Some(last) = last.filter(|_| !self.force) else { return true };
        match (coverage, last.state()) {
            (Coverage::Later, _) | (Coverage::Same, RunState::Done) => false,
            (Coverage::Same, _) if self.continues(last) => true,
            (Coverage::Same, RunState::Failed) => self.retry_failed && !last.details().is_repeat,
            // The caller waits for the outcome.
            (Coverage::Same, RunState::Running) => self.retry_failed,
            // Callers would otherwise pile up behind a run that has outlasted its period. Without an owner, the run may
            // have died long ago.
            (Coverage::Earlier, RunState::Running) if schedule.is_timed() && last.has_owner() => {
                self.allows_retries()
            }
            (Coverage::Earlier, _) => true,
        }
    }
}

impl Plan {
    /// Returns a run that carries over what the record says about earlier runs.
    fn after(last: Option<&StoredRun>, schedule: &Schedule, tick: String, now: Option<Duration>) -> Plan {
        let mut details = schedule.details();
        details.start = now;
        details.success = last.and_then(StoredRun::succeeded_ago);
        details.failures = last.map_or(0, StoredRun::consecutive_failures);
        Plan { tick, details, scheduled_at: None, missed_times: 0 }
    }
}

impl Skip {
    fn after(last: Option<&StoredRun>) -> Skip {
        let last = last.map_or_else(LastRun::placeholder, StoredRun::last_run);
        Skip {
            last,
            error: None,
            needs_lock: false,
            is_for_later_tick: false,
            amendment: None,
            has_amended: false,
            upcoming: None,
            backoff: None,
            next_check: NextCheck::default(),
        }
    }

    /// A caller relies on the work of its tick, so only a success or a later tick lets it continue.
    fn of_tick(last: &StoredRun, coverage: Coverage) -> Skip {
        let skip = Skip { is_for_later_tick: coverage == Coverage::Later, ..Skip::after(Some(last)) };
        if skip.is_for_later_tick || has_succeeded(Some(last), coverage) {
            return skip;
        }
        // No run is in progress under the lock, so the caller waits for the outcome. It also confirms a death there,
        // because some stores read the holders and the record separately, and a run that ends meanwhile looks dead.
        let needs_lock = last.state() == RunState::Running || last.has_died();
        Skip { error: Some(failed_tick(last)), needs_lock, ..skip }
    }
}

fn failed_tick(failed: &StoredRun) -> Error {
    let how = match (failed.details().exit_status, &failed.details().cause) {
        (_, Some(cause)) => format!(" with the cause {}", quoted(cause)),
        (Some(status), None) => format!(" with exit status {status}"),
        (None, None) => String::new(),
    };
    let host = failed.last_run().host;
    let what =
        format!("the run of tick {} by {} has failed{how}", quoted(failed.tick()), host.escape_debug());
    // A limit on retries applies only to a run whose attempts were counted from the first.
    let advice = if failed.details().attempt.is_some() {
        "to run it again, pass --force to `tenure run`, or allow more retries with --retries (retries in a program)"
    } else {
        "to run it again, pass --force to `tenure run`, or allow retries with --retry-failed (retry_failed in a \
         program)"
    };
    Error::new(ErrorKind::RunFailed, what).advice(advice)
}

/// Returns whether the recorded tick or time stays in the record, and has succeeded before.
fn has_succeeded(last: Option<&StoredRun>, coverage: Coverage) -> bool {
    coverage != Coverage::Earlier
        && last.is_some_and(|last| last.state() == RunState::Done || last.details().is_repeat)
}

fn coverage_of_period(last: Option<&StoredRun>, period: Duration, slack: Option<Duration>) -> Coverage {
    let shortest = period.saturating_sub(slack.unwrap_or(period / PERIOD_SLACK_DIVISOR));
    if last.is_some_and(|last| last.started_ago() < shortest) { Coverage::Same } else { Coverage::Earlier }
}

fn coverage_of_tick(request: &Request, last: Option<&StoredRun>, name: &str) -> Result<Coverage> {
    match last {
        Some(last) if last.tick() == name => Ok(Coverage::Same),
        Some(last) if !request.rewind && is_comparable(last, name) => match tick::order(last.tick(), name)? {
            Ordering::Less => Ok(Coverage::Earlier),
            Ordering::Equal => Ok(Coverage::Same),
            // A forced run would lower the recorded tick, so that the later ticks would run again.
            Ordering::Greater if request.force => {
                let what = format!("the later tick {} has already run", quoted(last.tick()));
                Err(Error::new(ErrorKind::Invalid, what)
                    .advice("rewind the job if the later ticks may run again"))
            }
            Ordering::Greater => tick::check_precedes(last.tick(), name).map(|()| Coverage::Later),
        },
        _ => Ok(Coverage::Earlier),
    }
}
