//! Daily and cron schedules, as sequences of scheduled times.
//!
//! Each time *opens* a little early, by the slack, because schedulers are not exact. All times are seconds since the
//! Unix epoch.

mod cron;
mod daily;
mod zone;

use std::fmt;
use std::iter::successors;
use std::time::Duration;

use jiff::Timestamp;

use self::cron::Cron;
use self::daily::Daily;
pub(super) use self::daily::{DEFAULT_SLACK, dated_tick, parse_tick, valid_second};
pub(super) use self::zone::Zone;
use super::ScheduledTime;
use super::record::StoredRun;
use crate::base::error::{Error, ErrorKind, Result};

#[derive(Clone, Debug)]
pub(super) enum Calendar {
    Daily(Daily),
    Cron(Cron),
}

/// How a caller relates its runs to the scheduled times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timing {
    /// A run may start as soon as its time has opened, and covers all times before its start.
    Early,
    /// A run serves one time that has passed. This is the rule of `catch_up`.
    Exact,
}

impl Calendar {
    pub(super) fn daily(text: &str) -> Result<Calendar> {
        Daily::read(text).map(Calendar::Daily)
    }

    pub(super) fn cron(text: &str) -> Result<Calendar> {
        Cron::read(text).map(Calendar::Cron)
    }

    /// Returns the calendar that a record registers.
    pub(super) fn registered(stored: &StoredRun) -> Option<Calendar> {
        let text = &stored.details().registration.as_ref()?.schedule;
        Calendar::daily(text).or_else(|_| Cron::parse(text).map(Calendar::Cron)).ok()
    }

    /// Returns the calendar under which a run took place, if its record shows that.
    pub(super) fn of(run: &StoredRun) -> Option<Calendar> {
        let tick = parse_tick(run.tick()).filter(|_| !run.details().has_named_tick)?;
        match &run.details().cron {
            Some(expression) => Cron::parse(&format!("{expression} {}", tick.zone)).ok().map(Calendar::Cron),
            None => Daily::of(&tick).map(Calendar::Daily),
        }
    }

    pub(super) fn zone(&self) -> &Zone {
        match self {
            Calendar::Daily(daily) => daily.zone(),
            Calendar::Cron(cron) => cron.zone(),
        }
    }

    /// Rejects a schedule without a zone if it has other times in this machine's zone than in UTC. A scheduler starts
    /// the job at local times, so a start could always miss the time to catch up. Guessing the machine's zone would
    /// give replicas different schedules.
    pub(super) fn check_default_zone(&self) -> Result<()> {
        let is_unchanged_by = |offset: i32| {
            offset == 0 || matches!(self, Calendar::Cron(cron) if cron.is_unchanged_by(offset.into()))
        };
        if !self.zone().is_default || zone::offsets_of_machine().into_iter().all(is_unchanged_by) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Invalid, "the schedule must name its time zone, because this machine is not on UTC")
            .advice("pass --tz with your scheduler's zone, or --tz UTC (in a program, append the zone to the schedule)"))
    }

    /// Returns the latest scheduled time that is not after `moment`.
    pub(super) fn latest(&self, moment: i64) -> i64 {
        match self {
            Calendar::Daily(daily) => daily.latest(moment),
            Calendar::Cron(cron) => cron.latest(moment),
        }
    }

    pub(super) fn time_after(&self, moment: i64) -> Option<i64> {
        match self {
            Calendar::Daily(daily) => daily.time_after(moment),
            Calendar::Cron(cron) => cron.time_after(moment),
        }
    }

    pub(super) fn opening(&self, time: i64, slack: Option<Duration>) -> i64 {
        match self {
            Calendar::Daily(_) => time - daily::slack_seconds(slack),
            Calendar::Cron(cron) => cron.opening(time, slack),
        }
    }

    /// Returns the latest scheduled time that has opened by `moment`.
    pub(super) fn latest_opened(&self, moment: i64, slack: Option<Duration>) -> i64 {
        // A time opens after the previous one has passed, so at most one future time is open.
        let next = self.time_after(moment).filter(|next| self.opening(*next, slack) <= moment);
        next.unwrap_or_else(|| self.latest(moment))
    }

    /// Returns the time up to which the last run has served this calendar. That run may have had another schedule.
    pub(super) fn served_by(
        &self,
        last: &StoredRun,
        now: i64,
        slack: Option<Duration>,
        timing: Timing,
    ) -> i64 {
        let tick = parse_tick(last.tick());
        let by_age = (now - daily::ceil_seconds(last.started_ago())).max(0);
        let began = tick.as_ref().map_or(by_age, |tick| tick.began);
        // The slack is that of the run, so an edit of the slack neither repeats nor loses a run.
        let covered = |calendar: &Calendar| calendar.latest_opened(began, last.details().slack);
        match (self, tick, last.details().served) {
            (Calendar::Daily(daily), Some(tick), _) => daily.served_by(&tick, slack, timing),
            (Calendar::Daily(_), None, _) => self.latest_opened(began, slack),
            (Calendar::Cron(_), _, Some(served)) if timing == Timing::Exact => served,
            (Calendar::Cron(_), _, served) => {
                let served = served.or_else(|| Calendar::of(last).as_ref().map(covered));
                covered(self).max(served.unwrap_or(i64::MIN))
            }
        }
    }

    /// Returns the tick of a run that begins at `now`, after which the job has served `time`.
    pub(super) fn tick(&self, now: i64, time: i64, slack: Option<Duration>) -> String {
        match self {
            Calendar::Daily(daily) => daily.tick_at(now, time, slack),
            Calendar::Cron(cron) => dated_tick(now, "", cron.zone()),
        }
    }

    /// Returns the tick that a run would have had in this calendar's time zone, if it ran in another.
    pub(super) fn adopted_tick(&self, last: &str, slack: Option<Duration>) -> Option<String> {
        let last = parse_tick(last).filter(|tick| !self.zone().has_name(tick.zone))?;
        let time = match self {
            Calendar::Daily(daily) => daily.served_by(&last, slack, Timing::Exact),
            Calendar::Cron(_) => last.began,
        };
        Some(self.tick(last.began, time, slack))
    }

    /// Counts `first` and the scheduled times between it and `end`, up to a limit.
    pub(super) fn count_times(&self, first: i64, end: i64, limit: usize) -> usize {
        successors(Some(first), |time| self.time_after(*time))
            .take_while(|time| *time < end)
            .take(limit)
            .count()
    }

    pub(super) fn scheduled_time(&self, time: i64) -> ScheduledTime {
        let timestamp = Timestamp::from_second(time).unwrap_or_default();
        let offset = self.zone().rules().to_offset(timestamp);
        let text = if offset.is_zero() {
            timestamp.to_string()
        } else {
            timestamp.display_with_offset(offset).to_string()
        };
        ScheduledTime::new(timestamp.as_second(), text)
    }
}

/// The text from which the calendar can be read again.
impl fmt::Display for Calendar {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Calendar::Daily(daily) => daily.fmt(f),
            Calendar::Cron(cron) => write!(f, "{} {}", cron.expression(), cron.zone().name()),
        }
    }
}
