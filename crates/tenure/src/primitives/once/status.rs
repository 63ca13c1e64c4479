//! Operator functions for jobs: their status, and forgetting one.

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "wall times are only shown, and decide nothing"
)]

use std::time::{Duration, SystemTime};

use super::run::Recorder;
use super::schedule::{PERIOD_SLACK_DIVISOR, Rule, Schedule};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::client::Tenure;
#[cfg(feature = "daily")]
use crate::primitives::daily;
use crate::primitives::run_record::{JobLock, RunRecord, RunState, StoredRun};

/// What the run record of a job says about it.
///
/// The store's clock measures how long ago a run started, and decides whether a job is overdue. The times of past
/// events are that long before the present of this machine's clock. Records of versions 0.1.0 and 0.1.1 lack the
/// period, the exit status, the cause and any earlier success.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The job's key.
    pub key: Key,
    /// The state of the last run.
    pub state: RunState,
    /// The process and host of the last run, as `pid@host`.
    pub host: String,
    /// The tick of the last run, if the job runs by [ticks](super::Once::tick).
    pub tick: Option<String>,
    /// When the last run started. It is `None` if the store could not date the run.
    pub started_at: Option<SystemTime>,
    /// How long the last run took, or has taken so far. It is `None` if its end was never recorded.
    pub duration: Option<Duration>,
    /// The [exit status](super::Run::set_exit_status) of the last run.
    pub exit_status: Option<u8>,
    /// [Why](super::Run::set_cause) the last run failed.
    pub cause: Option<String>,
    /// When the last successful run ended.
    pub succeeded_at: Option<SystemTime>,
    /// The schedule of the last run, for display, such as `every 1h`, `daily at 02:00 UTC` or `0 2 * * MON UTC`.
    pub schedule: Option<String>,
    /// When the next run is or was due. It is `None` for a job that runs by ticks.
    pub next_due: Option<SystemTime>,
    /// Whether the next run is late by more than its slack, or by more than the default slack if that is longer.
    pub is_overdue: bool,
}

impl Tenure {
    /// Returns the status of a job, or `None` if it has no run record.
    ///
    /// # Errors
    /// As for [`inspect`](Tenure::inspect), and `Unsupported` if the engine keeps no run records.
    ///
    /// # Cancel safety
    /// This method only reads.
    pub async fn job_status(&self, key: impl AsRef<str>) -> Result<Option<JobStatus>> {
        let with_context = |error: Error| self.with_context("job_status", error);
        self.check_run_records().map_err(with_context)?;
        let key = Key::new(key).map_err(with_context)?;
        let read = || async {
            let view = self.inspect_as("job_status", &key).await?;
            let run =
                RunRecord::read(&view, JobLock::AsInView).map_err(|error| with_context(error).key(&key))?;
            let is_dated = view.note.is_some_and(|(_, age)| self.is_known_age(age));
            Ok::<_, Error>(run.map(|run| (run, is_dated.then(SystemTime::now))))
        };
        let mut found = read().await?;
        // Some stores read the holders and the record separately, so a run that begins or ends meanwhile looks dead.
        if found.as_ref().is_some_and(|(run, _)| run.has_died()) {
            found = read().await?;
        }
        Ok(found.map(|(run, now)| JobStatus::of(key.clone(), &run, now)))
    }

    /// Discards the run record of a job, and returns whether there was one. The next caller runs the job, whatever its
    /// schedule or tick. [`prune`](Tenure::prune) frees the record's space.
    ///
    /// # Errors
    /// `TimedOut` if the job's lock is still held after `wait`. Otherwise as for [`Once::begin`](super::Once::begin).
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock. The record may have been discarded.
    pub async fn forget_job(&self, key: impl AsRef<str>, wait: Duration) -> Result<bool> {
        let lock = self.mutex(&key).for_job();
        let forget = async {
            if self.job_status(&key).await?.is_none() {
                return Ok(false);
            }
            let recorder = Recorder::new(lock.acquire_for_job(Some(wait)).await?);
            recorder.write(&RunRecord::blank()).await?;
            recorder.release().await.map(|_| true)
        };
        forget.await.map_err(|error| lock.with_context("forget_job", error))
    }

    /// Only etcd can lack a clock. It then reports an age of zero, which it never does otherwise.
    pub(super) fn is_known_age(&self, age: Duration) -> bool {
        !age.is_zero() || self.guarantees().engine != "etcd"
    }

    pub(super) fn check_run_records(&self) -> Result<()> {
        if self.guarantees().notes {
            return Ok(());
        }
        let what = "this engine does not support run records, which a run-once job needs";
        Err(Error::new(ErrorKind::Unsupported, what)
            .advice("use Redis, PostgreSQL, MySQL, etcd, ZooKeeper, Kubernetes, S3 or SQLite"))
    }
}

/// The run that follows the last one.
struct NextRun {
    /// When it is due, if the schedule names that time.
    at: Option<SystemTime>,
    /// How long after the start of the last run it is overdue.
    overdue_after: Duration,
}

impl JobStatus {
    /// `now` is `None` if the record is not dated.
    pub(super) fn of(key: Key, run: &StoredRun, now: Option<SystemTime>) -> JobStatus {
        let schedule = Schedule::of(run);
        let started_at = now.and_then(|now| now.checked_sub(run.started_ago()));
        let next = next_run(&schedule, run, started_at);
        JobStatus {
            key,
            state: run.state(),
            host: run.last_run().host,
            tick: if let Rule::Tick(tick) = &schedule.rule { Some(tick.clone()) } else { None },
            started_at,
            duration: run.duration(),
            exit_status: run.details().exit_status,
            cause: run.details().cause.clone(),
            succeeded_at: now.zip(run.succeeded_ago()).and_then(|(now, ago)| now.checked_sub(ago)),
            schedule: describe(&schedule.rule),
            next_due: next.as_ref().and_then(|next| next.at),
            is_overdue: next.is_some_and(|next| run.started_ago() > next.overdue_after),
        }
    }
}

fn describe(rule: &Rule) -> Option<String> {
    match rule {
        Rule::Every(period) => Some(format!("every {}", crate::duration::format(*period))),
        #[cfg(feature = "daily")]
        Rule::Daily(day) => Some(format!("daily at {day}")),
        #[cfg(feature = "daily")]
        Rule::Cron(cron) => Some(format!("{} {}", cron.expression(), cron.zone().name())),
        _ => None,
    }
}

fn next_run(schedule: &Schedule, run: &StoredRun, started_at: Option<SystemTime>) -> Option<NextRun> {
    let Rule::Every(period) = schedule.rule else { return next_calendar_run(schedule, run) };
    let tolerance = schedule.slack.unwrap_or_default().max(period / PERIOD_SLACK_DIVISOR);
    Some(NextRun {
        at: started_at.and_then(|start| start.checked_add(period)),
        overdue_after: period.saturating_add(tolerance),
    })
}

#[cfg(feature = "daily")]
fn next_calendar_run(schedule: &Schedule, run: &StoredRun) -> Option<NextRun> {
    /// A day on which the clocks go back.
    const LONGEST_DAY: Duration = Duration::from_secs(25 * 3600);
    let seconds = |seconds: i64| Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    let tick = daily::parse_tick(run.tick())?;
    let (due, default_slack) = match &schedule.rule {
        Rule::Daily(day) => (day.next_due(&tick)?, daily::DEFAULT_SLACK),
        Rule::Cron(cron) => {
            let due = cron.next_due(tick.began, schedule.slack)?;
            (due, seconds(due - cron.opening(due, None)))
        }
        Rule::UntimedDaily(_) => {
            return Some(NextRun { at: None, overdue_after: LONGEST_DAY + daily::DEFAULT_SLACK * 2 });
        }
        _ => return None,
    };
    Some(NextRun {
        at: SystemTime::UNIX_EPOCH.checked_add(seconds(due)),
        overdue_after: seconds(due - tick.began)
            .saturating_add(schedule.slack.unwrap_or_default().max(default_slack)),
    })
}

#[cfg(not(feature = "daily"))]
fn next_calendar_run(_schedule: &Schedule, _run: &StoredRun) -> Option<NextRun> {
    None
}
