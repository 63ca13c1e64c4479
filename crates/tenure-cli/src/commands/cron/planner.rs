//! Decides when a job is attempted next, and what is logged about a time that has not been served. It does no I/O.
//!
//! All times are the store's, as durations since the Unix epoch. A scheduled time is *open* until its catch-up has
//! passed, or the next time has come.
//!
//! During a rolling deployment, the last run of an old replica registers the old schedule again. A planner that has
//! found another schedule therefore also attempts at that schedule's times, until its own next time. That restores its
//! own before the job is overdue.

use std::time::{Duration, SystemTime};

use tenure::engine::Moment;
use tenure::internals::CronSchedule;
use tenure::internals::job_backoff::{self, SHORT_DELAY};

use super::attempt::{ClockReading, Outcome, Report};
use super::crontab::Job;
use crate::output::names::{escape_controls, quoted};

/// Another schedule is attempted for at least this long, because a deployment can span the job's own next time.
const MIN_DEPLOYMENT_TIME: Duration = Duration::from_secs(3600);

/// A reading of this machine's two clocks.
#[derive(Clone, Copy)]
pub(super) struct Now {
    pub(super) moment: Moment,
    wall: Duration,
}

impl Now {
    pub(super) fn read() -> Now {
        Now { moment: Moment::now(), wall: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() }
    }

    /// The monotonic clock misses the pause of a virtual machine, and the wall clock can be set back. Asking the store
    /// too early is harmless, so the faster of the two counts.
    pub(super) fn since(self, earlier: Now) -> Duration {
        self.moment.since(earlier.moment).max(self.wall.saturating_sub(earlier.wall))
    }
}

/// Estimates the store's time from its last reading.
#[derive(Clone, Copy)]
struct StoreClock {
    time: Duration,
    at: Now,
}

impl StoreClock {
    fn of(reading: ClockReading, now: Now) -> StoreClock {
        StoreClock {
            time: reading.time + now.moment.since(Moment::from_nanos(reading.received_nanos)),
            at: now,
        }
    }

    fn at(&self, now: Now) -> Duration {
        self.time + now.since(self.at)
    }
}

/// A scheduled time for which no run is known yet.
struct Unserved {
    time: Duration,
    reason: String,
}

pub(super) struct Planner {
    clock: StoreClock,
    next_attempt: Duration,
    /// The scheduled time of the last attempt.
    time: Duration,
    /// How many attempts have been repeated for that time.
    retries: u32,
    /// What the log has last said about the delay of that time.
    explanation: Option<String>,
    /// The latest time that is known to have had its run.
    served: Option<Duration>,
    unserved: Option<Unserved>,
    /// The first time that has closed without a known run, until the store shows that the job is not overdue.
    missed: Option<Duration>,
    /// With the time until which it is attempted.
    other_schedule: Option<(CronSchedule, Duration)>,
}

impl Planner {
    /// The first attempt is immediate. It registers the job, reads the store's clock, and catches up.
    pub(super) fn new(now: Now) -> Planner {
        Planner {
            clock: StoreClock { time: now.wall, at: now },
            next_attempt: now.wall,
            time: Duration::ZERO,
            retries: 0,
            explanation: None,
            served: None,
            unserved: None,
            missed: None,
            other_schedule: None,
        }
    }

    /// Plans an immediate attempt, because the job may have been edited.
    pub(super) fn restart(&mut self, now: Now) {
        self.next_attempt = self.next_attempt.min(self.clock.at(now));
        self.explanation = None;
    }

    /// Returns the time until the next attempt.
    pub(super) fn delay(&self, now: Now) -> Duration {
        self.next_attempt.saturating_sub(self.clock.at(now))
    }

    /// Returns for how long the next attempt has been due, if it is.
    pub(super) fn lateness(&self, now: Now) -> Option<Duration> {
        self.clock.at(now).checked_sub(self.next_attempt)
    }

    /// Returns the first time for which no run is known. The job must be overdue for it, even if its record is lost.
    pub(super) fn first_unserved(&self) -> Option<Duration> {
        self.missed.or(self.unserved.as_ref().map(|unserved| unserved.time))
    }

    /// Called when the store shows that the job is not overdue.
    pub(super) fn forget_missed_time(&mut self) {
        self.missed = None;
    }

    /// Returns the line for a time that is still unserved when the runner stops trying.
    pub(super) fn give_up(&mut self, job: &Job) -> Option<String> {
        let Unserved { time, reason } = self.unserved.take()?;
        self.missed.get_or_insert(time);
        Some(format!("{} has no known run for {}: {reason}", quoted(&job.key), job.schedule.display(time)))
    }

    /// Plans the next attempt after one that has ended, and returns the lines for the log.
    pub(super) fn record(&mut self, job: &Job, report: &Report, now: Now) -> Vec<String> {
        if let Some(reading) = report.clock {
            self.clock = StoreClock::of(reading, now);
        }
        let now = self.clock.at(now);
        // The library has decided after this reading, so it has considered this time or a later one.
        let began = report.clock.map_or(now, |reading| reading.time);
        let time = job.schedule.latest(began);
        let deadline = time.saturating_add(job.catch_up);
        if time != self.time {
            self.time = time;
            self.retries = 0;
            self.explanation = None;
        }
        let still_other =
            report.record.as_ref().and_then(|record| other_schedule(job, record.schedule.as_ref()?));
        let found = report.found_schedule.as_ref().and_then(|found| other_schedule(job, found));
        let next_time = job.schedule.time_after(began).unwrap_or(Duration::MAX);
        self.other_schedule.take_if(|(_, until)| began >= *until);
        if let Some(other) = still_other.clone().or(found) {
            self.other_schedule = Some((other, next_time.max(began + MIN_DEPLOYMENT_TIME)));
        }
        let mut lines = self.track(job, report, began <= deadline);
        lines.extend(self.explain(job, report, began <= deadline));

        let remaining = deadline.min(next_time).saturating_sub(now);
        let backoff = job_backoff::delay(self.retries, job.catch_up);
        let in_time = |delay| if remaining.is_zero() { delay } else { job_backoff::within(delay, remaining) };
        let delay = match report.outcome {
            // The library decides when the retry is due.
            _ if may_be_retried(job, report) => Some(backoff.min(job.ttl)),
            Outcome::Failed if job.retry_failed && backoff < remaining => Some(backoff),
            Outcome::Busy(_) if began <= deadline => Some(in_time(backoff)),
            // Even without an open time, the job must be registered and the store's clock read.
            Outcome::Unavailable(_) | Outcome::Cancelled => Some(in_time(backoff.min(SHORT_DELAY))),
            // Only the holder of the job's lock can register a schedule.
            _ => still_other.map(|_| backoff.min(SHORT_DELAY)),
        };
        self.retries = self.retries.saturating_add(delay.is_some().into());
        let other_time = self.other_schedule.as_ref().and_then(|(schedule, _)| schedule.time_after(began));
        self.next_attempt =
            delay.map(|delay| now + delay).into_iter().chain(other_time).fold(next_time, Duration::min);
        lines
    }

    /// Updates the unserved time, and returns the lines for times that have closed without a run.
    fn track(&mut self, job: &Job, report: &Report, is_open: bool) -> Vec<String> {
        let time = self.time;
        let has_run = matches!(report.outcome, Outcome::Succeeded | Outcome::Failed);
        let is_served = has_run || report.record.as_ref().is_some_and(|record| record.next_due > time);
        self.unserved.take_if(|unserved| unserved.time == time && is_served);
        let has_closed = self.unserved.as_ref().is_some_and(|unserved| unserved.time != time || !is_open);
        let mut lines = Vec::from_iter(has_closed.then(|| self.give_up(job)).flatten());
        if has_run || report.record.as_ref().is_some_and(|record| !record.is_overdue) {
            self.forget_missed_time();
        }
        // A time that an earlier attempt saw served stays served during an outage.
        let was_served = self.served == Some(time) && report.record.is_none();
        if is_served {
            self.served = Some(time);
        }
        match (&report.outcome, &report.record) {
            (Outcome::Busy(reason) | Outcome::Unavailable(reason), _)
                if is_open && !is_served && !was_served =>
            {
                self.unserved = Some(Unserved { time, reason: reason.clone() });
            }
            (_, Some(record)) if record.is_overdue && lines.is_empty() && !is_open => {
                let since = job.schedule.display(record.next_due);
                lines.extend(self.unless_repeated(format!(
                    "{} is overdue: it has missed its times since {since}",
                    quoted(&job.key)
                )));
            }
            _ => {}
        }
        lines
    }

    /// Returns the line that says why the job has not run, once for each scheduled time and each new error.
    fn explain(&mut self, job: &Job, report: &Report, is_open: bool) -> Option<String> {
        let key = quoted(&job.key);
        let died = report.record.as_ref().and_then(|record| record.died.as_ref());
        let line = match (&report.outcome, died) {
            (Outcome::Rejected(reason), _) => format!("{key} cannot run: {reason}"),
            (Outcome::Unknown(reason), _) => format!(
                "{key} waits for its next time: {reason}; if it has not run, start it with `tenure cron FILE --run KEY`"
            ),
            (Outcome::Skipped, Some(host)) if is_open && !may_be_retried(job, report) => {
                return Some(format!(
                    "{key} has failed: its run by {} ended without a result",
                    escape_controls(host)
                ));
            }
            (Outcome::Unavailable(reason), _) => format!("{key} will be tried again: {reason}"),
            // At the first attempt, another replica is usually just starting the job.
            (Outcome::Busy(reason), _)
                if self.unserved.is_some() && self.retries > 0 && self.explanation.is_none() =>
            {
                format!("{key} has to wait: {reason}")
            }
            _ => return None,
        };
        self.unless_repeated(line)
    }

    fn unless_repeated(&mut self, line: String) -> Option<String> {
        (self.explanation.replace(line.clone()) != self.explanation).then_some(line)
    }
}

/// Whether the last run of a job with `--retries` may need another attempt, even after the time to catch up.
fn may_be_retried(job: &Job, report: &Report) -> bool {
    let attempt = report.record.as_ref().and_then(|record| record.attempt);
    match report.outcome {
        // The next attempt reads whether a retry is left.
        Outcome::Failed => job.retries > 0,
        Outcome::Busy(_) => attempt.is_some_and(|attempt| attempt <= job.retries),
        // If this time has had no run, the record is that of an earlier one, whose retries have ended.
        Outcome::Skipped => {
            let is_overdue = report.record.as_ref().is_some_and(|record| record.is_overdue);
            !is_overdue && attempt.is_some_and(|attempt| attempt <= job.retries)
        }
        _ => false,
    }
}

fn other_schedule(job: &Job, stored: &str) -> Option<CronSchedule> {
    CronSchedule::parse(stored).ok().filter(|stored| stored.to_string() != job.schedule.to_string())
}

#[cfg(test)]
mod tests;
