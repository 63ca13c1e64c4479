//! The table of `tenure jobs`.

use std::time::SystemTime;

use tenure::{JobStatus, RunState};

use crate::exit::Failure;
use crate::output::holder::Host;
use crate::output::names::{escape_controls, quoted, quoted_if_needed};
use crate::output::{columns, duration, streams};

pub(crate) const HEADINGS: [&str; 9] =
    ["KEY", "RESULT", "FAILURES", "STARTED", "TOOK", "HOST", "LAST SUCCESS", "NEXT DUE", "SCHEDULE"];
/// A longer listing is printed as several tables, each of which is sorted and aligned.
const MAX_ROWS: usize = 10_000;
/// The cell for an unknown or absent value.
pub(crate) const NONE: &str = "-";

#[derive(Default)]
pub(super) struct Table {
    rows: Vec<[String; 9]>,
}

impl Table {
    pub(super) fn add(&mut self, job: &JobStatus) -> Result<(), Failure> {
        self.rows.push(cells(job, SystemTime::now()));
        if self.rows.len() == MAX_ROWS { self.flush() } else { Ok(()) }
    }

    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        let mut rows = std::mem::take(&mut self.rows);
        if rows.is_empty() {
            return Ok(());
        }
        rows.sort();
        rows.insert(0, HEADINGS.map(str::to_owned));
        streams::print(&columns::align(&rows).join("\n"))
    }
}

/// Returns the row of a job whose record is missing or unreadable.
pub(crate) fn cells_without_record(key: &str, result: &str) -> [String; 9] {
    [&quoted_if_needed(key), result, NONE, NONE, NONE, NONE, NONE, NONE, NONE].map(str::to_owned)
}

pub(crate) fn cells(job: &JobStatus, now: SystemTime) -> [String; 9] {
    let relative = |time: SystemTime| match now.duration_since(time) {
        Ok(past) => format!("{} ago", duration::brief(past)),
        Err(future) => format!("in {}", duration::brief(future.duration())),
    };
    let next_due = match job.next_due.map(relative) {
        _ if job.is_from_future => Some("OVERDUE, recorded in the future".to_owned()),
        Some(due) if job.is_overdue => Some(format!("OVERDUE, {due}")),
        None if job.is_overdue => Some("OVERDUE".to_owned()),
        due => due,
    };
    let tick = || job.tick.as_deref().map(|tick| format!("tick {}", quoted(tick)));
    [
        Some(quoted_if_needed(job.key.as_str())),
        Some(result(job)),
        Some(job.consecutive_failures.to_string()),
        job.started_at.map(relative),
        job.duration.map(duration::brief),
        Host::parse(job.has_run.then_some(&job.host)).host.as_deref().map(escape_controls),
        job.succeeded_at.map(relative),
        next_due,
        job.schedule.clone().or_else(tick),
    ]
    .map(|cell| cell.unwrap_or_else(|| NONE.to_owned()))
}

fn result(job: &JobStatus) -> String {
    match (job.state, &job.cause, job.exit_status) {
        _ if !job.has_run => "registered".to_owned(),
        _ if job.is_handed_back => "handed back".to_owned(),
        (RunState::Running, ..) => "running".to_owned(),
        (RunState::Done, ..) => "succeeded".to_owned(),
        (RunState::Failed, Some(cause), _) => format!("FAILED: {}", escape_controls(cause)),
        (RunState::Failed, None, Some(status)) => format!("FAILED: exit status {status}"),
        (RunState::Failed, None, None) => "FAILED".to_owned(),
    }
}
