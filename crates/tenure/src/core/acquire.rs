//! Acquires a key from the engine for the tasks of one local queue.
//!
//! An [`Acquisition`] runs inside an operation of its queue, so it is polled to completion even if every caller goes
//! away. It shares state only through its [`Waiters`] and a [`QueueEntry`], and holds no mutex across an await.
//!
//! Each attempt uses a new owner ID and ends in one of these ways:
//!
//! | Reply or event | Action |
//! | --- | --- |
//! | Granted | Return the hold. If it is already about to expire, release it and make one more attempt. |
//! | Busy, queued at the store | Wait for a handoff while the renewer refreshes the queue entry. |
//! | Handed off | Return the hold, after [extending](super::handoff) it if necessary. If that fails, make another attempt. |
//! | Busy, not queued, and the caller waits | Wait for a wakeup, a new single attempt or the recheck time, then make another attempt. |
//! | Busy, and the caller tries once | Return the blocker. If that may be this client's own leftover, try again after its undo. |
//! | The server has just started | Make another attempt when its restart wait has ended. A handoff is kept until then. |
//! | The queue entry is lost | Make another attempt. |
//! | No task needs the acquisition any more | Remove the queue entry. |
//! | The engine discards the request, because no task waited | Return, so that a task that has joined since gets a new acquisition. |
//! | Error | Release in the background if the request may have taken effect. Then retry or fail. |
//!
//! # Invariants
//!
//! - An owner that may have an entry in the store is either returned as a hold or released (cancel safety, R3).
//! - An owner becomes a hold only with the lock or queue entry of its first request. Fetching its token fails if that
//!   is gone, so no release, however late, can remove a lock that is newer than the decision to release.
//! - Validity counts from a request that was sent before the grant was made (lease validity, R1).
//! - A hold is returned only if the renewer would not report it lost immediately.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Core;
use super::handoff::{self, Handoff};
use super::hold::{Hold, Settings};
use super::pause::watch_for_pause;
use super::queue_entry::{Blocker, EntryEvent, QueueEntry};
use super::renewer::{Renewal, Ticket};
use super::undo::{undo, undo_unanswered};
use super::waiters::{Report, StoreWait, Waiters};
use crate::base::error::{Error, ErrorKind, RestartWait, Result};
use crate::base::guarantees::Wakes;
use crate::base::key::Key;
use crate::base::time::{DEFAULT_TIMEOUT, Moment, handoff_ttl};
use crate::contract::demand::{Callers, Demand};
use crate::contract::{AcquireRequest, Answer, Busy, Grant, LockEntry, Mode, Wake, Woken};
use crate::policy::{Probe, QUEUE_OUTAGE_TIMEOUT};

/// The delay before a waiter retries a failed acquire request.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How often a single attempt is repeated because this client's own leftovers may have blocked it: once for an earlier
/// acquisition, and once for a failed request of its own.
const MAX_UNDO_WAITS: u8 = 2;

/// Attempts that end sooner than this are followed by an exponential backoff.
const FAST_ATTEMPT: Duration = Duration::from_millis(20);
const MIN_BACKOFF: Duration = Duration::from_millis(1);
const MAX_BACKOFF: Duration = Duration::from_millis(200);

/// What a task does if the lock is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WaitMode {
    /// The task waits in the queue.
    Wait,
    /// The task gives up after one attempt.
    TryOnce,
}

/// One acquisition for the tasks of a local queue.
pub(super) struct Acquisition<'a, W> {
    pub(super) core: &'a Arc<Core>,
    pub(super) key: &'a Key,
    pub(super) mode: Mode,
    pub(super) settings: &'a Arc<Settings>,
    pub(super) wait_mode: WaitMode,
    pub(super) waiters: &'a W,
    /// The queue's tasks, which the engine asks before it sends a request that it has queued.
    pub(super) callers: Weak<dyn Callers>,
}

/// The outcome of an acquisition.
pub(crate) enum Outcome {
    /// The key was granted.
    Held(Arc<Hold>),
    /// The key is held by another owner, and the caller does not wait.
    Busy(Blocker),
    /// The acquisition has ended without a grant, and nothing remains in the store. If tasks still wait, their queue
    /// starts another.
    Abandoned,
}

/// The outcome of one attempt, which uses one owner ID.
enum Step {
    Done(Outcome),
    /// The attempt ended without a grant, and the acquisition continues under a new owner.
    Restart,
    /// Like `Restart`, after a release or for a new single attempt. The next attempt must not be delayed.
    Woken,
    /// The grant arrived after its own TTL and is being released. The process was paused, or the TTL is too short.
    LateGrant,
    /// A single attempt found the key busy while this client was still undoing another request for it.
    BusyDuringUndo(Blocker),
    /// The request has failed while this process was paused, which says nothing about the store.
    FailedDuringPause(Error),
    /// The server grants no lock until this time, because it has just begun to serve.
    Delayed(Moment),
}

impl<W: Waiters> Acquisition<'_, W> {
    /// Makes attempts, each under a new owner, until the key is held or no task waits.
    pub(super) async fn run(&self) -> Result<Outcome> {
        let mut retried_broken_connection = false;
        let mut last_grant_was_late = false;
        let mut retried_after_pause = false;
        let mut undo_waits = 0;
        let mut backoff = Duration::ZERO;
        // When the store last replied that the key is busy or contended.
        let mut last_busy_at = None;
        loop {
            let began = self.now();
            // The policy comes first, so that a request that it rejects is never sent.
            let probe =
                self.settings.policy_state.as_ref().map_or(Ok(None), |policy_state| policy_state.admit())?;
            match self.attempt(probe).await {
                Ok(Step::Done(outcome)) => return Ok(outcome),
                Ok(Step::Restart | Step::Woken | Step::LateGrant | Step::FailedDuringPause(_))
                    if self.waiters.is_surplus() =>
                {
                    return Ok(Outcome::Abandoned);
                }
                Ok(Step::Restart) => {
                    last_grant_was_late = false;
                    retried_after_pause = false;
                    last_busy_at = Some(self.now());
                    backoff = next_backoff(backoff, self.now().since(began));
                    self.core.background.sleep_until(self.now() + backoff).await;
                }
                Ok(Step::Woken) => {
                    last_grant_was_late = false;
                    retried_after_pause = false;
                    last_busy_at = Some(self.now());
                    backoff = Duration::ZERO;
                }
                Ok(Step::Delayed(until)) => {
                    if !Box::pin(self.sleep_while_wanted(until)).await {
                        return Ok(Outcome::Abandoned);
                    }
                    retried_broken_connection = false;
                }
                Ok(Step::BusyDuringUndo(blocker)) if undo_waits == MAX_UNDO_WAITS => {
                    return Ok(Outcome::Busy(blocker));
                }
                Ok(Step::BusyDuringUndo(_)) => {
                    undo_waits += 1;
                    if !Box::pin(self.wait_for_undos()).await {
                        self.waiters.report(Report::AttemptFailed(&unfinished_undo_error()));
                        return Ok(Outcome::Abandoned);
                    }
                }
                // A paused process explains one late grant, but not two in a row.
                Ok(Step::LateGrant) if last_grant_was_late => return Err(late_grant_error()),
                Ok(Step::LateGrant) => last_grant_was_late = true,
                Ok(Step::FailedDuringPause(error)) if retried_after_pause => return Err(error.inconclusive()),
                Ok(Step::FailedDuringPause(_)) => retried_after_pause = true,
                // A waiter without a queue entry tolerates an outage as long as one with an entry does.
                Err(error) if self.keeps_waiting(&error, last_busy_at) => {
                    tracing::debug!(key = %self.key, %error, "a waiter's acquire request failed; retrying");
                    last_busy_at = error.is_contended().then(|| self.now()).or(last_busy_at);
                    self.waiters.report(Report::AttemptFailed(&error));
                    if self.waiters.is_surplus() {
                        return Ok(Outcome::Abandoned);
                    }
                    self.core.background.sleep_until(self.now() + RETRY_DELAY).await;
                }
                // A broken connection does not mean that the store is down, so retry once under a new owner.
                Err(error)
                    if error.kind() == ErrorKind::Unavailable
                        && !retried_broken_connection
                        && self.now().since(began) < DEFAULT_TIMEOUT / 2 =>
                {
                    tracing::debug!(key = %self.key, %error, "the acquire request failed; retrying once");
                    retried_broken_connection = true;
                }
                Err(error) => {
                    if let Some(policy_state) = &self.settings.policy_state
                        && error.is_outage()
                    {
                        policy_state.unanswered(began, &error);
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Returns whether a waiter retries after an error. Contention inside the store never ends a wait.
    fn keeps_waiting(&self, error: &Error, last_busy_at: Option<Moment>) -> bool {
        let was_busy = last_busy_at.is_some_and(|since| self.now().since(since) < QUEUE_OUTAGE_TIMEOUT);
        (error.is_unavailable() && was_busy) || error.is_contended()
    }

    async fn attempt(&self, probe: Option<Probe<'_>>) -> Result<Step> {
        let acquire = self.acquire_request();
        let may_meet_leftover = !acquire.join && self.core.undos.has_any(&acquire.key);
        let sent = self.now();
        self.waiters.report(Report::Sent(acquire.owner, sent));
        let request = self.core.engine.acquire(&acquire);
        // Only a policy draws conclusions from an outage, so other locks save the timer.
        let (answer, was_paused) = match &self.settings.policy_state {
            Some(_) => Box::pin(watch_for_pause(&self.core.background, request)).await,
            None => (request.await, false),
        };
        let answered = self.now();
        if store_replied(&answer) {
            self.waiters.report(Report::Answered { at: answered, error: answer.as_ref().err() });
        }
        // The probe ends here, so that waiting in the store's queue does not occupy one of the breaker's probe slots.
        drop(probe);
        if let Some(policy_state) = &self.settings.policy_state
            && store_replied(&answer)
        {
            policy_state.answered();
        }
        match answer {
            Ok(Answer::Granted(grant)) => {
                let since = sent + grant.unsent_for;
                let hold = self.hold(&acquire.lock_entry(), &grant, since, answered.since(since));
                if hold.is_usable_at(answered) {
                    Ok(Step::Done(Outcome::Held(Arc::new(hold))))
                } else {
                    undo(self.core, acquire.lock_entry(), sent);
                    Ok(Step::LateGrant)
                }
            }
            Ok(Answer::Busy(busy)) if busy.ahead.is_some() => {
                let ask_within = busy.ask_within;
                let (entry, wake) = QueueEntry::new(acquire.lock_entry(), sent, answered, busy);
                // The wait is boxed, so that the future of an uncontended acquire stays small.
                Box::pin(self.wait_in_queue(entry, wake, ask_within)).await
            }
            Ok(Answer::Busy(busy)) if self.wait_mode == WaitMode::Wait => {
                Box::pin(self.wait_unqueued(busy)).await
            }
            Ok(Answer::Busy(busy)) => {
                let blocker = Blocker { holder: busy.holder, ahead: busy.ahead };
                Ok(if may_meet_leftover {
                    Step::BusyDuringUndo(blocker)
                } else {
                    Step::Done(Outcome::Busy(blocker))
                })
            }
            Err(error) if let Some(wait) = error.restart_wait() => {
                if error.may_have_taken_effect() {
                    undo(self.core, acquire.lock_entry(), sent);
                }
                Ok(self.delayed(&error, wait))
            }
            Err(error) => {
                if error.may_have_taken_effect() {
                    undo_unanswered(self.core, acquire.lock_entry(), sent);
                }
                if error.is_discarded() {
                    return Ok(Step::Done(Outcome::Abandoned));
                }
                if was_paused && error.is_outage() { Ok(Step::FailedDuringPause(error)) } else { Err(error) }
            }
        }
    }

    fn now(&self) -> Moment {
        self.core.background.now()
    }

    /// Returns the acquire request of a new owner.
    fn acquire_request(&self) -> AcquireRequest {
        AcquireRequest {
            key: self.key.clone(),
            owner: self.core.background.owner(),
            mode: self.mode,
            ttl: self.settings.ttl,
            value: self.settings.value.to_vec(),
            join: self.wait_mode == WaitMode::Wait,
            demand: Demand::of(self.callers.clone()),
        }
    }

    fn hold(&self, lock_entry: &LockEntry, grant: &Grant, since: Moment, round_trip: Duration) -> Hold {
        let settings = self.settings.clone();
        let background = self.core.background.clone();
        Hold::new(lock_entry.clone(), grant.raw, settings, background, since, grant.ttl)
            .with_round_trip(round_trip)
    }

    /// Waits for the undos of the key that are in progress now. Returns whether they have ended in time.
    async fn wait_for_undos(&self) -> bool {
        tokio::select! {
            biased;
            () = self.core.undos.ended(self.core, self.key) => true,
            () = self.core.background.sleep_until(self.now() + DEFAULT_TIMEOUT) => false,
        }
    }

    fn delayed(&self, error: &Error, wait: RestartWait) -> Step {
        if wait.is_first_server {
            self.core.limits_count_from.fetch_max(wait.ends_at.as_nanos(), Ordering::AcqRel);
        }
        self.waiters.report(Report::Delayed(error));
        Step::Delayed(wait.ends_at)
    }

    /// Returns whether a task still waits at that time.
    async fn sleep_while_wanted(&self, until: Moment) -> bool {
        tokio::select! {
            biased;
            () = self.waiters.surplus() => false,
            () = self.core.background.sleep_until(until) => true,
        }
    }

    /// Waits without a queue entry until a wakeup or the recheck time.
    async fn wait_unqueued(&self, busy: Busy) -> Result<Step> {
        let blocker = Blocker { holder: busy.holder, ahead: None };
        self.waiters.report(Report::Blocked { blocker, wait: Some(StoreWait::Unqueued) });
        let recheck = self.now() + busy.ask_within;
        // An engine that has no queue but notifies its waiters spaces out the wakeups itself.
        let is_notified = self.core.guarantees.wakes == Wakes::Push && !self.core.guarantees.fifo;
        let step = tokio::select! {
            biased;
            () = self.waiters.surplus() => return Ok(Step::Done(Outcome::Abandoned)),
            () = self.waiters.new_single_attempt() => Step::Woken,
            _ = busy.wake => if is_notified { Step::Woken } else { Step::Restart },
            () = self.core.background.sleep_until(recheck) => Step::Restart,
        };
        self.waiters.report(Report::WaitEnded);
        Ok(step)
    }

    /// Waits in the store's queue until the key is handed off, the entry is lost, or no task needs it.
    async fn wait_in_queue(&self, entry: QueueEntry, wake: Wake, ask_within: Duration) -> Result<Step> {
        let entry = Arc::new(entry);
        let wait = Some(StoreWait::Queued(entry.clone()));
        self.waiters.report(Report::Blocked { blocker: entry.blocker(), wait });
        let mut step = self.wait_for_handoff(&entry, wake, ask_within).await;
        // The refreshes keep a delayed handoff, so the waiters behind it keep their order too.
        while let Ok(Step::Delayed(until)) = step {
            step = self.wait_for_handoff(&entry, Wake::never(), until.since(self.now())).await;
            if matches!(step, Ok(Step::Restart)) {
                // The engine already counts this owner as a holder, and only a release finishes that.
                undo(self.core, entry.lock_entry.clone(), self.now());
            }
        }
        let step = match step {
            Ok(Step::Done(Outcome::Held(hold))) => self.prepare_handoff(&entry, hold).await,
            step => step,
        };
        self.waiters.report(Report::WaitEnded);
        step
    }

    /// Has the entry refreshed while it waits. The hold that this returns may no longer be valid.
    async fn wait_for_handoff(
        &self,
        entry: &Arc<QueueEntry>,
        mut wake: Wake,
        ask_within: Duration,
    ) -> Result<Step> {
        let ticket = self.core.renewer.add_queue_entry(entry.clone(), ask_within, Renewal::of(self.settings));
        // The guard also stops the refreshes if this future is dropped with its runtime. It must be gone before a
        // handoff is extended, or the entry would take the loss hints that the hold needs.
        let refresh_guard = RefreshGuard { core: self.core, ticket };
        let mut wakeup_pending = true;
        let mut abandoned = pin!(self.abandoned());
        loop {
            tokio::select! {
                biased;
                step = &mut abandoned => {
                    self.leave_queue(entry.lock_entry.clone()).await;
                    return step;
                }
                woken = &mut wake, if wakeup_pending => match woken {
                    Woken::Granted(grant) => return Ok(self.accept_handoff(entry, &grant)),
                    Woken::Ask => {
                        wakeup_pending = false;
                        entry.request_wakeup();
                        self.core.renewer.refresh_now(refresh_guard.ticket);
                    }
                },
                event = entry.next_event() => match event {
                    EntryEvent::Waiting(next_wakeup) => {
                        wake = next_wakeup;
                        wakeup_pending = true;
                    }
                    EntryEvent::Gone => return Ok(Step::Restart),
                    EntryEvent::Failed(error) => {
                        undo(self.core, entry.lock_entry.clone(), self.now());
                        return Err(error);
                    }
                    EntryEvent::Granted { sent, granted } => {
                        return self.recover_token(entry, sent, granted).await;
                    }
                },
            }
        }
    }

    /// Resolves with the end of a wait for which no task can take the lock any more.
    async fn abandoned(&self) -> Result<Step> {
        let background = &self.core.background;
        tokio::select! {
            biased;
            () = self.waiters.surplus() => Ok(Step::Done(Outcome::Abandoned)),
            // An operation that the request runtime had not started outlives it, and the renewer would keep its entry.
            () = background.request_runtime_shut_down(), if !background.uses_fallback() => {
                Err(self.core.closed_error())
            }
        }
    }

    /// Leaves the store's queue, or releases the key if it was handed off in the meantime.
    async fn leave_queue(&self, lock_entry: LockEntry) {
        self.waiters.report(Report::Leaving(self.now()));
        if self.core.engine.release(&lock_entry).await.is_err() {
            undo(self.core, lock_entry, self.now());
        }
    }

    /// Extends a handoff unless it is ready for delivery. If the lock is gone, the acquisition waits again.
    async fn prepare_handoff(&self, entry: &Arc<QueueEntry>, hold: Arc<Hold>) -> Result<Step> {
        if handoff::is_ready(self.core, &hold, self.now()) {
            return Ok(Step::Done(Outcome::Held(hold)));
        }
        self.waiters.report(Report::Extending(entry.clone(), self.now()));
        let handoff = Handoff { core: self.core, entry, hold: &hold };
        let extended = tokio::select! {
            biased;
            step = self.abandoned() => {
                self.leave_queue(hold.lock_entry()).await;
                return step;
            }
            extended = handoff.extend() => extended,
        };
        let Some(hold) = extended else {
            undo(self.core, hold.lock_entry(), self.now());
            return Ok(Step::Restart);
        };
        Ok(Step::Done(Outcome::Held(Arc::new(hold))))
    }

    /// Accepts a handoff. It happened after the last request that found this entry waiting, so validity counts from
    /// that request.
    fn accept_handoff(&self, entry: &QueueEntry, grant: &Grant) -> Step {
        let hold = self.hold(&entry.lock_entry, grant, entry.last_waiting_at(), entry.latency());
        // An engine that confirms a handoff with a renewal has extended it already.
        let ttl = self.settings.ttl;
        let is_extended = grant.ttl > handoff_ttl(ttl) && hold.valid_until() >= self.now() + ttl * 9 / 10;
        Step::Done(Outcome::Held(Arc::new(if is_extended { hold } else { hold.handed_off() })))
    }

    /// Fetches the token of a handoff whose notification was missed. The refresh that found the lock gives the
    /// validity.
    async fn recover_token(&self, entry: &QueueEntry, held_since: Moment, granted: Duration) -> Result<Step> {
        let lock_entry = &entry.lock_entry;
        let sent = self.now();
        let error = match self.core.engine.update_lock(lock_entry, &self.settings.value).await {
            Ok(grant) => {
                let hold = self
                    .hold(lock_entry, &Grant { ttl: granted, ..grant }, held_since, entry.latency())
                    .handed_off();
                return Ok(Step::Done(Outcome::Held(Arc::new(hold))));
            }
            Err(error) => error,
        };
        if let Some(wait) = error.restart_wait() {
            return Ok(self.delayed(&error, wait));
        }
        undo(self.core, lock_entry.clone(), sent);
        // The next attempt finds out whether the store is reachable.
        if error.is_unavailable() || error.is_lost() { Ok(Step::Restart) } else { Err(error) }
    }
}

/// Returns the delay after an attempt that took `elapsed`. Entries that are lost as soon as they are created must not
/// cause a busy loop.
fn next_backoff(previous: Duration, elapsed: Duration) -> Duration {
    if elapsed < FAST_ATTEMPT { (previous * 2).clamp(MIN_BACKOFF, MAX_BACKOFF) } else { Duration::ZERO }
}

/// Returns whether the store replied. "Busy" and a rejection with a reason both count as replies.
fn store_replied(answer: &Result<Answer>) -> bool {
    answer.as_ref().err().is_none_or(|error| !error.is_outage() && !error.is_discarded())
}

/// The renewer refreshes the queue entry until this guard is dropped.
struct RefreshGuard<'a> {
    core: &'a Core,
    ticket: Ticket,
}

impl Drop for RefreshGuard<'_> {
    fn drop(&mut self) {
        self.core.renewer.forget(self.ticket);
    }
}

fn unfinished_undo_error() -> Error {
    let what = "the key is busy, possibly with an earlier lock of this client that could not be released yet";
    Error::new(ErrorKind::Unavailable, what).advice("try again").inconclusive()
}

fn late_grant_error() -> Error {
    Error::new(
        ErrorKind::Unavailable,
        "the lock was granted after its TTL had already passed, and was released",
    )
    .advice("use a longer TTL, or find out why the store replies so slowly")
    .inconclusive()
}
