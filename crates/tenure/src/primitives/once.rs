//! Jobs that many machines start and that run once per period.
//!
//! A caller reads the job's [run record](super::run_record) and skips the job if it has already run. Otherwise it
//! acquires the job's lock, reads the record again, and writes a `running` record. It replaces that with the outcome
//! before it releases the lock. The store accepts a record only from the lock's holder.

pub(crate) mod run;
mod tick;

use std::time::Duration;

pub use self::run::{Begun, JobOutcome, Run};
use self::run::{Previous, write_with_retries};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::client::Tenure;
use crate::contract::{Mode, View, Wake};
use crate::policy::Policy;
#[cfg(feature = "daily")]
use crate::primitives::daily::Daily;
use crate::primitives::lease::Lease;
use crate::primitives::lock::{BusyLock, Lock};
use crate::primitives::run_record::{JobLock, LastRun, RunRecord, RunState, StoredRun};

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::once";

/// How often to check whether a run in progress has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between two attempts to begin during an outage. Jitter shortens it by up to half.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of times that a caller starts again because a write of its record may still arrive.
const MAX_RESTARTS: u32 = 3;
/// The maximum length of a tick's name, in bytes.
const MAX_TICK_BYTES: usize = 256;
const DAY: Duration = Duration::from_secs(86_400);
/// The shortest time for which a record is kept. Some stores count expiry in whole seconds.
const MIN_KEEP: Duration = Duration::from_secs(1);
/// The longest time for which a record with an expiry is kept, in days. Every store can represent it.
const MAX_KEEP_DAYS: u32 = 36_500;

/// A job that many machines start at about the same time but only one runs, such as a nightly report or a cleanup.
///
/// A mutex alone is not enough: if the first machine finishes quickly, the second one runs the job again. So the store
/// also keeps a run record, which says which host ran the job, when, and with what outcome. The store's clock measures
/// the record's age, so the machines' clocks may differ.
///
/// # Examples
/// ```
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// use std::time::Duration;
/// use tenure::JobOutcome;
///
/// let tenure = tenure::connect("memory:").await?;
/// let hourly = tenure.once("reports/hourly").every(Duration::from_secs(3600));
/// let report = async |_: &tenure::Lease| Ok::<_, std::io::Error>("the report");
///
/// assert!(matches!(hourly.run(report).await?, JobOutcome::Succeeded("the report")));
/// assert!(matches!(hourly.run(report).await?, JobOutcome::Skipped(_)));
/// # tenure.close().await }
/// ```
///
/// # Fairness
/// None. The first caller runs the job.
#[doc(alias("cron", "ScheduledJob", "SchedulerLock"))]
#[derive(Clone, Debug)]
pub struct Once {
    lock: Lock,
    schedule: Schedule,
    slack: Option<Duration>,
    retry_failed: bool,
    rewind: bool,
    #[cfg(feature = "daily")]
    change_zone: bool,
    keep: Option<Duration>,
}

/// The rule that decides whether a run is a duplicate.
#[derive(Clone, Debug)]
enum Schedule {
    Unset,
    Every(Duration),
    Tick(String),
    #[cfg(feature = "daily")]
    Daily(Result<Daily>),
}

/// What a caller has found out before it writes anything.
enum Finding {
    Skip(LastRun),
    /// Another client holds the lock. The wakeup says when to look again.
    Busy(BusyLock, Wake),
    Locked(Box<Locked>),
}

/// The job's lock, with the record that was read under it.
struct Locked {
    lease: Lease,
    previous: Previous,
    tick: String,
}

/// The outcome of one try to begin a run under the job's lock.
enum Start {
    Decided(Begun),
    /// A write of the record failed with this error and may still arrive, so the caller must use a new owner.
    Restart(Error),
}

impl Tenure {
    /// Creates a job that runs once, however many callers start it. Set its schedule with [`every`](Once::every),
    /// [`tick`](Once::tick) or, with the feature `daily`, `daily_at`.
    #[must_use = "a job does nothing until it is run"]
    pub fn once(&self, job: impl AsRef<str>) -> Once {
        let lock = Lock::new(self.clone(), job.as_ref(), Mode::Exclusive);
        Once {
            lock,
            schedule: Schedule::Unset,
            slack: None,
            retry_failed: false,
            rewind: false,
            #[cfg(feature = "daily")]
            change_zone: false,
            keep: None,
        }
    }
}

impl Once {
    /// Runs the job once per period. It is skipped if a run *started* less than `period` minus the [slack](Once::slack)
    /// ago.
    #[must_use]
    pub fn every(self, period: Duration) -> Once {
        Once { schedule: Schedule::Every(period), ..self }
    }

    /// Runs the job once per UTC day. This is the same as `daily_at("00:00")`.
    #[cfg(feature = "daily")]
    #[must_use]
    pub fn daily(self) -> Once {
        self.daily_at("00:00")
    }

    /// Runs the job once a day. Each day begins at the given time minus the [slack](Once::slack). The time is written
    /// as `02:00`, which is in UTC, or as `02:00 Europe/Berlin`.
    ///
    /// The first caller of each day, by the store's clock, runs the job. A late run therefore does not suppress the
    /// next day's run, and a job that is started every hour catches up by itself.
    ///
    /// If a clock change skips the time, the next valid time counts. A time that occurs twice counts once. The time
    /// zone is stored in the run record, and a caller with a different zone is rejected unless it sets
    /// [`change_zone`](Once::change_zone).
    ///
    /// The time may be edited. A day that has had its run does not get another at the new time.
    #[cfg(feature = "daily")]
    #[must_use]
    pub fn daily_at(self, time: impl AsRef<str>) -> Once {
        Once { schedule: Schedule::Daily(Daily::read(time.as_ref())), ..self }
    }

    /// Sets whether this daily job may change the time zone that is stored with the key. It is off by default, so that
    /// a caller that forgot the zone is rejected.
    ///
    /// The first call stores the new zone, even if it skips the job. If a run is in progress, it waits for that run.
    #[cfg(feature = "daily")]
    #[must_use]
    pub fn change_zone(self, change_zone: bool) -> Once {
        Once { change_zone, ..self }
    }

    /// Makes the run record expire `duration` after the run has ended. By default, a record is kept forever. Set this
    /// if keys are short-lived, such as one per order.
    ///
    /// A job whose record has expired runs again, even for the same tick. The duration must therefore be at least the
    /// period, two days for a daily job, and one second in any case. The record of a run in progress never expires.
    /// If a run never records its end, the duration counts from its start.
    ///
    /// [`Tenure::prune`] deletes the expired records that the store does not delete by itself.
    #[doc(alias("expire", "retention"))]
    #[must_use]
    pub fn keep_for(self, duration: Duration) -> Once {
        Once { keep: Some(duration), ..self }
    }

    /// Sets how much earlier than scheduled the next run may start, because schedulers are not exact. The default is a
    /// tenth of the period, or five minutes for a daily job.
    #[must_use]
    pub fn slack(self, slack: Duration) -> Once {
        Once { slack: Some(slack), ..self }
    }

    /// Runs the job once per named tick. It is skipped if an earlier run had the same tick or a later one.
    ///
    /// Use this for exact schedules, where each machine knows which tick it starts, such as `2026-12-17T02:00`. Names
    /// must increase. Two numbers are compared numerically, two versions such as `v1.10.0` as versions, and all other
    /// pairs lexicographically.
    #[must_use]
    pub fn tick(self, name: impl Into<String>) -> Once {
        Once { schedule: Schedule::Tick(name.into()), ..self }
    }

    /// Sets whether this [tick](Once::tick) runs even if a later tick has run, and replaces it in the record. Use it to
    /// correct a tick that was too high. Off by default.
    #[must_use]
    pub fn rewind(self, rewind: bool) -> Once {
        Once { rewind, ..self }
    }

    /// Sets whether a failed run is ignored, so that the next caller runs the job again. With this setting, a caller
    /// that arrives during a run waits for its outcome. It is off by default.
    #[must_use]
    pub fn retry_failed(self, retry: bool) -> Once {
        Once { retry_failed: retry, ..self }
    }

    /// Sets the TTL of the lock that is held during a run. See [`Lock::ttl`].
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Once {
        Once { lock: self.lock.ttl(ttl), ..self }
    }

    /// Sets the behavior during an outage of the store. See [`Lock::policy`]. By default, beginning a run fails.
    ///
    /// With [`Outage::Wait`](crate::Outage::Wait), the caller keeps trying to read the run record and to acquire the
    /// lock. [`RunWithoutLock`](crate::Outage::RunWithoutLock) is rejected, because every caller would run the job. A
    /// circuit breaker and the limits apply only to acquiring.
    #[must_use]
    pub fn policy(self, policy: Policy) -> Once {
        Once { lock: self.lock.policy(policy), ..self }
    }

    /// Sets the class that labels the metrics. See [`Lock::class`].
    #[must_use]
    pub fn class(self, class: &'static str) -> Once {
        Once { lock: self.lock.class(class), ..self }
    }

    /// Runs `job` and records its outcome, unless the job has already run. The run has succeeded if `job` returns `Ok`.
    ///
    /// Write the job as `async |lease| …`. It is cancelled if the lease is lost. See [`Once`] for an example.
    ///
    /// # Cancel safety
    /// Dropping the future drops the job and releases the lock. A run that had begun counts as failed.
    ///
    /// # Errors
    /// As for [`begin`](Once::begin), in which case the job has not started. `Lost` as for [`Lease::run`], and if the
    /// store rejects the record of a success. `Unavailable` if a success cannot be recorded within one TTL. After
    /// either error, the run may count as failed.
    pub async fn run<T, E>(&self, job: impl AsyncFnOnce(&Lease) -> Result<T, E>) -> Result<JobOutcome<T, E>> {
        match self.begin().await.map_err(|error| error.called("run"))? {
            Begun::Now(run) => run.complete(job).await,
            Begun::Already(last) => Ok(JobOutcome::Skipped(last)),
        }
    }

    /// Begins a run, unless the job has already run. Use this instead of [`run`](Once::run) if the job is not a single
    /// async function.
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock. If the record was already written, it shows a failed run.
    ///
    /// # Errors
    /// `Invalid` if the schedule is missing or invalid, `Unsupported` if the engine keeps no records, otherwise as for
    /// [`Lock::acquire`]. After `Unavailable` the record may show a failed run.
    pub async fn begin(&self) -> Result<Begun> {
        self.begin_before(None).await.map_err(|error| self.lock.with_context("once", error))
    }

    /// Like [`begin`](Once::begin), but waits at most `wait` for the job's lock.
    ///
    /// A caller has to wait for a run in progress if it uses [`retry_failed`](Once::retry_failed), and for a client
    /// that uses the key as an ordinary lock. Allow a second or more, because another caller that is about to begin
    /// also holds the lock briefly.
    ///
    /// # Cancel safety
    /// As for [`begin`](Once::begin).
    ///
    /// # Errors
    /// `TimedOut` if the lock was held for the whole wait. Otherwise as for [`begin`](Once::begin).
    pub async fn begin_within(&self, wait: Duration) -> Result<Begun> {
        let now = self.lock.tenure().core().background.now();
        self.begin_before(Some(now + wait)).await.map_err(|error| self.lock.with_context("once", error))
    }

    async fn begin_before(&self, deadline: Option<Moment>) -> Result<Begun> {
        self.check()?;
        self.check_keep()?;
        self.lock.validate()?;
        if deadline.is_none() && self.retry_failed {
            self.lock.warn_of_deadlock();
        }
        let mut restarts = 0;
        loop {
            let locked = match self.find_through_outage(deadline).await? {
                Finding::Skip(last) => return Ok(Begun::Already(last)),
                Finding::Locked(locked) => locked,
                // Another caller is running the job, or is about to record that it is.
                Finding::Busy(busy, wake) => {
                    let remaining = deadline.map_or(POLL_INTERVAL, |deadline| deadline.since(self.now()));
                    if remaining.is_zero() {
                        return Err(busy
                            .into_error()
                            .prefixed("the wait timed out while the job's lock was still "));
                    }
                    drop(tokio::time::timeout(remaining.min(POLL_INTERVAL), wake).await);
                    continue;
                }
            };
            match self.begin_under(*locked).await? {
                Start::Decided(begun) => return Ok(begun),
                Start::Restart(error) if restarts == MAX_RESTARTS => return Err(error),
                Start::Restart(_) => restarts += 1,
            }
        }
    }

    fn now(&self) -> Moment {
        self.lock.tenure().core().background.now()
    }

    /// Repeats [`find`](Once::find) for as long as the policy waits for an unavailable store.
    ///
    /// A failed write of the record is not repeated in this way. The next read could take that record for a failed run,
    /// and report a job that never ran as skipped.
    async fn find_through_outage(&self, deadline: Option<Moment>) -> Result<Finding> {
        let mut outage_began = None;
        loop {
            let error = match self.find().await {
                Err(error) if error.is_unavailable() => error,
                finding => return finding,
            };
            let now = self.now();
            let outage_deadline =
                *outage_began.get_or_insert(now) + self.lock.outage_wait().unwrap_or_default();
            let remaining =
                deadline.map_or(outage_deadline, |deadline| deadline.min(outage_deadline)).since(now);
            if remaining.is_zero() {
                return Err(error);
            }
            let delay =
                self.lock.tenure().core().background.jitter(OUTAGE_RETRY_DELAY / 2..OUTAGE_RETRY_DELAY);
            tokio::time::sleep(delay.min(remaining)).await;
        }
    }

    /// Reads the record. If the job may be due, tries its lock and reads the record again.
    async fn find(&self) -> Result<Finding> {
        let tenure = self.lock.tenure();
        let key = self.lock.key()?;
        if tenure.guarantees().engine == "etcd" && !matches!(self.schedule, Schedule::Tick(_)) {
            // etcd may have no clock, and reading its clock precisely takes too long to do under the lock.
            tenure.core().engine.time(key).await?;
        }
        let view = tenure.inspect(key).await?;
        let tick = self.current_tick().await?;
        if let Some(last) = self.skip_without_lock(&view, &tick)? {
            return Ok(Finding::Skip(last));
        }
        let lease = match self.lock.try_once().await? {
            Ok(lease) => lease,
            Err(busy) => return Ok(Finding::Busy(busy, view.wake)),
        };
        // No other caller can write the record now.
        let view = tenure.inspect(key).await?;
        let read_at = lease.now();
        let tick = self.current_tick().await?;
        let previous = Previous { run: RunRecord::read(&view, JobLock::NoOtherHolder)?, read_at };
        Ok(Finding::Locked(Box::new(Locked { lease, previous, tick })))
    }

    /// Returns the last run if the caller can skip the job without acquiring its lock.
    fn skip_without_lock(&self, view: &View, tick: &str) -> Result<Option<LastRun>> {
        let Some(last) = RunRecord::read(view, JobLock::of(view))? else { return Ok(None) };
        let is_skipped = self.is_duplicate(&last, tick)? && self.in_new_zone(&last).is_none();
        Ok(is_skipped.then(|| last.last_run()))
    }

    /// Begins a run if one is due.
    async fn begin_under(&self, Locked { lease, previous, tick }: Locked) -> Result<Start> {
        if let Some(last) = &previous.run
            && self.is_duplicate(last, &tick)?
        {
            if let Some(moved) = self.in_new_zone(last) {
                Previous { run: Some(moved), read_at: previous.read_at }.restore(&lease).await?;
            }
            let _ = lease.release().await?;
            return Ok(Start::Decided(Begun::Already(last.last_run())));
        }
        let record = RunRecord::started(&tick, self.keep);
        let began = lease.now();
        // A late copy of this record would replace the record of the run's success, and the job would run again.
        // The store rejects that copy once its owner has released the lock, so the run starts under a new owner.
        if let Some(unanswered) = write_with_retries(&lease, &record).await?
            && self.retry_failed
        {
            // Otherwise other callers would see a failed run, and could repeat an earlier tick that has succeeded.
            previous.restore(&lease).await?;
            let _ = lease.release().await?;
            return Ok(Start::Restart(unanswered));
        }
        Ok(Start::Decided(Begun::Now(Run::new(lease, record, began, previous))))
    }

    fn check(&self) -> Result<()> {
        let invalid = |what: &str| Err(Error::new(ErrorKind::Invalid, what));
        if !self.lock.tenure().guarantees().notes {
            let what = "this engine does not support run records, which a run-once job needs";
            return Err(Error::new(ErrorKind::Unsupported, what)
                .advice("use Redis, PostgreSQL, MySQL, etcd, ZooKeeper, Kubernetes, S3 or SQLite"));
        }
        if self.lock.allows_degraded_lease() {
            return invalid("a run-once job must not have the policy RunWithoutLock");
        }
        match &self.schedule {
            Schedule::Unset => invalid("the job has no schedule: set a period or a tick"),
            Schedule::Every(period) if period.is_zero() => invalid("the period must be greater than zero"),
            Schedule::Every(period) if self.slack.is_some_and(|slack| slack >= *period) => {
                invalid("the slack must be shorter than the period")
            }
            Schedule::Tick(name) if name.is_empty() || name.len() > MAX_TICK_BYTES => {
                invalid("the name of a tick must be 1 to 256 bytes long")
            }
            Schedule::Tick(name) if name.chars().any(char::is_control) => {
                invalid("the name of a tick must not contain control characters")
            }
            #[cfg(feature = "daily")]
            Schedule::Daily(Err(error)) => Err(error.clone()),
            #[cfg(feature = "daily")]
            Schedule::Daily(Ok(_)) if self.slack.is_some_and(|slack| slack >= DAY) => {
                invalid("the slack must be shorter than a day")
            }
            _ => Ok(()),
        }
    }

    /// Rejects an expiry that could let the job run twice in one period.
    fn check_keep(&self) -> Result<()> {
        let Some(keep) = self.keep else { return Ok(()) };
        let requirement = match &self.schedule {
            Schedule::Every(period) if keep < *period => format!("at least the period, which is {period:?}"),
            // A change of the clocks or of the named time makes a day longer than 24 hours.
            #[cfg(feature = "daily")]
            Schedule::Daily(_) if keep < DAY * 2 => "at least two days for a daily job".to_owned(),
            _ if keep < MIN_KEEP => format!("at least {MIN_KEEP:?}"),
            _ if keep > DAY * MAX_KEEP_DAYS => format!("at most {MAX_KEEP_DAYS} days, or without an expiry"),
            _ => return Ok(()),
        };
        let what = format!("the run record would expire after {keep:?}, but must be kept for {requirement}");
        Err(Error::new(ErrorKind::Invalid, what))
    }

    /// Returns the tick to record for a run that begins now.
    async fn current_tick(&self) -> Result<String> {
        match &self.schedule {
            Schedule::Tick(name) => Ok(name.clone()),
            #[cfg(feature = "daily")]
            Schedule::Daily(Ok(day)) => {
                day.tick_at(self.lock.tenure().core().engine.time(self.lock.key()?).await?, self.slack)
            }
            _ => Ok(String::new()),
        }
    }

    /// Returns whether a run for `this_tick` would duplicate the last run.
    fn is_duplicate(&self, last: &StoredRun, this_tick: &str) -> Result<bool> {
        let covers_this_run = match &self.schedule {
            Schedule::Unset => false,
            Schedule::Every(period) => {
                last.started_ago() < period.saturating_sub(self.slack.unwrap_or(*period / 10))
            }
            Schedule::Tick(_) if self.rewind => last.tick() == this_tick,
            Schedule::Tick(_) => !last.tick().is_empty() && tick::compare(last.tick(), this_tick).is_ge(),
            #[cfg(feature = "daily")]
            Schedule::Daily(Ok(day)) => {
                if !self.change_zone {
                    day.check_zone(last.tick())?;
                }
                day.has_run(last.tick(), last.started_ago(), this_tick, self.slack)
            }
            #[cfg(feature = "daily")]
            Schedule::Daily(Err(_)) => false,
        };
        let is_ignored = self.retry_failed && last.state() != RunState::Done;
        Ok(covers_this_run && !is_ignored)
    }

    /// Returns the last run in this job's time zone, if it is stored with another.
    #[cfg(feature = "daily")]
    fn in_new_zone(&self, last: &StoredRun) -> Option<StoredRun> {
        let Schedule::Daily(Ok(day)) = &self.schedule else { return None };
        Some(last.clone().with_tick(day.adopted_tick(last.tick(), self.slack)?))
    }

    #[cfg(not(feature = "daily"))]
    fn in_new_zone(&self, _last: &StoredRun) -> Option<StoredRun> {
        None
    }
}
