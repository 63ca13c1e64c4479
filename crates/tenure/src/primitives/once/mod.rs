//! Jobs that many machines start and that run once per period, tick or scheduled time.
//!
//! One pure function, [`decision::decide`], says whether a caller runs its job. Its inputs are the caller's request,
//! the job's [run record](record) and the store's times. [`begin`] calls it without the job's lock, and again under the
//! lock if the job is due. The caller then writes a `running` record, and replaces that with the outcome before it
//! releases the lock. The store accepts a record only from the lock's holder.
//!
//! | Modules | Purpose |
//! | --- | --- |
//! | [`decision`], [`schedule`], [`tick`], `calendar`, [`overdue`], [`backoff`] | The rules, which perform no I/O |
//! | [`record`] | The stored format |
//! | [`begin`], [`run`], [`complete`], [`recorder`], [`withdrawal`], [`kept_result`] | A run, from the wait for its lock to its outcome |
//! | [`next_run`], [`job_loop`] | The wait for the next run, and the loop in which a service runs its job |
//! | [`status`], [`listing`] | What an operator sees |

pub mod backoff;
mod begin;
#[cfg(feature = "daily")]
mod calendar;
mod complete;
#[cfg(feature = "daily")]
pub(crate) mod cron_schedule;
mod decision;
mod job_loop;
pub(crate) mod kept_result;
mod listing;
mod next_run;
mod overdue;
mod record;
mod recorder;
mod run;
mod schedule;
mod scheduled_time;
mod status;
mod tick;
pub(crate) mod withdrawal;

use std::time::Duration;

#[cfg(feature = "daily")]
use self::calendar::Calendar;
#[cfg(feature = "daily")]
use self::decision::Purpose;
use self::decision::{Request, Skip};
pub use self::job_loop::JobRun;
pub use self::listing::Jobs;
pub use self::record::{LastRun, RunState};
pub use self::run::{Begun, JobOutcome, Run};
use self::schedule::Rule;
pub use self::scheduled_time::ScheduledTime;
pub use self::status::JobStatus;
use crate::base::error::{Error, ErrorKind, Result};
use crate::client::Tenure;
use crate::policy::Policy;
use crate::primitives::lease::Lease;
use crate::primitives::lock::Lock;
use crate::primitives::work_loop::{JobHandle, Work, WorkResult, boxed};

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::once";

/// A job that many machines start at about the same time but only one runs, such as a nightly report or a cleanup.
///
/// A mutex alone is not enough: if the first machine finishes quickly, the second one runs the job again. So the store
/// also keeps a run record, which says which host ran the job, when, and with what outcome. The store's clock measures
/// the record's age, so the machines' clocks may differ.
///
/// A service passes its job to [`start`](Once::start). A program that a scheduler has started calls
/// [`run`](Once::run), which skips a job that is not due.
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
/// Callers that cannot skip the job wait for its lock, as with [`Lock::acquire`]. Each leaves the queue as soon as it
/// can skip.
#[doc(alias("cron", "ScheduledJob", "SchedulerLock"))]
#[derive(Clone, Debug)]
pub struct Once {
    lock: Lock,
    request: Request,
    max_hold: Option<Duration>,
}

impl Tenure {
    /// Creates a job that runs once, however many callers start it. Set its schedule with [`every`](Once::every),
    /// [`tick`](Once::tick) or, with the feature `daily`, `daily_at` or `schedule`. A job with two schedules is
    /// `Invalid`.
    #[must_use = "a job does nothing until it is run"]
    pub fn once(&self, job: impl AsRef<str>) -> Once {
        Once { lock: self.mutex(job).for_job(), request: Request::default(), max_hold: None }
    }
}

impl Once {
    fn with(mut self, change: impl FnOnce(&mut Request)) -> Once {
        change(&mut self.request);
        self
    }

    fn with_rule(self, rule: Rule) -> Once {
        let rule = match (&self.request.schedule.rule, &rule) {
            (Rule::Unset, _) | (Rule::Tick(_), Rule::Tick(_)) => rule,
            _ => Rule::Invalid(
                Error::new(ErrorKind::Invalid, "a job must have only one schedule")
                    .advice("use one cron schedule for all its times, or a key for each schedule"),
            ),
        };
        self.with(|request| request.schedule.rule = rule)
    }

    /// Runs the job once per period. It is skipped if a run *started* less than `period` minus the [slack](Once::slack)
    /// ago, or is still in progress.
    #[must_use]
    pub fn every(self, period: Duration) -> Once {
        self.with_rule(Rule::Every(period))
    }

    /// Runs the job once per UTC day. This is the same as `daily_at("00:00 UTC")`.
    #[cfg(feature = "daily")]
    #[must_use]
    pub fn daily(self) -> Once {
        self.daily_at("00:00 UTC")
    }

    /// Runs the job once a day. Each day begins at the given time minus the [slack](Once::slack). The time is written
    /// as `02:00 UTC` or `02:00 Europe/Berlin`.
    ///
    /// A time without a zone is in UTC. [`run`](Once::run) and [`begin`](Once::begin) reject it on a machine in another
    /// zone, because a scheduler there would start them at local times.
    ///
    /// The first caller of each day, by the store's clock, runs the job. A late run therefore does not suppress the
    /// next day's run. If you call the job more often than daily, also set [`catch_up`](Once::catch_up).
    ///
    /// If a clock change skips the time, the next valid time counts. A time that occurs twice counts once. The time
    /// zone is stored in the run record, and a caller with a different zone is rejected unless it sets
    /// [`change_zone`](Once::change_zone).
    ///
    /// The time may be edited. A day that has had its run does not get another at the new time.
    #[cfg(feature = "daily")]
    #[must_use]
    pub fn daily_at(self, time: impl AsRef<str>) -> Once {
        self.with_rule(Calendar::daily(time.as_ref()).map_or_else(Rule::Invalid, Rule::Calendar))
    }

    /// Runs the job once for each time of a cron schedule with five fields, such as `0 2 * * MON UTC` or
    /// `0 2 1 * * Europe/Berlin`.
    ///
    /// Without [`catch_up`](Once::catch_up), a run is due if a scheduled time, minus the [slack](Once::slack), has
    /// passed since the last run started, and is later than the time that this run has served. A job that has missed
    /// several times runs once. Clock changes and time zones work as for [`daily_at`](Once::daily_at), but a wildcard
    /// or a step in the minute or hour matches each time that exists.
    #[cfg(feature = "daily")]
    #[doc(alias("cron", "weekly", "monthly"))]
    #[must_use]
    pub fn schedule(self, schedule: impl AsRef<str>) -> Once {
        self.with_rule(Calendar::cron(schedule.as_ref()).map_or_else(Rule::Invalid, Rule::Calendar))
    }

    /// Makes a daily or cron job follow its scheduled times exactly, however often it is called. A run serves the
    /// latest scheduled time that has passed, if that is at most `duration` ago and has not been served.
    /// [`Lease::scheduled_at`] returns that time. The duration must be at least a second.
    ///
    /// If nothing is due and the next time is within the [slack](Once::slack), the caller waits for that time. A caller
    /// that skips the job registers a new or edited schedule, so that [`Tenure::job_status`] knows it. The job is
    /// overdue `duration` after a time that no run has served.
    ///
    /// # Examples
    /// ```
    /// # async fn send_bills(_: Option<&tenure::ScheduledTime>) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(tenure: tenure::Tenure) -> tenure::Result<()> {
    /// let six_hours = std::time::Duration::from_secs(6 * 3600);
    /// let bills = tenure.once("bills").schedule("0 0 1 * * Europe/Berlin").catch_up(six_hours);
    /// let outcome = bills.run(async |lease| send_bills(lease.scheduled_at()).await).await?;
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "daily")]
    #[doc(alias("misfire_grace_time", "starting_deadline"))]
    #[must_use]
    pub fn catch_up(self, duration: Duration) -> Once {
        self.with(|request| request.schedule.catch_up = Some(duration))
    }

    /// Sets whether this job may change the time zone that is stored with the key. It is off by default, so that
    /// a caller that forgot the zone is rejected.
    ///
    /// The first call stores the new zone, even if it skips the job. If a run is in progress, it waits for that run.
    #[cfg(feature = "daily")]
    #[must_use]
    pub fn change_zone(self, change_zone: bool) -> Once {
        self.with(|request| request.change_zone = change_zone)
    }

    /// Makes a daily or cron job skip even a time that is due, which registers its schedule.
    #[cfg(feature = "daily")]
    #[doc(hidden)]
    #[must_use]
    pub fn only_register(mut self) -> Once {
        self.request.purpose = Purpose::Register;
        self
    }

    /// Names a scheduled time, since the Unix epoch, for which the caller knows of no run. Once it is too late for that
    /// time, a job without a run is registered as overdue.
    #[cfg(feature = "daily")]
    #[doc(hidden)]
    #[must_use]
    pub fn unserved(self, time: Option<Duration>) -> Once {
        self.with(|request| request.unserved = time.and_then(|time| time.as_secs().try_into().ok()))
    }

    /// Registers a job that catches up again, if its record is missing, or overdue under another schedule in the same
    /// time zone. This never starts a run. It does nothing while the lock is held, or if the job would still be
    /// overdue. Returns whether it has written.
    ///
    /// # Errors and cancel safety
    /// As for [`begin`](Once::begin).
    #[cfg(feature = "daily")]
    #[doc(hidden)]
    pub async fn repair_registration(&self) -> Result<bool> {
        let repair = self.clone().force(false).with(|request| request.purpose = Purpose::Repair);
        if !repair.request.schedule.is_calendar() {
            return Ok(false);
        }
        let skipped = Box::pin(begin::begin(&repair, Some(Duration::ZERO))).await;
        let skipped = skipped.map_err(|error| self.lock.with_context("register", error))?;
        Ok(skipped.is_err_and(|skip| skip.has_amended))
    }

    /// Makes the run record expire `duration` after the run has ended. By default, a record is kept forever. Set this
    /// if keys are short-lived, such as one per order.
    ///
    /// A job whose record has expired runs again, even for the same tick. The duration must therefore be at least the
    /// period, two days for a daily job, and one second in any case. The record of a run in progress never expires.
    /// If a run never records its end, the duration counts from its start. A job with a cron schedule cannot expire.
    ///
    /// [`Tenure::prune`] deletes the expired records that the store does not delete by itself.
    #[doc(alias("expire", "retention"))]
    #[must_use]
    pub fn keep_for(self, duration: Duration) -> Once {
        self.with(|request| request.schedule.keep = Some(duration))
    }

    /// Sets how much earlier than scheduled the next run may start, because schedulers are not exact. The default is a
    /// tenth of the period, or five minutes for a daily job. For a cron schedule, it is five minutes or a tenth of the
    /// time since the previous scheduled time, whichever is less. With `catch_up`, an early caller waits instead.
    #[must_use]
    pub fn slack(self, slack: Duration) -> Once {
        self.with(|request| request.schedule.slack = Some(slack))
    }

    /// Runs the job once per named tick. It is skipped if this tick has succeeded, or if a later one has run. Otherwise
    /// the caller waits for a run in progress, and fails with `RunFailed` if the run of this tick has failed.
    ///
    /// Use this for migrations, and where each machine knows which tick it starts, such as `2026-12-17T02:00Z`. Names
    /// must increase. Versions such as `v1.10.0` are compared as versions, names that first differ in a number, such as
    /// `V9__init` and `V10__users`, by that number, and all other pairs lexicographically. A tick that sorts earlier is
    /// `Invalid` unless whole numbers, versions or UTC timestamps order it.
    #[must_use]
    pub fn tick(self, name: impl Into<String>) -> Once {
        self.with_rule(Rule::Tick(name.into()))
    }

    /// Sets whether this [tick](Once::tick) runs even if a later tick has run, and replaces it in the record. Use it to
    /// correct a tick that was too high. Off by default.
    #[must_use]
    pub fn rewind(self, rewind: bool) -> Once {
        self.with(|request| request.rewind = rewind)
    }

    /// Allows `retries` more attempts after a run has failed, for one scheduled time, period or tick and among all
    /// replicas. The default is 0.
    ///
    /// A retry is due 1 s after the first failure, 2 s after the second, and so on, even after the time to catch up.
    /// The delay grows to a tenth of that time or of the period, or to 10 s if that is longer. The retries end when a
    /// later time is due.
    ///
    /// The loop of [`start`](Once::start) makes the attempts itself. [`run`](Once::run) and [`begin`](Once::begin) make
    /// one for each call, and first wait for a run in progress and for the delay.
    ///
    /// The job must be idempotent. It also runs for a scheduled time that is [unknown](crate::ErrorKind::RunUnknown).
    #[doc(alias("max_attempts", "backoff_limit"))]
    #[must_use]
    pub fn retries(self, retries: u32) -> Once {
        self.with(|request| request.retries = retries)
    }

    /// Like [`retries`](Once::retries), but without a limit on their number, and only within the time to catch up.
    /// [`run`](Once::run) and [`begin`](Once::begin) retry without a delay. It is off by default, and cannot be
    /// combined with `retries`.
    ///
    /// An earlier tick is still skipped, and so is one that had succeeded before a [forced](Once::force) run failed.
    #[must_use]
    pub fn retry_failed(self, retry: bool) -> Once {
        self.with(|request| request.retry_failed = retry)
    }

    /// Sets whether the job runs even if it is not due, as for a repair by hand. The run is recorded like any other,
    /// and waits for a run in progress. Without a schedule, it continues the schedule or repeats the tick of the last
    /// run. It is off by default.
    #[must_use]
    pub fn force(self, force: bool) -> Once {
        self.with(|request| request.force = force)
    }

    /// Sets the value that others see while the job runs, such as its reason. See [`Lock::value`].
    #[must_use]
    pub fn value(self, value: impl AsRef<[u8]>) -> Once {
        Once { lock: self.lock.value(value), ..self }
    }

    /// Sets the TTL of the lock that is held during a run. See [`Lock::ttl`].
    #[must_use]
    pub fn ttl(self, ttl: Duration) -> Once {
        Once { lock: self.lock.ttl(ttl), ..self }
    }

    /// Limits how long a run may take, because a job that hangs would block all replicas. By default, there is no
    /// limit.
    ///
    /// At the limit, the lease is [lost](crate::LossCause::MaxHold), so the job is cancelled and its run fails. The
    /// lock is released when the job has stopped. If the job blocks its thread instead, the lock ends within one TTL,
    /// and **the job may then overlap with the next run**.
    #[doc(alias("timeout", "time_limit", "lock_at_most_for"))]
    #[must_use]
    pub fn max_hold(self, limit: Duration) -> Once {
        Once { max_hold: Some(limit), ..self }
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

    /// Runs `job` in a new task whenever it is due, until the handle [stops](JobHandle::stop) it or the client is
    /// closed. Every replica of a service calls this once, and one of them gets each run.
    /// [`next_run`](Once::next_run) says when a job is due.
    ///
    /// The [closure](Work) may own a database pool, and [returns](WorkResult) `()` or a `Result`. A loss of the lease
    /// or [`max_hold`](Once::max_hold) cancels the run. A stop does not, but a long job can [hand its run
    /// back](JobRun::hand_back).
    ///
    /// An error or a panic fails only its run. It is logged through `tracing`, and the run record gets only the error's
    /// type, unless the job [sets a cause](JobRun::set_cause). Every failure of the store is logged and retried. If an
    /// outage keeps a result from being recorded, the loop records it afterwards, unless another run has begun by then.
    ///
    /// # Examples
    /// ```
    /// # async fn delete_old_carts(_: &str, _: tenure::Token) -> std::io::Result<()> { Ok(()) }
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
    /// # let tenure = tenure::connect("memory:").await?;
    /// # let database = String::new();
    /// use std::time::Duration;
    ///
    /// let hourly = tenure.once("cleanup").every(Duration::from_secs(3600)).max_hold(Duration::from_secs(600));
    /// let cleanup = hourly.start(async move |run| delete_old_carts(&database, run.token()).await)?;
    ///
    /// // At the shutdown:
    /// cleanup.stop().await;
    /// # tenure.close().await }
    /// ```
    ///
    /// # Errors
    /// As for [`validate_schedule`](Once::validate_schedule), without asking the store. `Invalid` also for a
    /// setting that would have no effect, such as [`slack`](Once::slack), if this client already has a loop for the
    /// key, and outside a Tokio runtime. `Closed` if the client is closed.
    #[doc(alias("spawn", "scheduler", "serve"))]
    pub fn start<R: WorkResult>(
        &self,
        job: impl AsyncFn(JobRun) -> R + Work<JobRun, R>,
    ) -> Result<JobHandle> {
        job_loop::start(self, boxed(job)).map_err(|error| self.lock.with_context("start", error))
    }

    /// Checks the job's key, schedule and settings as [`next_run`](Once::next_run) does, but without the store.
    ///
    /// # Errors
    /// `Invalid` if `next_run` could never succeed, and `Unsupported` if the engine keeps no run records.
    pub fn validate_schedule(&self) -> Result<()> {
        next_run::validate(self).map_err(|error| self.lock.with_context("validate_schedule", error))
    }

    /// Waits until the job is due, and begins its run. [`start`](Once::start) calls this in a loop, and
    /// also handles the job's failures and the shutdown.
    ///
    /// No run starts early, whatever the [slack](Once::slack) is:
    ///
    /// - A daily or cron job is due at its scheduled times. If a time has passed, it still runs within the time to
    ///   `catch_up`, which is five minutes by default. An [unknown](crate::ErrorKind::RunUnknown) time is only logged.
    /// - A job with a [period](Once::every) is due one whole period after its last start, or immediately if it has no
    ///   record.
    /// - A failed run is repeated as [`retries`](Once::retries) says, and one that was [handed back](JobRun::hand_back)
    ///   immediately. With [`retry_failed`](Once::retry_failed), the delay grows faster while a failure for an earlier
    ///   scheduled time stands.
    ///
    /// The caller checks the store at least once a minute, or once per TTL while another replica runs the job, and
    /// holds no lock in between. It logs an outage as a warning, and waits through it. If the result of a run that this
    /// client got from `next_run` could not be recorded, the next call records it first.
    ///
    /// **Give each job its own task, and select only against the shutdown.** A check takes several round trips, so a
    /// `select!` with a busy branch would cancel every one of them, and the job would never run.
    ///
    /// # Cancel safety
    /// As for [`begin`](Once::begin). The next call starts its check from the beginning.
    ///
    /// # Errors
    /// `Invalid` for a [tick](Once::tick) and with [`force`](Once::force). Otherwise as for [`begin`](Once::begin), but
    /// never `Unavailable`, `TimedOut`, `Lost` or `RunUnknown`. Others can pass too, even `Invalid`: a database may be
    /// missing during a restore, or another replica may have changed the time zone. A service should pause and call it
    /// again.
    #[doc(alias("wait_until_due", "interval"))]
    pub fn next_run(&self) -> impl Future<Output = Result<Run>> + Send + use<> {
        let once = self.clone();
        async move { once.next_run_reporting(|_| {}).await }
    }

    /// Like [`next_run`](Once::next_run), but passes the outcome of each check to `report`: the outage that the call
    /// waits through, or `None` if the store has replied.
    ///
    /// # Errors and cancel safety
    /// As for `next_run`.
    #[doc(hidden)]
    pub async fn next_run_reporting(&self, report: impl FnMut(Option<&Error>)) -> Result<Run> {
        let next = Box::pin(next_run::next_run(self, report)).await;
        next.map_err(|error| self.lock.with_context("next_run", error))
    }

    /// Runs `job` and records its outcome, unless the job has already run. The run has succeeded if `job` returns `Ok`.
    ///
    /// Write the job as `async |lease| …`. It is cancelled if the lease is lost. See [`Once`] for an example. For
    /// blocking work, use [`run_blocking`](Once::run_blocking). To record why the job failed, use
    /// [`begin`](Once::begin) and [`Run::set_cause`].
    ///
    /// A job that was asked to stop may have returned early, so it has failed, whatever it returns. That applies if the
    /// client is closed during the job, or if the lease has reported its loss, as through [`Lease::should_stop`].
    ///
    /// # Cancel safety
    /// Dropping the future drops the job and releases the lock. A job that had started counts as failed.
    ///
    /// # Errors
    /// As for [`begin`](Once::begin), in which case the job has not started. `Lost` as for [`Lease::run`], and if the
    /// store rejects the record of a success. `Unavailable` if a success cannot be recorded within one TTL. After
    /// either error, the run may count as failed.
    pub fn run<'job, T: 'job, E: 'job>(
        &self,
        job: impl AsyncFnOnce(&Lease) -> Result<T, E> + 'job,
    ) -> impl Future<Output = Result<JobOutcome<T, E>>> + 'job {
        // As in `Lock::run`, the bound tells the compiler that the future does not borrow `self`.
        self.clone().begin_and_run("run", None, Box::new(job))
    }

    /// Like [`run`](Once::run), but waits at most `wait` for the job's lock.
    ///
    /// # Errors and cancel safety
    /// As for [`begin_within`](Once::begin_within) and [`run`](Once::run).
    pub fn run_within<T, E, F>(
        &self,
        wait: Duration,
        job: F,
    ) -> impl Future<Output = Result<JobOutcome<T, E>>> + use<T, E, F>
    where
        F: AsyncFnOnce(&Lease) -> Result<T, E>,
    {
        self.clone().begin_and_run("run_within", Some(wait), Box::new(job))
    }

    /// Like [`run`](Once::run), for a job that blocks. It runs as with [`Lease::spawn_blocking`].
    ///
    /// A closure for `run` that returns the result of `spawn_blocking` would record a failed job as a success, because
    /// that result is `Ok(Err(…))`.
    ///
    /// # Errors, cancel safety and panics
    /// As for [`run`](Once::run) and [`Lease::spawn_blocking`].
    pub fn run_blocking<T, E, F>(
        &self,
        job: F,
    ) -> impl Future<Output = Result<JobOutcome<T, E>>> + Send + use<T, E, F>
    where
        T: Send + 'static,
        E: Send + 'static,
        F: FnOnce(&Lease) -> Result<T, E> + Send + 'static,
    {
        let beginning = self.begin();
        let job = Box::new(job);
        async move {
            match beginning.await.map_err(|error| error.called("run_blocking"))? {
                Begun::Now(run) => run.complete_blocking(job).await,
                Begun::Already(last) => Ok(JobOutcome::Skipped(last)),
            }
        }
    }

    async fn begin_and_run<T, E>(
        self,
        operation: &'static str,
        wait: Option<Duration>,
        job: Box<impl AsyncFnOnce(&Lease) -> Result<T, E>>,
    ) -> Result<JobOutcome<T, E>> {
        match self.begin_as(operation, wait).await? {
            Begun::Now(run) => run.complete(job).await,
            Begun::Already(last) => Ok(JobOutcome::Skipped(last)),
        }
    }

    /// Begins a run, unless the job has already run. Use this instead of [`run`](Once::run) if the job is not a single
    /// async function.
    ///
    /// # Cancel safety
    /// Dropping the future releases the lock, and withdraws the run if its record was already written.
    ///
    /// # Errors
    /// `Invalid` if the schedule is missing or invalid, `Unsupported` if the engine keeps no records, otherwise as for
    /// [`Lock::acquire`]. `Unavailable` also if a later tick has run after this caller lost its place in the queue.
    /// Unless the job retries failed runs, [`RunFailed`](crate::ErrorKind::RunFailed) if its tick has failed, and
    /// [`RunUnknown`](crate::ErrorKind::RunUnknown) if the store may have lost the run for its scheduled time.
    ///
    /// If the store cannot be reached to withdraw a run, other clients see a failed run. This client still knows that
    /// the job has not run, so the call can be repeated.
    pub fn begin(&self) -> impl Future<Output = Result<Begun>> + Send + use<> {
        self.clone().begin_as("once", None)
    }

    /// Like [`begin`](Once::begin), but waits at most `wait` for the job's scheduled time and its lock.
    ///
    /// A caller has to wait for a run in progress if it has the same tick or a later one, or could
    /// [retry](Once::retries) it, and for a client that uses the key as an ordinary lock. Allow a second or
    /// more, because another caller that is about to begin also holds the lock briefly.
    ///
    /// The wait does not cover reading and writing the run record. A caller with a deadline should also cancel the
    /// call, for example with `tokio::time::timeout`.
    ///
    /// # Cancel safety
    /// As for [`begin`](Once::begin).
    ///
    /// # Errors
    /// `TimedOut` if the lock was held for the whole wait. Otherwise as for [`begin`](Once::begin).
    pub fn begin_within(&self, wait: Duration) -> impl Future<Output = Result<Begun>> + Send + use<> {
        self.clone().begin_as("once", Some(wait))
    }

    async fn begin_as(self, operation: &'static str, wait: Option<Duration>) -> Result<Begun> {
        let with_context = |error| self.lock.with_context(operation, error);
        // No scheduler starts a forced run, so the machine's zone does not matter for it.
        #[cfg(feature = "daily")]
        if let Rule::Calendar(calendar) = &self.request.schedule.rule
            && !self.request.force
        {
            calendar.check_default_zone().map_err(with_context)?;
        }
        // The box keeps the futures of `run` and `begin` small.
        let last = match Box::pin(begin::begin(&self, wait)).await.map_err(with_context)? {
            Ok(run) => return Ok(Begun::Now(run)),
            Err(Skip { error: Some(error), .. }) => return Err(with_context(error)),
            Err(skip) => skip.last,
        };
        if let Ok(key) = self.lock.key() {
            let reason = if last.exists() { "has already run, or is running" } else { "is not due yet" };
            tracing::info!(target: LOG_TARGET, %key, outcome = "skipped", "the job {reason}");
        }
        Ok(Begun::Already(last))
    }
}
