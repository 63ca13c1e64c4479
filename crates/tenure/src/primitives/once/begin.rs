//! Carries out the [decision](super::decision) for one caller: waits for a scheduled time or for the job's lock, and
//! records the start of the run.
//!
//! A caller that cannot skip the job joins the lock's queue, so callers are served in order of arrival. While it waits,
//! it rereads the record, and leaves the queue as soon as it can skip. Each caller has an owner of its own, because the
//! record names its owner, and a local handoff would give several runs the same one.
//!
//! A caller may be cancelled at any await. From the write of its record on, an [`Unstarted`] withdraws the run.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use super::decision::{
    Amendment, Backoff, Decision, MAX_MISSED_TIMES, Plan, Request, Skip, StoreTimes, Upcoming, decide,
};
use super::record::{JobLock, RunRecord};
use super::recorder::{Previous, Recorder};
use super::run::Run;
use super::schedule::Rule;
use super::withdrawal::Unstarted;
use super::{LOG_TARGET, Once};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::contract::Mode;
use crate::core::hold::LossCause;
use crate::core::local_queue::{LocalQueue, Place};
use crate::core::{Core, renewer};
use crate::primitives::lease::Lease;
use crate::primitives::lock::Lock;
use crate::primitives::time_limit::lose_when;

/// The first and the longest pause between two reads of the record by a waiting caller. The holder is often about to
/// record its start, which lets the caller skip.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(5);
const MAX_POLL_DELAY: Duration = Duration::from_secs(1);
/// How often a caller looks whether the store has confirmed its place in the queue. That sends no request.
const PLACE_POLL_DELAY: Duration = Duration::from_millis(20);
/// A place is refreshed every second. If a wait ends after a longer silence than this, the place may have expired.
const MAX_UNCONFIRMED_PLACE: Duration = Duration::from_secs(2);
/// The delay between two attempts to begin during an outage. Jitter shortens it by up to half.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The maximum number of times that a caller starts again under a new owner.
const MAX_RESTARTS: u32 = 3;

/// One call that begins a job.
struct Caller<'a> {
    request: Cow<'a, Request>,
    lock: &'a Lock,
    max_hold: Option<Duration>,
    began: Moment,
    timeout: Option<Duration>,
    has_been_due: bool,
    /// Whether a fault has cost the caller its place in the queue, or its turn, since the job was due.
    has_lost_place: bool,
}

/// The outcome of one attempt.
enum Attempt {
    Started(Run),
    Skipped(Skip),
    /// The run was withdrawn after this error, and the caller may try again under a new owner.
    Withdrawn(Error),
    /// The wait for the lock, or the write of the record, has failed after its own retries.
    Failed(Error),
}

/// How a wait for the job's lock has ended.
enum Wait {
    Acquired(Lease),
    Skipped(Skip),
    QueueFull,
    Failed(Error),
}

/// Returns the run that has begun, or else the reason to skip the job.
pub(super) async fn begin(once: &Once, timeout: Option<Duration>) -> Result<Result<Run, Skip>> {
    let Once { lock, request, max_hold } = once;
    let began = lock.tenure().core().background.now();
    let caller = Caller {
        request: Cow::Borrowed(request),
        lock,
        max_hold: *max_hold,
        began,
        timeout,
        has_been_due: false,
        has_lost_place: false,
    };
    check(once)?;
    if timeout.is_none() && (request.allows_retries() || request.force || !request.schedule.is_timed()) {
        lock.warn_of_deadlock();
    }
    caller.begin().await
}

/// Rejects a job that no state of the store could make valid.
pub(super) fn check(Once { lock, request, max_hold }: &Once) -> Result<()> {
    let invalid = |what: &str| Err(Error::new(ErrorKind::Invalid, what));
    lock.tenure().check_run_records()?;
    if lock.allows_degraded_lease() {
        return invalid("a run-once job must not have the policy RunWithoutLock");
    }
    if matches!(request.schedule.rule, Rule::Unset) && !request.force {
        return invalid("the job has no schedule: set a period or a tick");
    }
    if *max_hold == Some(Duration::ZERO) {
        return invalid("max_hold must be greater than zero");
    }
    if request.retry_failed && request.retries > 0 {
        return invalid("retries cannot be combined with retry_failed, which sets no limit");
    }
    request.schedule.check()?;
    lock.validate()
}

impl Caller<'_> {
    fn core(&self) -> &Arc<Core> {
        self.lock.tenure().core()
    }

    fn now(&self) -> Moment {
        self.core().background.now()
    }

    /// Limits a delay to the time that the caller may still wait.
    fn limited(&self, delay: Duration) -> Duration {
        self.remaining().map_or(delay, |remaining| delay.min(remaining))
    }

    /// Returns how long the caller may still wait, unless it has no limit.
    fn remaining(&self) -> Option<Duration> {
        Some(self.timeout?.saturating_sub(self.now().since(self.core().start_of_limit(self.began))))
    }

    async fn begin(mut self) -> Result<Result<Run, Skip>> {
        let mut restarts = 0;
        let mut awaited_time = None;
        loop {
            let skip = match self.attempt_through_outage().await? {
                Attempt::Started(run) => return Ok(Ok(run)),
                Attempt::Skipped(skip) => skip,
                Attempt::Withdrawn(_) if restarts < MAX_RESTARTS => {
                    restarts += 1;
                    self.has_lost_place = true;
                    continue;
                }
                Attempt::Withdrawn(error) | Attempt::Failed(error) => return Err(error),
            };
            if self.wait_for_retry(&skip).await? {
                continue;
            }
            match skip.upcoming {
                _ if skip.is_for_later_tick && self.has_lost_place => return Err(overtaken(&skip)),
                // A caller waits for one scheduled time, but again if the store's clock is slower than its own.
                Some(Upcoming { time, delay })
                    if *awaited_time.get_or_insert(time) == time && !self.limited(delay).is_zero() =>
                {
                    self.sleep(self.limited(delay)).await?;
                }
                _ => return Ok(Err(skip)),
            }
        }
    }

    /// Sleeps until a retry is due. Returns false if the skip has another reason, or the caller may not wait so long.
    async fn wait_for_retry(&mut self, skip: &Skip) -> Result<bool> {
        let backoff = skip.backoff.filter(|backoff| self.limited(backoff.delay) == backoff.delay);
        let Some(Backoff { attempt, delay }) = backoff else { return Ok(false) };
        self.sleep(delay).await?;
        self.request.to_mut().has_waited_after = Some(attempt);
        Ok(true)
    }

    /// Sleeps by the client's clock, which keeps running while the machine is suspended. Fails if the client is closed.
    async fn sleep(&self, delay: Duration) -> Result<()> {
        let end = self.now() + delay;
        while self.now() < end {
            tokio::time::sleep(end.since(self.now()).min(MAX_POLL_DELAY)).await;
            self.core().check_open()?;
        }
        Ok(())
    }

    /// Repeats [`attempt`](Caller::attempt) for as long as the policy waits for an unavailable store.
    async fn attempt_through_outage(&mut self) -> Result<Attempt> {
        let mut outage_began = None;
        loop {
            let error = match self.attempt().await {
                Err(error) if error.is_unavailable() => error,
                attempt => return attempt,
            };
            self.lose_place();
            let now = self.now();
            let outage_deadline =
                *outage_began.get_or_insert(now) + self.lock.outage_wait().unwrap_or_default();
            let remaining = self.limited(outage_deadline.since(now));
            if remaining.is_zero() {
                return Err(error);
            }
            let delay = self.core().background.jitter(OUTAGE_RETRY_DELAY / 2..OUTAGE_RETRY_DELAY);
            tokio::time::sleep(delay.min(remaining)).await;
        }
    }

    /// An engine without a queue has no order that a fault could disturb.
    fn lose_place(&mut self) {
        self.has_lost_place |= self.has_been_due && self.core().guarantees.fifo;
    }

    /// Reads the record. If the job is due or the record needs an amendment, acquires the lock and decides again.
    async fn attempt(&mut self) -> Result<Attempt> {
        if let Some(skip) = self.skip_without_lock().await? {
            if skip.amendment.is_none() {
                return Ok(Attempt::Skipped(skip));
            }
            return match self.lock.acquire_for_job(None, Some(Duration::ZERO)).await {
                Err(error) if calls_for_wait(&error) => Ok(Attempt::Skipped(skip)),
                acquired => self.attempt_under(acquired?).await,
            };
        }
        self.has_been_due = true;
        loop {
            // A single attempt gets the whole request timeout, so a short wait never fails on a free lock. It also
            // reports a store that is full for good, and needs no timer on the caller's runtime.
            let busy = match self.lock.acquire_for_job(None, Some(Duration::ZERO)).await {
                Err(error) if calls_for_wait(&error) => error,
                acquired => return self.attempt_under(acquired?).await,
            };
            let skip = match self.wait(busy).await? {
                Wait::Acquired(lease) => return self.attempt_under(lease).await,
                Wait::QueueFull => {
                    match tokio::time::timeout(self.limited(MAX_POLL_DELAY), self.wait_until_skipped()).await
                    {
                        Ok(skip) => skip?,
                        Err(_) => continue,
                    }
                }
                Wait::Skipped(skip) => skip,
                Wait::Failed(error) if error.is_timed_out() => match self.skip_without_lock().await? {
                    Some(skip) => skip,
                    None => return Ok(Attempt::Failed(error)),
                },
                Wait::Failed(error) => return Ok(Attempt::Failed(error)),
            };
            return self.skip_after_wait(skip).await;
        }
    }

    /// Waits for a lock that was found `busy`, or until the caller can skip the job.
    async fn wait(&mut self, busy: Error) -> Result<Wait> {
        let queue = self.core().private_queue(self.lock.key()?, Mode::Exclusive);
        let wait = tokio::select! {
            biased;
            wait = self.wait_in_queue(&queue, busy) => wait,
            skip = self.wait_until_skipped_in(&queue) => Wait::Skipped(skip?),
        };
        let has_lost_place = match (queue.place(), &wait) {
            (Place::Lost, _) | (_, Wait::QueueFull) => true,
            (Place::KeptUntil(at), Wait::Failed(_)) => self.now().since(at) > MAX_UNCONFIRMED_PLACE,
            _ => false,
        };
        if has_lost_place {
            self.lose_place();
        }
        Ok(wait)
    }

    /// Skips the job once the wait that this caller gave up has left the store's queue. The process may exit next, and
    /// its entry would then delay other callers.
    ///
    /// The removal runs in the background, so it survives cancellation. The engine's request timeout bounds each of its
    /// requests, and the retries of a failed removal are not awaited.
    async fn skip_after_wait(&self, skip: Skip) -> Result<Attempt> {
        self.core().releases.ended(self.core(), self.lock.key()?).await;
        Ok(Attempt::Skipped(skip))
    }

    async fn wait_in_queue(&self, queue: &Arc<LocalQueue>, busy: Error) -> Wait {
        // An error shows this time, so it is rounded to milliseconds.
        let rounded = |time: Duration| time - Duration::from_nanos((time.subsec_nanos() % 1_000_000).into());
        let remaining = self.remaining().map(rounded);
        if remaining == Some(Duration::ZERO) {
            return Wait::Failed(busy);
        }
        match self.lock.acquire_for_job(Some(queue), remaining).await {
            Ok(lease) => Wait::Acquired(lease),
            // Most callers in the queue are about to skip the job. The limits of a policy are the user's choice.
            Err(error) if error.kind() == ErrorKind::Full && !self.lock.has_policy() => Wait::QueueFull,
            Err(error) => Wait::Failed(error),
        }
    }

    async fn wait_until_skipped(&self) -> Result<Skip> {
        let mut delay = FIRST_POLL_DELAY;
        loop {
            tokio::time::sleep(delay).await;
            delay = (delay * 2).min(MAX_POLL_DELAY);
            match self.skip_without_lock().await {
                Ok(Some(skip)) => return Ok(skip),
                Ok(None) => {}
                // The acquisition decides what an outage means, and the caller keeps its place meanwhile.
                Err(error) if error.is_unavailable() => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn wait_until_skipped_in(&self, queue: &LocalQueue) -> Result<Skip> {
        let skip = self.wait_until_skipped().await?;
        // The later tick had arrived first only if this caller is still in the queue, which its next refresh shows.
        let seen_at = self.now();
        while skip.is_for_later_tick && matches!(queue.place(), Place::KeptUntil(at) if at < seen_at) {
            tokio::time::sleep(PLACE_POLL_DELAY).await;
        }
        Ok(skip)
    }

    /// Returns `None` if the caller must wait for the job's lock.
    async fn skip_without_lock(&self) -> Result<Option<Skip>> {
        if self.request.force {
            return Ok(None);
        }
        Ok(match self.read_and_decide(JobLock::AsInView).await?.0 {
            Decision::Skip(skip) if !skip.needs_lock => Some(skip),
            Decision::Skip(_) | Decision::Run(_) => None,
        })
    }

    /// Returns the decision, and the record on which it rests.
    async fn read_and_decide(&self, job_lock: JobLock) -> Result<(Decision, Previous)> {
        let tenure = self.lock.tenure();
        let key = self.lock.key()?;
        let mut stored = RunRecord::read(&tenure.inspect_holders(key).await?, job_lock)?;
        let read_at = self.now();
        let before_withdrawn = stored.as_ref().and_then(|stored| tenure.withdrawn_runs().before(stored));
        if let Some(previous) = &before_withdrawn {
            stored =
                previous.stored.as_ref().and_then(|stored| stored.later(read_at.since(previous.read_at)));
        }
        let schedule = self.request.schedule_after(stored.as_ref())?;
        let now = match tenure.store_time(key, &schedule).await {
            // A repair must be possible without a clock, and the time would only go into the record.
            Err(_) if self.request.force && !schedule.is_calendar() => None,
            now => now?,
        };
        let stored = stored.map(|stored| stored.with_store_time(now));
        // The engine knows of a restart or a promotion only once that server has replied.
        let complete_since = self.core().engine.plain.records_complete_since(key);
        let mut decision = decide(&self.request, stored.as_ref(), StoreTimes { now, complete_since })?;
        if let (Decision::Skip(skip), Some(_)) = (&mut decision, before_withdrawn) {
            skip.amendment.get_or_insert_with(|| Box::new(Amendment { record: stored.clone() }));
        }
        Ok((decision, Previous { stored, read_at }))
    }

    async fn attempt_under(&mut self, lease: Lease) -> Result<Attempt> {
        // No other caller can write the record now. If the lock is lost, the store rejects this caller's write.
        let (mut decision, mut previous) = self.read_and_decide(JobLock::HeldByReader).await?;
        if let Decision::Skip(skip) = &decision
            && skip.needs_lock
            && self.wait_for_retry(skip).await?
        {
            (decision, previous) = self.read_and_decide(JobLock::HeldByReader).await?;
        }
        if let Some(limit) = self.max_hold {
            lose_after(&lease, limit);
        }
        let recorder = Recorder::new(lease);
        let mut skip = match decision {
            Decision::Run(plan) => return self.start(recorder, *plan, previous).await,
            Decision::Skip(skip) => skip,
        };
        if !recorder.lease.is_held() {
            self.lose_place();
        }
        if let Some(amendment) = skip.amendment.take() {
            recorder.restore(&Previous { stored: amendment.record, ..previous }).await?;
            skip.has_amended = true;
        }
        let _ = recorder.lease.release().await?;
        Ok(Attempt::Skipped(skip))
    }

    async fn start(&self, recorder: Recorder, plan: Plan, previous: Previous) -> Result<Attempt> {
        let Plan { tick, details, scheduled_at, missed_times } = plan;
        if let Some(time) = scheduled_at {
            recorder.lease.set_scheduled_at(time);
        }
        let record = RunRecord::started(&tick, details);
        let unstarted = Unstarted::new(Run::new(recorder, record.clone(), self.now(), previous));
        let error = match unstarted.run().recorder.write(&record).await {
            // A custom engine, or a database with outdated routines, ignores the numbers of writes. There, a late copy
            // of this record would replace that of the run's success, and the job would run again. Every store rejects
            // that copy once its owner has released the lock, so the run starts under a new owner.
            Ok(Some(unanswered)) if self.request.allows_retries() => {
                let _ = unstarted.withdraw().await?;
                return Ok(Attempt::Withdrawn(unanswered));
            }
            Ok(_) if unstarted.run().lease().loss().is_none() => {
                self.log_missed_times(missed_times);
                return Ok(Attempt::Started(unstarted.into_run()));
            }
            Ok(_) => renewer::lost(),
            Err(error) if error.may_have_taken_effect() || error.is_lost() => error,
            // The store has rejected every attempt, so there is nothing to withdraw.
            Err(error) => {
                drop(unstarted.into_run());
                return Ok(Attempt::Failed(error));
            }
        };
        self.core().check_open()?;
        if error.is_lost() { Ok(Attempt::Withdrawn(error)) } else { Err(error) }
    }

    fn log_missed_times(&self, missed: usize) {
        let (Ok(key), 1..) = (self.lock.key(), missed) else { return };
        let count = match missed {
            1 => "1 scheduled time".to_owned(),
            MAX_MISSED_TIMES => format!("at least {missed} scheduled times"),
            _ => format!("{missed} scheduled times"),
        };
        tracing::warn!(target: LOG_TARGET, %key, missed, "the job has missed {count} before this run");
    }
}

fn lose_after(lease: &Lease, limit: Duration) {
    let background = lease.tenure().core().background.clone();
    let deadline = background.now() + limit;
    let log = |key| tracing::warn!(target: LOG_TARGET, %key, "the run has reached max_hold");
    lose_when(lease, LossCause::MaxHold, async move { background.sleep_until(deadline).await }, log);
}

/// A caller that a fault has put behind a later tick must not skip its own in silence.
fn overtaken(skip: &Skip) -> Error {
    let tick = crate::base::key::quoted(skip.last.tick.as_deref().unwrap_or_default());
    let what = format!("this caller lost its place in the queue, and the later tick {tick} has run first");
    Error::new(ErrorKind::Unavailable, what)
        .advice("rewind the job if this tick must still run")
        .inconclusive()
}

/// Whether a single attempt has failed only because it does not wait: for a holder, or for a server that has just
/// started.
fn calls_for_wait(error: &Error) -> bool {
    error.is_timed_out() || error.restart_wait().is_some()
}
