//! The scheduled time that a run serves.

#![allow(clippy::disallowed_types, reason = "the time comes from the schedule, not from a clock")]

use std::fmt;
use std::time::SystemTime;

/// The time of a daily or cron schedule that a run serves, from [`Lease::scheduled_at`](crate::Lease::scheduled_at).
///
/// It is displayed in RFC 3339 with the offset of the job's time zone, such as `2027-02-01T00:00:00+01:00`, so the text
/// starts with the date in that zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScheduledTime {
    time: SystemTime,
    text: String,
}

impl ScheduledTime {
    #[cfg(feature = "daily")]
    pub(super) fn new(unix_seconds: i64, text: String) -> ScheduledTime {
        // The calendar of the test store starts at the epoch, so its first scheduled time is before that.
        let distance = std::time::Duration::from_secs(unix_seconds.unsigned_abs());
        let epoch = SystemTime::UNIX_EPOCH;
        ScheduledTime { time: if unix_seconds < 0 { epoch - distance } else { epoch + distance }, text }
    }

    /// Returns the time without its zone.
    #[must_use]
    pub fn system_time(&self) -> SystemTime {
        self.time
    }
}

impl fmt::Display for ScheduledTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.text)
    }
}
