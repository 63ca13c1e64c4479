//! The schedules of jobs: their settings, which of them are valid, and how a record describes them.

use std::time::Duration;

#[cfg(feature = "daily")]
use super::calendar::{self, Calendar, Zone};
use super::record::{Details, StoredRun};
use crate::base::duration;
use crate::base::error::{Error, ErrorKind, Result};

/// The maximum length of a tick's name, in bytes.
const MAX_TICK_BYTES: usize = 256;
const DAY: Duration = Duration::from_secs(86_400);
/// The shortest time for which a record is kept. Some stores count expiry in whole seconds.
const MIN_KEEP: Duration = Duration::from_secs(1);
/// The longest time for which a record with an expiry is kept, in days. Every store can represent it.
const MAX_KEEP_DAYS: u32 = 36_500;
/// Scheduled times have whole seconds.
const MIN_CATCH_UP: Duration = Duration::from_secs(1);
/// The default slack of a periodic job is this fraction of its period.
pub(super) const PERIOD_SLACK_DIVISOR: u32 = 10;

#[derive(Clone, Debug, Default)]
pub(super) enum Rule {
    #[default]
    Unset,
    Invalid(Error),
    Every(Duration),
    Tick(String),
    #[cfg(feature = "daily")]
    Calendar(Calendar),
    /// A daily job in this zone whose time is unknown, because version 0.1.0 has recorded its last run.
    #[cfg(feature = "daily")]
    UntimedDaily(Zone),
}

/// A rule with its settings.
#[derive(Clone, Debug, Default)]
pub(super) struct Schedule {
    pub(super) rule: Rule,
    pub(super) slack: Option<Duration>,
    pub(super) catch_up: Option<Duration>,
    pub(super) keep: Option<Duration>,
}

impl Schedule {
    /// Returns the schedule that a record registers, or else that of its run, as far as the record shows it.
    pub(super) fn of(stored: &StoredRun) -> Schedule {
        let details = stored.details();
        let rule = calendar_rule(stored).unwrap_or_else(|| match details.every {
            Some(period) => Rule::Every(period),
            None if stored.tick().is_empty() => Rule::Unset,
            None => Rule::Tick(stored.tick().to_owned()),
        });
        let catch_up = details.registration.as_ref().map(|registration| registration.catch_up);
        Schedule { rule, slack: details.slack, catch_up, keep: stored.configured_keep() }
    }

    /// Returns what the record of a run says about this schedule, apart from its tick.
    pub(super) fn details(&self) -> Details {
        let mut details = Details::default();
        // A run that catches up never starts early, so other callers must not count it for the next time.
        details.slack = if self.catch_up.is_some() { Some(Duration::ZERO) } else { self.slack };
        details.keep = self.keep;
        match &self.rule {
            Rule::Tick(_) => details.has_named_tick = true,
            Rule::Every(period) => details.every = Some(*period),
            #[cfg(feature = "daily")]
            Rule::Calendar(Calendar::Cron(cron)) => details.cron = Some(cron.expression().to_owned()),
            _ => {}
        }
        details
    }

    pub(super) fn check(&self) -> Result<()> {
        let invalid = |what: &str| Err(Error::new(ErrorKind::Invalid, what));
        match &self.rule {
            Rule::Invalid(error) => Err(error.clone()),
            Rule::Every(period) if period.is_zero() => invalid("the period must be greater than zero"),
            Rule::Every(period) if self.slack.is_some_and(|slack| slack >= *period) => {
                invalid("the slack must be shorter than the period")
            }
            Rule::Tick(name) if name.is_empty() || name.len() > MAX_TICK_BYTES => {
                invalid("the name of a tick must be 1 to 256 bytes long")
            }
            Rule::Tick(name) if name.chars().any(char::is_control) => {
                invalid("the name of a tick must not contain control characters")
            }
            #[cfg(feature = "daily")]
            Rule::Calendar(_) if self.slack.is_some_and(|slack| slack >= DAY) => {
                invalid("the slack must be shorter than a day")
            }
            #[cfg(feature = "daily")]
            Rule::Calendar(Calendar::Cron(cron))
                if self.slack.is_some_and(|slack| slack >= cron.shortest_interval()) =>
            {
                invalid("the slack must be shorter than the time between two scheduled times")
            }
            _ if self.catch_up.is_some() && !self.is_calendar() => {
                invalid("only a daily or cron job can catch up, because no other has scheduled times")
            }
            _ if self.catch_up.is_some_and(|catch_up| catch_up < MIN_CATCH_UP) => {
                invalid("the time to catch up must be at least 1s")
            }
            _ => self.check_keep(),
        }
    }

    /// Rejects an expiry that could let the job run twice in one period.
    fn check_keep(&self) -> Result<()> {
        let Some(keep) = self.keep else { return Ok(()) };
        let requirement = match &self.rule {
            Rule::Every(period) if keep < *period => {
                format!("at least the period, which is {}", duration::format(*period))
            }
            // A change of the clocks or of the named time makes a day longer than 24 hours.
            #[cfg(feature = "daily")]
            Rule::Calendar(Calendar::Daily(_)) if keep < DAY * 2 => {
                "at least two days for a daily job".to_owned()
            }
            // The times of a schedule can be years apart.
            #[cfg(feature = "daily")]
            Rule::Calendar(Calendar::Cron(_)) => {
                "as long as the job exists, because it has a cron schedule".to_owned()
            }
            _ if keep < MIN_KEEP => format!("at least {MIN_KEEP:?}"),
            _ if keep > DAY * MAX_KEEP_DAYS => format!("at most {MAX_KEEP_DAYS} days, or without an expiry"),
            _ => return Ok(()),
        };
        let keep = duration::format(keep);
        let what = format!("the run record would expire after {keep}, but must be kept for {requirement}");
        Err(Error::new(ErrorKind::Invalid, what))
    }

    /// Whether the store's clock decides when a run is due.
    pub(super) fn is_timed(&self) -> bool {
        // Without the feature `daily`, the record of a calendar job looks like one with a named tick.
        self.catch_up.is_some() || !matches!(self.rule, Rule::Tick(_))
    }

    /// Whether the schedule names times of day.
    pub(super) fn is_calendar(&self) -> bool {
        !matches!(self.rule, Rule::Unset | Rule::Every(_) | Rule::Tick(_))
    }

    /// Describes the schedule for an operator.
    pub(super) fn describe(&self) -> Option<String> {
        match &self.rule {
            Rule::Every(period) => Some(format!("every {}", duration::format(*period))),
            #[cfg(feature = "daily")]
            Rule::Calendar(daily @ Calendar::Daily(_)) => Some(format!("daily at {daily}")),
            #[cfg(feature = "daily")]
            Rule::Calendar(cron) => Some(cron.to_string()),
            _ => None,
        }
    }
}

/// Returns whether the tick of the last run has an order with a named tick. That of a daily or cron job is a time, so
/// it says nothing about a counter or a version.
pub(super) fn is_comparable(last: &StoredRun, named_tick: &str) -> bool {
    let starts_with_year =
        named_tick.split_once('-').is_some_and(|(year, _)| year.len() == 4 && year.parse::<u16>().is_ok());
    !last.tick().is_empty() && (starts_with_year || rule_of_run(last).is_none())
}

#[cfg(feature = "daily")]
fn calendar_rule(stored: &StoredRun) -> Option<Rule> {
    Calendar::registered(stored).map(Rule::Calendar).or_else(|| rule_of_run(stored))
}

/// Returns the rule of a daily or cron run.
#[cfg(feature = "daily")]
fn rule_of_run(run: &StoredRun) -> Option<Rule> {
    let is_daily = run.details().cron.is_none() && !run.details().has_named_tick;
    Calendar::of(run).map(Rule::Calendar).or_else(|| {
        let tick = calendar::parse_tick(run.tick()).filter(|_| is_daily)?;
        Zone::named(tick.zone).ok().map(Rule::UntimedDaily)
    })
}

#[cfg(not(feature = "daily"))]
use rule_of_run as calendar_rule;

#[cfg(not(feature = "daily"))]
fn rule_of_run(_run: &StoredRun) -> Option<Rule> {
    None
}
