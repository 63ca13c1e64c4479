//! `tenure cron --listen`: serves the state of the file's jobs.
//!
//! The [`server`] has a dedicated thread, so that no HTTP client delays a job. It shares only the [`Board`] with the
//! runner. Neither holds that mutex across I/O.
//!
//! An error's message can contain an address, a path or a user name, so responses only refer to the log.

mod reader;
pub(super) mod server;
mod views;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tenure::internals::unpoisoned::Mutex;

use super::attempt::{Outcome, Report};
use super::crontab::Job;

/// The runner wakes every second, so it is stuck after this long.
const MAX_SILENCE: Duration = Duration::from_secs(30);

/// What the runner and the server know of each other.
#[derive(Default)]
pub(super) struct Board(Mutex<State>);

#[derive(Default)]
struct State {
    jobs: BTreeMap<String, Entry>,
    last_wakeup: Option<Instant>,
    is_reading: bool,
}

#[derive(Clone)]
struct Entry {
    job: Job,
    has_attempt_failed: bool,
    is_attempting: bool,
    runs: Runs,
}

/// The runs that this runner has completed. In the store, the next success erases a failure.
#[derive(Clone, Copy, Default)]
struct Runs {
    succeeded: u64,
    failed: u64,
}

impl Board {
    pub(super) fn set_jobs(&self, jobs: &[Job]) {
        let mut state = self.0.lock();
        let entry = |job: &Job| {
            let runs = state.jobs.get(&job.key).map(|former| former.runs).unwrap_or_default();
            (
                job.key.clone(),
                Entry { job: job.clone(), has_attempt_failed: false, is_attempting: false, runs },
            )
        };
        state.jobs = jobs.iter().map(entry).collect();
    }

    pub(super) fn record_start(&self, key: &str) {
        if let Some(entry) = self.0.lock().jobs.get_mut(key) {
            entry.is_attempting = true;
        }
    }

    pub(super) fn record(&self, key: &str, report: &Report) {
        let mut state = self.0.lock();
        let Some(Entry { job, has_attempt_failed, is_attempting, runs }) = state.jobs.get_mut(key) else {
            return;
        };
        *is_attempting = false;
        runs.succeeded += u64::from(matches!(report.outcome, Outcome::Succeeded));
        runs.failed += u64::from(matches!(report.outcome, Outcome::Failed));
        // Each read compares the zones, because another replica can change that of the record.
        let has_other_zone =
            report.found_schedule.as_ref().is_some_and(|found| job.conflicting_zone(found).is_some());
        *has_attempt_failed =
            matches!(report.outcome, Outcome::Unavailable(_) | Outcome::Rejected(_)) && !has_other_zone;
    }

    pub(super) fn record_wakeup(&self) {
        self.0.lock().last_wakeup = Some(Instant::now());
    }

    /// Returns whether the server is using the store.
    pub(super) fn is_reading(&self) -> bool {
        self.0.lock().is_reading
    }

    fn is_runner_stuck(&self) -> bool {
        self.0.lock().last_wakeup.is_some_and(|wakeup| wakeup.elapsed() > MAX_SILENCE)
    }
}
