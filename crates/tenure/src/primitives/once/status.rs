//! Operator functions for jobs: their status, and forgetting one.

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "wall times are only shown, and decide nothing"
)]

use std::time::{Duration, SystemTime};

use super::overdue::{next_run, seconds};
use super::record::{JobLock, LastRun, RunRecord, RunState, StoredRun};
use super::recorder::Recorder;
use super::schedule::{Rule, Schedule};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::time::Moment;
use crate::client::Tenure;

/// Stores report at most this age for a record that is dated in the future, as for one that was just written.
const MIN_AGE: Duration = Duration::from_millis(1);
/// A record that keeps that age for this long is dated in the future. Some stores count time in whole seconds.
const MAX_TIME_WITHOUT_AGING: Duration = Duration::from_secs(3);

/// What the run record of a job says about it.
///
/// The store's clock measures how long ago a run started, and decides whether a job is overdue. The times of past
/// events are that long before the present of this machine's clock. Records of versions 0.1.0 and 0.1.1 lack the
/// period, the exit status, the cause and any earlier success, and those up to 0.1.2 lack earlier failures.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The job's key.
    pub key: Key,
    /// Whether the job has run. If not, only its schedule is registered, and its last run is a
    /// [placeholder](LastRun::exists).
    pub has_run: bool,
    /// The state of the last run.
    pub state: RunState,
    /// Whether the last run was [handed back](super::JobRun::hand_back). Its state is then `Failed`, but it counts as
    /// no failure, and the job is overdue.
    pub is_handed_back: bool,
    /// The number of the last run among the attempts for its scheduled time, if the job has
    /// [`retries`](super::Once::retries). The first is 1.
    pub attempt: Option<u32>,
    /// How many runs have failed since the last success. A run in progress does not reset it.
    pub consecutive_failures: u32,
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
    /// The schedule, for display, such as `every 1h`, `daily at 02:00 UTC` or `0 2 * * MON UTC`.
    pub schedule: Option<String>,
    /// When the next run is or was due. It is `None` for a job that runs by ticks.
    pub next_due: Option<SystemTime>,
    /// Whether the next run is late by more than the job's `catch_up`. Without that setting, the limit is the slack, or
    /// the default slack if that is longer. It is also `true` for a record from the future.
    pub is_overdue: bool,
    /// Whether the record of a scheduled job is dated in the future, because the store's clock is or was wrong. Its
    /// times are then unknown, and callers may skip the job until a run is forced.
    pub is_from_future: bool,
}

/// A record, with the time at which it was read.
pub(super) struct Reading {
    pub(super) stored: StoredRun,
    pub(super) at: Moment,
    pub(super) wall_time: SystemTime,
}

impl Reading {
    /// Returns the record's schedule, if the store's clock decides when it is due.
    pub(super) fn timed_schedule(&self) -> Option<Schedule> {
        let schedule = Schedule::of(&self.stored);
        let is_known = schedule.catch_up.is_some() || !matches!(schedule.rule, Rule::Unset);
        (is_known && schedule.is_timed()).then_some(schedule)
    }

    /// Whether only a later read can show that the record is not from the future.
    pub(super) fn has_not_aged(&self) -> bool {
        self.stored.age() <= MIN_AGE
    }
}

impl Tenure {
    /// Returns the status of a job, or `None` if it has no run record.
    ///
    /// # Errors
    /// As for [`inspect`](Tenure::inspect). `Unsupported` if the engine keeps no run records, or if the job has a
    /// schedule and the store has no clock.
    ///
    /// # Cancel safety
    /// This method only reads.
    pub async fn job_status(&self, key: impl AsRef<str>) -> Result<Option<JobStatus>> {
        let with_context = |error: Error| self.with_context("job_status", error);
        self.check_run_records().map_err(with_context)?;
        let key = Key::new(key).map_err(with_context)?;
        self.read_status(&key).await.map_err(|error| with_context(error).key(&key))
    }

    async fn read_status(&self, key: &Key) -> Result<Option<JobStatus>> {
        let mut found = self.read_record(key).await?;
        // Some stores read the holders and the record separately, so a run that begins or ends meanwhile looks dead.
        if found.as_ref().is_some_and(|reading| reading.stored.has_died()) {
            found = self.read_record(key).await?;
        }
        let Some(reading) = found else { return Ok(None) };
        let Some(schedule) = reading.timed_schedule() else {
            return Ok(Some(self.status(key, reading, None)));
        };
        let clock = self.read_clock(key, &schedule).await?;
        let stored = reading.stored.clone();
        let has_not_aged = reading.has_not_aged();
        let status = self.status(key, reading, clock);
        let is_stuck = has_not_aged && !status.is_from_future && !self.begins_to_age(key, &stored).await?;
        Ok(Some(if is_stuck { status.dated_in_future() } else { status }))
    }

    async fn read_record(&self, key: &Key) -> Result<Option<Reading>> {
        let stored = RunRecord::read(&self.inspect_holders(key).await?, JobLock::AsInView)?;
        let at = self.core().background.now();
        Ok(stored.filter(StoredRun::is_of_a_job).map(|stored| Reading {
            stored,
            at,
            wall_time: SystemTime::now(),
        }))
    }

    /// Returns whether a record without an age gains one, or is replaced. This needs no date in the record, which those
    /// of released versions can lack.
    async fn begins_to_age(&self, key: &Key, stored: &StoredRun) -> Result<bool> {
        let mut waited = Duration::ZERO;
        while waited < MAX_TIME_WITHOUT_AGING {
            let delay = (waited + MIN_AGE * 2).min(MAX_TIME_WITHOUT_AGING - waited);
            // The caller's runtime may have no timer. If the client is closed meanwhile, the read fails.
            let _ =
                self.core().background.renewals().spawn(async move { tokio::time::sleep(delay).await }).await;
            waited += delay;
            let reading = self.read_record(key).await?;
            if !reading.is_some_and(|reading| reading.has_not_aged() && reading.stored.has_record_of(stored))
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Interprets a record. `clock` is the store's time, with the later moment at which it was read.
    pub(super) fn status(&self, key: &Key, reading: Reading, clock: Option<(Duration, Moment)>) -> JobStatus {
        let now = clock.map(|(time, read_at)| time.saturating_sub(read_at.since(reading.at)));
        let is_dated = !(reading.stored.age().is_zero() && self.core().engine.plain.may_lack_clock());
        let stored = reading.stored.with_store_time(now);
        let status = JobStatus::of(key.clone(), &stored, now, is_dated.then_some(reading.wall_time));
        if stored.is_from_future() { status.dated_in_future() } else { status }
    }

    pub(super) async fn read_clock(
        &self,
        key: &Key,
        schedule: &Schedule,
    ) -> Result<Option<(Duration, Moment)>> {
        Ok(self.store_time(key, schedule).await?.map(|time| (time, self.core().background.now())))
    }

    /// Returns the store's time, if a job with this schedule needs it and the engine can report it.
    pub(super) async fn store_time(&self, key: &Key, schedule: &Schedule) -> Result<Option<Duration>> {
        if !schedule.is_timed() {
            return Ok(None);
        }
        let engine = &self.core().engine;
        let can_use_ages = || !schedule.is_calendar() && !engine.plain.may_lack_clock();
        match engine.time(key).await {
            Err(error) if error.kind() == ErrorKind::Unsupported && can_use_ages() => Ok(None),
            time => time.map(Some),
        }
    }

    /// Discards the run record of a job, and returns whether there was one. The next caller runs the job, whatever its
    /// schedule or tick. A call of [`next_run`](super::Once::next_run) that is already waiting for a later scheduled
    /// time only registers the job again. [`prune`](Tenure::prune) frees the record's space.
    ///
    /// # Errors
    /// `TimedOut` if the job's lock is still held after `wait`. Otherwise as for [`Once::begin`](super::Once::begin).
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock. The record may have been discarded.
    pub async fn forget_job(&self, key: impl AsRef<str>, wait: Duration) -> Result<bool> {
        let lock = self.mutex(&key).for_job();
        let forget = async {
            self.check_run_records()?;
            if self.read_record(lock.key()?).await?.is_none() {
                return Ok(false);
            }
            let recorder = Recorder::new(lock.acquire_for_job(None, Some(wait)).await?);
            recorder.write(&RunRecord::blank()).await?;
            recorder.lease.release().await.map(|_| true)
        };
        forget.await.map_err(|error| lock.with_context("forget_job", error))
    }

    pub(super) fn check_run_records(&self) -> Result<()> {
        if self.guarantees().run_records {
            return Ok(());
        }
        let what = "this engine does not support run records, which a run-once job needs";
        Err(Error::new(ErrorKind::Unsupported, what)
            .advice("use Redis, PostgreSQL, MySQL, etcd, ZooKeeper, Kubernetes, S3 or SQLite"))
    }
}

impl JobStatus {
    /// Returns whether an operator should look at the job, because a failure stands or it is overdue.
    #[must_use]
    pub fn needs_attention(&self) -> bool {
        self.consecutive_failures > 0 || self.is_overdue
    }

    /// `now` is the store's time. `wall_time` is `None` if the record's age is unknown.
    fn of(key: Key, stored: &StoredRun, now: Option<Duration>, wall_time: Option<SystemTime>) -> JobStatus {
        let schedule = Schedule::of(stored);
        let run = stored.as_run();
        let last = run.map_or_else(LastRun::placeholder, StoredRun::last_run);
        let past = |ago: Option<Duration>| wall_time?.checked_sub(ago?);
        let started_at = past(run.map(StoredRun::started_ago));
        let next = next_run(stored, now);
        let is_handed_back = stored.details().is_handed_back;
        let resumed_time = stored.details().served.filter(|_| is_handed_back);
        let next_due = match (&schedule.rule, resumed_time.or(next.as_ref().and_then(|next| next.due))) {
            (Rule::Every(_), _) if is_handed_back => started_at,
            (Rule::Every(period), _) => started_at.and_then(|start| start.checked_add(*period)),
            (_, due) => due.and_then(|due| SystemTime::UNIX_EPOCH.checked_add(seconds(due))),
        };
        JobStatus {
            key,
            has_run: run.is_some(),
            state: last.state,
            is_handed_back,
            attempt: stored.details().attempt,
            consecutive_failures: run.map_or(0, StoredRun::consecutive_failures),
            host: last.host,
            tick: if let Rule::Tick(tick) = &schedule.rule { Some(tick.clone()) } else { None },
            started_at,
            duration: run.and_then(StoredRun::duration),
            exit_status: stored.details().exit_status,
            cause: stored.details().cause.clone(),
            succeeded_at: past(run.and_then(StoredRun::succeeded_ago)),
            schedule: schedule.describe(),
            next_due,
            is_overdue: is_handed_back || next.is_some_and(|next| next.is_overdue),
            is_from_future: false,
        }
    }

    fn dated_in_future(self) -> JobStatus {
        JobStatus {
            started_at: None,
            succeeded_at: None,
            next_due: None,
            is_overdue: true,
            is_from_future: true,
            ..self
        }
    }
}
