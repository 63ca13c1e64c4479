//! Decides whether a caller runs its job, and waits for the job's lock.
//!
//! A caller that cannot skip the job joins the lock's queue, so callers are served in order of arrival. While it waits,
//! it rereads the record, and leaves the queue as soon as it can skip. Each caller has an owner of its own, because the
//! record names its owner, and a local handoff would give several runs the same one.

use std::time::Duration;

use super::Once;
use super::run::{Begun, Previous, Recorder, Run};
use super::schedule::{Rule, Schedule, is_comparable};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::primitives::lease::Lease;
use crate::primitives::run_record::{JobLock, LastRun, RunRecord, RunState, StoredRun};

/// The first and the longest pause between two reads of the record by a waiting caller. The holder is often about to
/// record its start, which lets the caller skip.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(5);
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);
/// The delay between two attempts to begin during an outage. Jitter shortens it by up to half.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of times that a caller starts again because a write of its record may still arrive.
const MAX_RESTARTS: u32 = 3;

/// What a caller has found out before it writes anything.
enum Finding {
    Skip(LastRun),
    Locked(Box<Locked>),
    /// The wait for the lock has failed, after it has waited for an outage as the policy says.
    NotAcquired(Error),
}

/// The job's lock, with the record that was read under it.
struct Locked {
    lease: Lease,
    previous: Previous,
    schedule: Schedule,
    tick: String,
}

/// The outcome of one try to begin a run under the job's lock.
enum Start {
    Decided(Begun),
    /// A write of the record failed with this error and may still arrive, so the caller must use a new owner.
    Restart(Error),
}

impl Once {
    pub(super) async fn begin_with_timeout(&self, timeout: Option<Duration>) -> Result<Begun> {
        let deadline = timeout.map(|timeout| self.now() + timeout);
        self.check()?;
        if deadline.is_none() && (self.retry_failed || self.force) {
            self.lock.warn_of_deadlock();
        }
        let mut restarts = 0;
        let mut unanswered = None;
        loop {
            let start = match self.find_through_outage(deadline).await? {
                Finding::Skip(last) => Start::Decided(Begun::Already(last)),
                Finding::Locked(locked) => self.begin_under(*locked).await?,
                Finding::NotAcquired(error) => return Err(error),
            };
            match start {
                Start::Decided(begun) => {
                    // A restart costs the caller its place in the queue, which must not skip its tick in silence.
                    return unanswered.filter(|_| self.was_overtaken(&begun)).map_or(Ok(begun), Err);
                }
                Start::Restart(error) if restarts == MAX_RESTARTS => return Err(error),
                Start::Restart(error) => {
                    restarts += 1;
                    unanswered = Some(error);
                }
            }
        }
    }

    fn was_overtaken(&self, begun: &Begun) -> bool {
        matches!((begun, &self.schedule.rule), (Begun::Already(last), Rule::Tick(tick)) if last.tick.as_ref() != Some(tick))
    }

    fn check(&self) -> Result<()> {
        let invalid = |what: &str| Err(Error::new(ErrorKind::Invalid, what));
        self.lock.tenure().check_run_records()?;
        if self.lock.allows_degraded_lease() {
            return invalid("a run-once job must not have the policy RunWithoutLock");
        }
        if matches!(self.schedule.rule, Rule::Unset) && !self.force {
            return invalid("the job has no schedule: set a period or a tick");
        }
        self.schedule.check()?;
        self.lock.validate()
    }

    fn now(&self) -> Moment {
        self.lock.tenure().core().background.now()
    }

    async fn store_time(&self) -> Result<Duration> {
        self.lock.tenure().core().engine.time(self.lock.key()?).await
    }

    /// Repeats [`find`](Once::find) for as long as the policy waits for an unavailable store.
    ///
    /// A failed write of the record is not repeated in this way. The next read could take that record for a failed run,
    /// and report a job that never ran as skipped.
    async fn find_through_outage(&self, deadline: Option<Moment>) -> Result<Finding> {
        let mut outage_began = None;
        loop {
            let error = match self.find(deadline).await {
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

    /// Reads the record. If the job may be due, waits for its lock and reads the record again.
    async fn find(&self, deadline: Option<Moment>) -> Result<Finding> {
        let tenure = self.lock.tenure();
        if tenure.guarantees().engine == "etcd" && self.schedule.is_timed() && !self.force {
            // etcd may have no clock, and reading its clock precisely takes too long to do under the lock.
            self.store_time().await?;
        }
        if let Some(last) = self.skip_without_lock().await? {
            return Ok(Finding::Skip(last));
        }
        let lease = loop {
            // A single attempt gets the whole request timeout, so a short wait never fails on a free lock. It also
            // reports a store that is full for good, and needs no timer on the caller's runtime.
            let busy = match self.lock.acquire_for_job(Some(Duration::ZERO)).await {
                Err(error) if error.is_timed_out() => error,
                attempt => break attempt?,
            };
            let acquired = tokio::select! {
                biased;
                acquired = self.wait_in_queue(deadline, busy) => acquired,
                // The other future is dropped before this branch runs.
                last = self.wait_until_skipped() => return self.skip_after_wait(last?).await,
            };
            match acquired {
                Ok(Some(lease)) => break lease,
                Ok(None) => {}
                Err(error) if error.is_timed_out() => {
                    return match self.skip_without_lock().await? {
                        Some(last) => self.skip_after_wait(last).await,
                        None => Ok(Finding::NotAcquired(error)),
                    };
                }
                Err(error) => return Ok(Finding::NotAcquired(error)),
            }
        };
        // No other caller can write the record now.
        let view = tenure.inspect_holders(self.lock.key()?).await?;
        let previous = Previous { run: RunRecord::read(&view, JobLock::HeldByReader)?, read_at: lease.now() };
        let schedule = self.effective_schedule(previous.run.as_ref())?;
        let tick = schedule.current_tick(self.store_time()).await?;
        Ok(Finding::Locked(Box::new(Locked { lease, previous, schedule, tick })))
    }

    /// Skips the job once the wait that this caller gave up has left the store's queue. The process may exit next, and
    /// its entry would then delay other callers.
    ///
    /// The removal runs in the background, so it survives cancellation. The engine's request timeout bounds each of its
    /// requests, and the retries of a failed removal are not awaited.
    async fn skip_after_wait(&self, last: LastRun) -> Result<Finding> {
        let core = self.lock.tenure().core();
        core.releases.ended(core, self.lock.key()?).await;
        Ok(Finding::Skip(last))
    }

    /// Waits for a lock that was found `busy`. Returns `None`, after a pause, if its queue is full.
    async fn wait_in_queue(&self, deadline: Option<Moment>, busy: Error) -> Result<Option<Lease>> {
        // An error shows this time, so it is rounded to milliseconds.
        let rounded = |time: Duration| time - Duration::from_nanos((time.subsec_nanos() % 1_000_000).into());
        let remaining = deadline.map(|deadline| rounded(deadline.since(self.now())));
        if remaining == Some(Duration::ZERO) {
            return Err(busy);
        }
        match self.lock.acquire_for_job(remaining).await {
            // Most callers in the queue are about to skip the job. The limits of a policy are the user's choice.
            Err(error) if error.kind() == ErrorKind::Full && !self.lock.has_policy() => {
                tokio::time::sleep(remaining.map_or(MAX_POLL_DELAY, |wait| wait.min(MAX_POLL_DELAY))).await;
                Ok(None)
            }
            acquired => acquired.map(Some),
        }
    }

    async fn wait_until_skipped(&self) -> Result<LastRun> {
        let mut delay = FIRST_POLL_DELAY;
        loop {
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MAX_POLL_DELAY);
            match self.skip_without_lock().await {
                Ok(Some(last)) => return Ok(last),
                Ok(None) => {}
                // The acquisition decides what an outage means, and the caller keeps its place meanwhile.
                Err(error) if error.is_unavailable() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the last run if the caller can skip the job without acquiring its lock.
    async fn skip_without_lock(&self) -> Result<Option<LastRun>> {
        if self.force {
            return Ok(None);
        }
        let view = self.lock.tenure().inspect_holders(self.lock.key()?).await?;
        let tick = self.schedule.current_tick(self.store_time()).await?;
        let Some(last) = RunRecord::read(&view, JobLock::AsInView)? else { return Ok(None) };
        let is_skipped = self.is_duplicate(&last, &tick)? && self.schedule.in_own_zone(&last).is_none();
        Ok(is_skipped.then(|| last.last_run()))
    }

    /// Returns the schedule of this run. A forced run without a schedule continues that of the last run.
    fn effective_schedule(&self, last: Option<&StoredRun>) -> Result<Schedule> {
        match (&self.schedule.rule, last) {
            (Rule::Unset, Some(last)) => Ok(Schedule::of(last)),
            (Rule::Unset, None) => Err(Error::new(ErrorKind::Invalid, "the job has no run record")
                .advice("check the key, or set the job's schedule too")),
            _ => Ok(self.schedule.clone()),
        }
    }

    /// Begins a run if one is due.
    async fn begin_under(&self, Locked { lease, previous, schedule, tick }: Locked) -> Result<Start> {
        let recorder = Recorder::new(lease);
        if let Some(last) = &previous.run
            && self.is_duplicate(last, &tick)?
        {
            if let Some(moved) = self.schedule.in_own_zone(last) {
                recorder.restore(&Previous { run: Some(moved), read_at: previous.read_at }).await?;
            }
            let _ = recorder.release().await?;
            return Ok(Start::Decided(Begun::Already(last.last_run())));
        }
        let began = self.now();
        let succeeded_ago = previous.run.as_ref().and_then(StoredRun::succeeded_ago);
        let succeeded_ago = succeeded_ago.map(|ago| ago + began.since(previous.read_at));
        let record = RunRecord::started(&tick, schedule.details(), succeeded_ago);
        // A custom engine, or a database with outdated routines, ignores the numbers of writes. There, a late copy of
        // this record would replace that of the run's success, and the job would run again. Every store rejects that
        // copy once its owner has released the lock, so the run starts under a new owner.
        if let Some(unanswered) = recorder.write(&record).await?
            && self.retry_failed
        {
            // Otherwise other callers would see a failed run, and could repeat an earlier tick that has succeeded.
            recorder.restore(&previous).await?;
            let _ = recorder.release().await?;
            return Ok(Start::Restart(unanswered));
        }
        Ok(Start::Decided(Begun::Now(Run::new(recorder, record, began, previous))))
    }

    /// Returns whether a run for `this_tick` would duplicate the last run.
    fn is_duplicate(&self, last: &StoredRun, this_tick: &str) -> Result<bool> {
        if !self.change_zone {
            self.schedule.check_zone(last)?;
        }
        if self.force {
            self.check_forced_tick(last, this_tick)?;
            return Ok(false);
        }
        match last.state() {
            RunState::Running | RunState::Failed if self.retry_failed => Ok(false),
            // Callers would otherwise pile up behind a run that has outlasted its period. Without an owner, the run may
            // have died long ago.
            RunState::Running if self.schedule.is_timed() && last.has_owner() => Ok(true),
            _ if self.rewind && !self.schedule.is_timed() => Ok(last.tick() == this_tick),
            _ => self.schedule.is_covered(last, this_tick),
        }
    }

    /// Rejects a forced run of an earlier tick, because the later tick would then run again.
    fn check_forced_tick(&self, last: &StoredRun, this_tick: &str) -> Result<()> {
        let is_earlier =
            is_comparable(last, this_tick) && super::tick::compare(last.tick(), this_tick).is_gt();
        if self.schedule.is_timed() || self.rewind || !is_earlier {
            return Ok(());
        }
        let what = format!("the later tick {} has already run", crate::quoted(last.tick()));
        Err(Error::new(ErrorKind::Invalid, what).advice("rewind the job if the later ticks may run again"))
    }
}
