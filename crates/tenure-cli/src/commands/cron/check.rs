//! `tenure cron --check`.

use std::iter::successors;
use std::path::Path;
use std::time::SystemTime;

use super::crontab::{Crontab, Job};
use crate::exit::{Exit, Failure};
use crate::output::names::quoted_if_needed;
use crate::output::{columns, streams};

const SHOWN_TIMES: usize = 3;

/// Prints the next times of the jobs that can be read, and then the file's problems.
pub(super) fn check(file: &Path) -> Result<Exit, Failure> {
    let crontab = Crontab::read(file)?;
    if !crontab.jobs.is_empty() {
        let heading = ["LINE", "KEY", "SCHEDULE", "NEXT TIMES"].map(str::to_owned);
        let rows: Vec<_> = std::iter::once(heading).chain(crontab.jobs.iter().map(row)).collect();
        streams::print(&columns::align(&rows).join("\n"))?;
    }
    Ok(if crontab.report_problems(file) { Exit::OK } else { Exit::Usage })
}

fn row(job: &Job) -> [String; 4] {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let times = successors(job.schedule.time_after(now), |time| job.schedule.time_after(*time));
    let times: Vec<String> = times.take(SHOWN_TIMES).map(|time| job.schedule.display(time)).collect();
    [job.line.to_string(), quoted_if_needed(&job.key), job.schedule.to_string(), times.join("  ")]
}
