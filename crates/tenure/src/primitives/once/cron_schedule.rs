//! The times of a cron schedule, for a program that must know when to call a job.

use std::fmt;
use std::time::Duration;

use super::calendar::Calendar;
use super::overdue::seconds;
use crate::base::error::Result;

/// A schedule as [`Once::schedule`](super::Once::schedule) reads it. Times are durations since the Unix epoch.
#[derive(Clone, Debug)]
pub struct CronSchedule(Calendar);

impl CronSchedule {
    /// Reads five fields or a name such as `@daily`, and an optional time zone.
    ///
    /// # Errors
    /// `Invalid` if the text is not a schedule.
    pub fn parse(text: &str) -> Result<CronSchedule> {
        Calendar::cron(text).map(CronSchedule)
    }

    /// Returns the latest scheduled time that is not after `moment`.
    #[must_use]
    pub fn latest(&self, moment: Duration) -> Duration {
        seconds(self.0.latest(second_of(moment)))
    }

    /// Returns the first scheduled time after `moment`.
    #[must_use]
    pub fn time_after(&self, moment: Duration) -> Option<Duration> {
        self.0.time_after(second_of(moment)).map(seconds)
    }

    /// Formats a time like a [`ScheduledTime`](super::ScheduledTime).
    #[must_use]
    pub fn display(&self, time: Duration) -> String {
        self.0.scheduled_time(second_of(time)).to_string()
    }
}

fn second_of(time: Duration) -> i64 {
    i64::try_from(time.as_secs()).unwrap_or(i64::MAX - 1)
}

impl fmt::Display for CronSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
