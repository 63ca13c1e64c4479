//! The schedules of jobs, and the rule by which each decides whether a run is due.

use std::time::Duration;

use super::tick;
use crate::base::duration;
use crate::base::error::{Error, ErrorKind, Result};
#[cfg(feature = "daily")]
use crate::primitives::cron::Cron;
#[cfg(feature = "daily")]
use crate::primitives::daily::{self, Daily};
use crate::primitives::run_record::{Details, StoredRun};
#[cfg(feature = "daily")]
use crate::primitives::zone::Zone;

/// The maximum length of a tick's name, in bytes.
const MAX_TICK_BYTES: usize = 256;
const DAY: Duration = Duration::from_secs(86_400);
/// The shortest time for which a record is kept. Some stores count expiry in whole seconds.
const MIN_KEEP: Duration = Duration::from_secs(1);
/// The longest time for which a record with an expiry is kept, in days. Every store can represent it.
const MAX_KEEP_DAYS: u32 = 36_500;
/// The default slack of a periodic job is this fraction of its period.
pub(super) const PERIOD_SLACK_DIVISOR: u32 = 10;

#[derive(Clone, Debug)]
pub(super) enum Rule {
    Unset,
    #[cfg(feature = "daily")]
    Invalid(Error),
    Every(Duration),
    Tick(String),
    #[cfg(feature = "daily")]
    Daily(Daily),
    #[cfg(feature = "daily")]
    Cron(Cron),
    /// A daily job in this zone whose time is unknown, because version 0.1.0 has recorded its last run.
    #[cfg(feature = "daily")]
    UntimedDaily(Zone),
}

/// A rule with its settings.
#[derive(Clone, Debug)]
pub(super) struct Schedule {
    pub(super) rule: Rule,
    pub(super) slack: Option<Duration>,
    pub(super) keep: Option<Duration>,
}

impl Schedule {
    /// Returns the schedule under which a run took place, as far as its record shows it.
    pub(super) fn of(run: &StoredRun) -> Schedule {
        let details = run.details();
        let rule = calendar_rule(run).unwrap_or_else(|| match details.every {
            Some(period) => Rule::Every(period),
            None if run.tick().is_empty() => Rule::Unset,
            None => Rule::Tick(run.tick().to_owned()),
        });
        Schedule { rule, slack: details.slack, keep: run.configured_keep() }
    }

    /// Returns what the record of a run says about this schedule, apart from its tick.
    pub(super) fn details(&self) -> Details {
        let mut details = Details::default();
        details.slack = self.slack;
        details.keep = self.keep;
        match &self.rule {
            Rule::Tick(_) => details.has_named_tick = true,
            Rule::Every(period) => details.every = Some(*period),
            #[cfg(feature = "daily")]
            Rule::Cron(cron) => details.cron = Some(cron.expression().to_owned()),
            _ => {}
        }
        details
    }

    pub(super) fn check(&self) -> Result<()> {
        let invalid = |what: &str| Err(Error::new(ErrorKind::Invalid, what));
        match &self.rule {
            #[cfg(feature = "daily")]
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
            Rule::Daily(_) | Rule::Cron(_) if self.slack.is_some_and(|slack| slack >= DAY) => {
                invalid("the slack must be shorter than a day")
            }
            #[cfg(feature = "daily")]
            Rule::Cron(cron) if self.slack.is_some_and(|slack| slack >= cron.shortest_interval()) => {
                invalid("the slack must be shorter than the time between two scheduled times")
            }
            _ => self.check_keep(),
        }
    }

    /// Rejects an expiry that could let the job run twice in one period.
    fn check_keep(&self) -> Result<()> {
        let Some(keep) = self.keep else { return Ok(()) };
        // Released programs compare this message, which had seconds. They are hard to read only from a day on.
        let show = |time: Duration| if time < DAY { format!("{time:?}") } else { duration::format(time) };
        let requirement = match &self.rule {
            Rule::Every(period) if keep < *period => {
                format!("at least the period, which is {}", show(*period))
            }
            // A change of the clocks or of the named time makes a day longer than 24 hours.
            #[cfg(feature = "daily")]
            Rule::Daily(_) if keep < DAY * 2 => "at least two days for a daily job".to_owned(),
            // The times of a schedule can be years apart.
            #[cfg(feature = "daily")]
            Rule::Cron(_) => "as long as the job exists, because it has a cron schedule".to_owned(),
            _ if keep < MIN_KEEP => format!("at least {MIN_KEEP:?}"),
            _ if keep > DAY * MAX_KEEP_DAYS => format!("at most {MAX_KEEP_DAYS} days, or without an expiry"),
            _ => return Ok(()),
        };
        let what =
            format!("the run record would expire after {}, but must be kept for {requirement}", show(keep));
        Err(Error::new(ErrorKind::Invalid, what))
    }

    /// Whether the store's clock decides when a run is due.
    pub(super) fn is_timed(&self) -> bool {
        !matches!(self.rule, Rule::Tick(_))
    }

    /// Returns the tick to record for a run that begins now. `clock` reads the store's clock, and is awaited only if
    /// the tick depends on it.
    #[cfg_attr(not(feature = "daily"), expect(unused_variables, reason = "no other tick is a time"))]
    pub(super) async fn current_tick(&self, clock: impl Future<Output = Result<Duration>>) -> Result<String> {
        match &self.rule {
            Rule::Tick(name) => Ok(name.clone()),
            #[cfg(feature = "daily")]
            Rule::Daily(day) => day.tick_at(clock.await?, self.slack),
            #[cfg(feature = "daily")]
            Rule::Cron(cron) => Ok(cron.tick_at(daily::valid_second(clock.await?)?)),
            #[cfg(feature = "daily")]
            Rule::UntimedDaily(zone) => Ok(daily::dated_tick(daily::valid_second(clock.await?)?, "", zone)),
            _ => Ok(String::new()),
        }
    }

    /// Returns whether the last run makes a run for `this_tick` unnecessary.
    ///
    /// # Errors
    /// If the order of two ticks is unclear.
    pub(super) fn is_covered(&self, last: &StoredRun, this_tick: &str) -> Result<bool> {
        Ok(match &self.rule {
            Rule::Unset => false,
            #[cfg(feature = "daily")]
            Rule::Invalid(_) | Rule::UntimedDaily(_) => false,
            Rule::Every(period) => {
                last.started_ago()
                    < period.saturating_sub(self.slack.unwrap_or(*period / PERIOD_SLACK_DIVISOR))
            }
            Rule::Tick(_) => is_comparable(last, this_tick) && tick::covers(last.tick(), this_tick)?,
            #[cfg(feature = "daily")]
            Rule::Daily(day) => day.has_run(last.tick(), last.started_ago(), this_tick, self.slack),
            #[cfg(feature = "daily")]
            Rule::Cron(cron) => daily::parse_tick(this_tick).is_some_and(|this| {
                let by_age = this.began - daily::ceil_seconds(last.started_ago());
                let began = daily::parse_tick(last.tick()).map_or(by_age.max(0), |last| last.began);
                let due = cron.next_due(began, last.details().slack);
                due.is_none_or(|time| this.began < cron.opening(time, self.slack))
            }),
        })
    }
}

/// Returns whether the tick of the last run has an order with a named tick. That of a daily or cron job is a time, so
/// it says nothing about a counter or a version.
pub(super) fn is_comparable(last: &StoredRun, named_tick: &str) -> bool {
    let starts_with_year =
        named_tick.split_once('-').is_some_and(|(year, _)| year.len() == 4 && year.parse::<u16>().is_ok());
    !last.tick().is_empty() && (starts_with_year || calendar_rule(last).is_none())
}

#[cfg(feature = "daily")]
impl Schedule {
    fn zone(&self) -> Option<&Zone> {
        match &self.rule {
            Rule::Daily(day) => Some(day.zone()),
            Rule::Cron(cron) => Some(cron.zone()),
            _ => None,
        }
    }

    /// Rejects a last run that was scheduled in another time zone.
    pub(super) fn check_zone(&self, last: &StoredRun) -> Result<()> {
        self.zone().zip(daily::parse_tick(last.tick())).map_or(Ok(()), |(zone, tick)| zone.check(tick.zone))
    }

    /// Returns the last run in this schedule's time zone, if it is stored with another.
    pub(super) fn in_own_zone(&self, last: &StoredRun) -> Option<StoredRun> {
        let tick = match &self.rule {
            Rule::Daily(day) => day.adopted_tick(last.tick(), self.slack)?,
            Rule::Cron(cron) => {
                let tick = daily::parse_tick(last.tick()).filter(|tick| !cron.zone().has_name(tick.zone))?;
                cron.tick_at(tick.began)
            }
            _ => return None,
        };
        Some(last.clone().with_tick(tick))
    }
}

#[cfg(not(feature = "daily"))]
impl Schedule {
    pub(super) fn check_zone(&self, _last: &StoredRun) -> Result<()> {
        Ok(())
    }

    pub(super) fn in_own_zone(&self, _last: &StoredRun) -> Option<StoredRun> {
        None
    }
}

#[cfg(feature = "daily")]
fn calendar_rule(run: &StoredRun) -> Option<Rule> {
    let tick = daily::parse_tick(run.tick()).filter(|_| !run.details().has_named_tick)?;
    match &run.details().cron {
        Some(expression) => Cron::read(&format!("{expression} {}", tick.zone)).ok().map(Rule::Cron),
        None => {
            Daily::of(&tick).map(Rule::Daily).or_else(|| Zone::named(tick.zone).ok().map(Rule::UntimedDaily))
        }
    }
}

#[cfg(not(feature = "daily"))]
fn calendar_rule(_run: &StoredRun) -> Option<Rule> {
    None
}
