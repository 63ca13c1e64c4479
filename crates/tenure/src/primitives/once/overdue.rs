//! When the next run of a job is due, and whether it is overdue.

use std::time::Duration;

#[cfg(feature = "daily")]
use super::calendar::{self, Timing};
use super::record::StoredRun;
use super::schedule::{PERIOD_SLACK_DIVISOR, Rule, Schedule};

/// A day on which the clocks go back.
#[cfg(feature = "daily")]
const LONGEST_DAY: Duration = Duration::from_secs(25 * 3600);

/// The run that a record leads one to expect.
pub(super) struct NextRun {
    /// Its scheduled time in Unix seconds, if the job has a calendar.
    pub(super) due: Option<i64>,
    pub(super) is_overdue: bool,
}

/// Returns `None` if the record has no schedule. `now` is the store's time, which only a periodic job can do without.
pub(super) fn next_run(stored: &StoredRun, now: Option<Duration>) -> Option<NextRun> {
    if let Some(registration) = &stored.details().registration {
        let is_overdue = now? > seconds(registration.due).saturating_add(registration.catch_up);
        return Some(NextRun { due: Some(registration.due), is_overdue });
    }
    let Schedule { rule, slack, .. } = Schedule::of(stored);
    let tolerance = |default_slack: Duration| slack.unwrap_or_default().max(default_slack);
    let (due, overdue_after) = match rule {
        Rule::Every(period) => (None, period.saturating_add(tolerance(period / PERIOD_SLACK_DIVISOR))),
        #[cfg(feature = "daily")]
        Rule::Calendar(calendar) => {
            let began = calendar::parse_tick(stored.tick())?.began;
            let due = calendar.time_after(calendar.served_by(stored, began, slack, Timing::Early))?;
            let default_slack = seconds(due - calendar.opening(due, None));
            (Some(due), seconds(due - began).saturating_add(tolerance(default_slack)))
        }
        #[cfg(feature = "daily")]
        Rule::UntimedDaily(_) => (None, LONGEST_DAY + calendar::DEFAULT_SLACK * 2),
        _ => return None,
    };
    Some(NextRun { due, is_overdue: stored.started_ago() > overdue_after })
}

/// Converts seconds to a duration, which cannot be negative.
pub(super) fn seconds(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}
