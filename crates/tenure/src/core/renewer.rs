//! Renews holds, refreshes queue entries, and reports losses before validity ends (R2 in `DESIGN.md`).
//!
//! The renewer keeps a [`Schedule`] that is ordered by time. Requests that are due together are sent as one batch. Each
//! batch runs in its own task, so an unanswered batch delays no other.
//!
//! | Entry | Event | Result |
//! | --- | --- | --- |
//! | Any | Its send time arrives | A request is sent, and [another attempt](attempts) is scheduled in case no reply arrives. |
//! | Any | A loss hint or a wakeup arrives | The request is sent immediately. |
//! | Any | [`forget`](Renewer::forget) | The entry is removed, and replies in flight are ignored. |
//! | Hold | The engine reports that any lock may be lost | The request is sent immediately, or with the next such round. |
//! | Hold | Reply `Kept` | Validity is extended. With automatic renewal, the next one is due after a third of the TTL. |
//! | Hold | Reply `Lost` or `Waiting` | The hold is lost with `Taken`, and removed. |
//! | Hold | Reply `Unknown` | The renewal is retried. |
//! | Hold | A task has declared it lost | It is no longer renewed or extended, and stays until its notification time. |
//! | Hold | Its notification time arrives | The hold is lost with `Expired`, and removed. |
//! | Queue entry | Reply `Waiting` | The next refresh is scheduled. |
//! | Queue entry | Reply `Kept` or `Lost` | The acquisition is notified, and the entry is removed. |
//! | Queue entry | Reply `Unknown` | The refresh is retried. After a long outage the acquisition fails. |
//!
//! # Threads and lock order
//!
//! The loop and the batches run on the renewal runtime. Entries are added, removed and rescheduled from any thread. The
//! schedule's mutex is taken before the mutex of a queue entry or a hold. Loss callbacks lock a local queue and call
//! back into the renewer, so they are called and dropped only while the schedule is unlocked. A log writer may block,
//! so warnings are written on the request runtime.
//!
//! # Invariants
//!
//! - Every hold is due no later than its notification time, whether or not a request is in flight.
//! - A reply extends validity from the moment at which its request was sent, never from its arrival.
//! - A reply to a request that was sent before a hint does not settle that hint.
//! - A reply for a removed entry has no effect, so a renewal cannot outlive a release.
//!
//! # Cancellation
//!
//! Dropping the future of [`extend`](Renewer::extend) does not withdraw the extension. Closing the renewer drops all
//! entries without calling their loss callbacks.

mod attempts;
mod replies;
mod schedule;

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use self::attempts::Attempts;
pub(super) use self::attempts::MAX_SECOND_ATTEMPT_TIME;
use self::replies::{HoldStatus, apply_to_hold, apply_to_queue_entry, extension_result};
pub(super) use self::schedule::no_reply;
use self::schedule::{Due, Entry, Request, Schedule, Subject};
use super::hold::{Hold, LossCause, Settings};
use super::pause::watch_for_pause;
use super::queue_entry::QueueEntry;
use super::undo::ReleaseTime;
use crate::base::background::{Background, log_off_renewal_thread};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Owner};
use crate::base::observe::RenewalMeters;
use crate::base::time::{Moment, refresh_interval};
use crate::base::unpoisoned::Mutex;
use crate::contract::interest::{AttemptKind, Interest};
use crate::contract::{LockEntry, MAX_RENEWAL_BATCH, RenewRequest, Renewed};
use crate::core::engine::EngineHandle;

/// The wakeup of a renewer without leases. It needs no timer, which would check the clock every second.
const NEVER: Moment = Moment::from_nanos(u64::MAX);

/// Called when a hold is lost, after the hold itself was marked.
type OnLoss = Box<dyn Fn(ReleaseTime) + Send + Sync>;

/// Identifies an entry of the schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Ticket(u64);

/// How a request renews a lock, or refreshes the queue entry that may already have become the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Renewal {
    /// The lock is renewed for as long as it is held, so the store may grant more than the TTL.
    Repeated,
    /// Automatic renewal is off, so the lock must expire one TTL after the request.
    Single,
}

impl Renewal {
    pub(crate) fn of(settings: &Settings) -> Renewal {
        if settings.renewal { Renewal::Repeated } else { Renewal::Single }
    }

    pub(crate) fn request(self, entries: Vec<LockEntry>, interest: Interest) -> RenewRequest {
        RenewRequest { entries, is_repeated: self == Renewal::Repeated, interest }
    }
}

pub(crate) struct Renewer {
    engine: Arc<EngineHandle>,
    background: Background,
    meters: RenewalMeters,
    schedule: Mutex<Schedule>,
    changed: Notify,
}

/// Wakes the loop, if that is necessary, when it is dropped. Waking a thread is slow, so a caller can first wake a task
/// that is more urgent.
pub(crate) struct Wakeup<'a>(Option<&'a Notify>);

impl Drop for Wakeup<'_> {
    fn drop(&mut self) {
        if let Some(changed) = self.0 {
            changed.notify_one();
        }
    }
}

impl Renewer {
    pub(crate) fn start(engine: Arc<EngineHandle>, background: &Background) -> Arc<Renewer> {
        let renewer = Arc::new(Renewer {
            meters: RenewalMeters::new(engine.plain.guarantees().engine),
            engine,
            background: background.clone(),
            schedule: Mutex::default(),
            changed: Notify::new(),
        });
        background.renewals().spawn(renewer.clone().supervise());
        renewer
    }

    /// Runs the loop and restarts it after a panic, so that a fault with one lease does not end the others.
    async fn supervise(self: Arc<Self>) {
        while let Err(error) = self.background.renewals().spawn(self.clone().run()).await {
            if error.is_cancelled() {
                return;
            }
            log_off_renewal_thread(move || {
                tracing::error!(%error, "the renewer panicked and was restarted; please report this bug");
            });
        }
    }

    fn lock(&self) -> MutexGuard<'_, Schedule> {
        self.schedule.lock()
    }

    /// Starts renewing a hold and watching for its expiry, once the returned wakeup has been dropped.
    pub(crate) fn add_hold(&self, hold: Arc<Hold>, now: Moment, on_loss: OnLoss) -> (Ticket, Wakeup<'_>) {
        let send_at = hold.first_renewal_at(now);
        self.add(Subject::Hold { hold, attempts: Attempts::default(), on_loss }, send_at)
    }

    /// Starts refreshing a queue entry.
    pub(crate) fn add_queue_entry(
        &self,
        queued: Arc<QueueEntry>,
        ask_within: Duration,
        renewal: Renewal,
    ) -> Ticket {
        let now = self.background.now();
        let interval = refresh_interval(queued.lock_entry.term);
        let subject = Subject::QueueEntry { queued, last_reply_at: now, renewal };
        let (ticket, _wakeup) = self.add(subject, Some(now + ask_within.min(interval)));
        ticket
    }

    fn add(&self, subject: Subject, mut send_at: Option<Moment>) -> (Ticket, Wakeup<'_>) {
        let mut schedule = self.lock();
        let mut missed_recheck = None;
        if let Subject::Hold { hold, .. } = &subject {
            send_at = schedule.unmatched_loss_hint.filter(|at| *at >= hold.since).or(send_at);
            missed_recheck = schedule.last_recheck.filter(|at| *at >= hold.since);
        }
        schedule.last_ticket += 1;
        let ticket = Ticket(schedule.last_ticket);
        schedule.by_owner.insert(subject.owner(), ticket);
        let mut entry = Entry::new(subject, send_at);
        if let Some(at) = missed_recheck {
            entry.recheck(at);
        }
        schedule.entries.insert(ticket, entry);
        (ticket, self.reschedule(schedule, ticket))
    }

    /// Reschedules an entry. The result wakes the loop if it would sleep past the new time.
    fn reschedule(&self, mut schedule: MutexGuard<'_, Schedule>, ticket: Ticket) -> Wakeup<'_> {
        let due = schedule.reschedule(ticket);
        let would_oversleep = due.zip(schedule.sleeps_until).is_some_and(|(due, until)| due < until);
        Wakeup(would_oversleep.then_some(&self.changed))
    }

    /// Makes an entry due now, because it may have changed. A reply that is already in flight does not count.
    pub(crate) fn refresh_now(&self, ticket: Ticket) {
        let now = self.background.now();
        self.apply_hint(self.lock(), ticket, now);
    }

    /// Checks an owner's lock entry immediately, because the engine has reported that it may be gone.
    pub(super) fn handle_loss_hint(&self, owner: Owner) {
        let now = self.background.now();
        let mut schedule = self.lock();
        match schedule.by_owner.get(&owner) {
            Some(&ticket) => self.apply_hint(schedule, ticket, now),
            None => schedule.unmatched_loss_hint = schedule.unmatched_loss_hint.max(Some(now)),
        }
    }

    /// Checks every hold, because the engine has reported that its server may have lost any of them.
    pub(super) fn recheck_all(&self) {
        self.lock().request_recheck(self.background.now());
        self.changed.notify_one();
    }

    pub(super) fn has_holds(&self) -> bool {
        self.lock().entries.values().any(Entry::is_hold)
    }

    pub(crate) fn has_hold(&self, owner: Owner) -> bool {
        let schedule = self.lock();
        schedule
            .by_owner
            .get(&owner)
            .and_then(|ticket| schedule.entries.get(ticket))
            .is_some_and(Entry::is_hold)
    }

    fn apply_hint(&self, mut schedule: MutexGuard<'_, Schedule>, ticket: Ticket, now: Moment) {
        if let Some(entry) = schedule.entries.get_mut(&ticket) {
            entry.send_at = Some(now);
            entry.hints += 1;
            self.reschedule(schedule, ticket);
        }
    }

    /// Renews a hold immediately with a new TTL. This is the only way to change a lease's TTL, so that only one request
    /// at a time does so. Calls that wait together get the longest of their TTLs.
    pub(crate) async fn extend(&self, ticket: Ticket, ttl: Duration) -> Result<()> {
        let (done, answer) = oneshot::channel();
        let now = self.background.now();
        {
            let mut schedule = self.lock();
            let Some(entry) = schedule.entries.get_mut(&ticket) else { return Err(lost()) };
            // Readers that share the hold may extend it concurrently.
            let extension = entry.extension.get_or_insert_default();
            extension.ttl = extension.ttl.max(ttl);
            extension.callers.push(done);
            entry.send_at = Some(now);
            self.reschedule(schedule, ticket);
        }
        answer.await.unwrap_or_else(|_| Err(lost()))
    }

    /// Removes an entry. Replies still in flight are ignored.
    pub(crate) fn forget(&self, ticket: Ticket) {
        let forgotten = self.lock().remove(ticket);
        // The entry may refer back to the renewer, so drop it outside the lock.
        drop(forgotten);
    }

    pub(crate) fn close(&self) {
        let entries = {
            let mut schedule = self.lock();
            schedule.closed = true;
            schedule.by_time.clear();
            schedule.by_owner.clear();
            std::mem::take(&mut schedule.entries)
        };
        // The entries refer to the client, which refers to the renewer, so drop them outside the lock.
        drop(entries);
        self.changed.notify_one();
    }

    async fn run(self: Arc<Self>) {
        loop {
            let now = self.background.now();
            let due = self.take_due(now);
            for on_loss in due.lost {
                // An expiry is reported shortly before the validity ends.
                on_loss(ReleaseTime::AfterValidity);
            }
            for (key, error) in due.overdue {
                warn(key, error, "a lease renewal is overdue");
            }
            if !due.requests.is_empty() {
                self.start_batches(due.requests);
                // There may be more than one batch.
                continue;
            }
            let Some(next) = self.next_wakeup() else { return };
            tokio::select! {
                biased;
                () = self.changed.notified() => {}
                () = self.background.sleep_until(next), if next != NEVER => {}
            }
        }
    }

    /// Returns when to wake next, or `None` if the renewer is closed. From here on, scheduling an earlier entry wakes
    /// the loop.
    fn next_wakeup(&self) -> Option<Moment> {
        let mut schedule = self.lock();
        if schedule.closed {
            return None;
        }
        let next = schedule.by_time.first().map_or(NEVER, |(due, _)| *due);
        let next = schedule.next_recheck.map_or(next, |recheck| recheck.min(next));
        schedule.sleeps_until = Some(next);
        Some(next)
    }

    fn take_due(&self, now: Moment) -> Due {
        let mut schedule = self.lock();
        schedule.sleeps_until = None;
        schedule.recheck_if_due(now);
        let mut due = Due::default();
        while let Some(&(at, ticket)) = schedule.by_time.first() {
            if at > now || due.requests.len() == MAX_RENEWAL_BATCH {
                break;
            }
            schedule.process_due_entry(ticket, now, &mut due);
        }
        due
    }

    /// Divides requests into batches, so that none waits for a reply that may take much longer than its own.
    fn start_batches(self: &Arc<Self>, requests: Vec<Request>) {
        let mut batches = BTreeMap::<_, Vec<Request>>::new();
        for request in requests {
            let group = self.engine.plain.renewal_group(&request.lock_entry);
            batches.entry((request.renewal, request.interest.kind(), group)).or_default().push(request);
        }
        for ((renewal, ..), batch) in batches {
            self.background.renewals().spawn(self.clone().renew(renewal, batch));
        }
    }

    /// Sends one batch and applies its replies.
    async fn renew(self: Arc<Self>, renewal: Renewal, requests: Vec<Request>) {
        let sent = self.background.now();
        let lock_entries: Vec<LockEntry> =
            requests.iter().map(|request| request.lock_entry.clone()).collect();
        let interest = Interest::union(requests.iter().map(|request| &request.interest));
        let is_first_attempt = interest.kind() == Some(AttemptKind::First);
        let request = renewal.request(lock_entries, interest);
        let (answers, was_paused) = watch_for_pause(&self.background, self.engine.renew(&request)).await;
        if is_first_attempt && answers.iter().any(|answer| matches!(answer, Renewed::Kept(_))) {
            self.lock().latency = self.background.now().since(sent);
        }
        debug_assert_eq!(answers.len(), requests.len());
        for (request, answer) in requests.into_iter().zip(answers) {
            self.apply(request, answer, sent, was_paused);
        }
    }

    fn apply(&self, mut request: Request, answer: Renewed, sent: Moment, was_paused: bool) {
        match &answer {
            Renewed::Kept(_) | Renewed::Waiting(_) => self.meters.kept.increment(1),
            Renewed::Unknown(_) => self.meters.unknown.increment(1),
            Renewed::Lost => self.meters.lost.increment(1),
        }
        let now = self.background.now();
        let mut schedule = self.lock();
        let Some(entry) = schedule.entries.get_mut(&request.ticket) else {
            // The entry was removed while the request was in flight. A renewal must not outlive a release.
            return;
        };
        let mut on_loss = None;
        let mut extended = None;
        let mut failure = None;
        match &mut entry.subject {
            Subject::Hold { hold, attempts, .. } => {
                let status = apply_to_hold(hold, attempts, &request, &answer, sent, now);
                if let HoldStatus::Alive { renew_at } = status {
                    // An extension that arrived in the meantime has already made the entry due.
                    if entry.extension.is_none() {
                        entry.send_at = renew_at;
                    }
                    if let Renewed::Unknown(error) = &answer {
                        failure = Some(error.clone());
                    }
                }
                extended = request
                    .extension
                    .take()
                    .map(|extension| (extension.callers, extension_result(hold, answer)));
                if matches!(status, HoldStatus::Lost) {
                    on_loss = schedule.lose(request.ticket, LossCause::Taken);
                }
            }
            Subject::QueueEntry { queued, last_reply_at, .. } => {
                let refresh_at = apply_to_queue_entry(queued, last_reply_at, answer, sent, now, was_paused);
                entry.send_at = refresh_at;
                if refresh_at.is_none() {
                    schedule.remove(request.ticket);
                }
            }
        }
        if let Some(entry) = schedule.entries.get_mut(&request.ticket)
            && entry.hints > request.hints
        {
            // This request was sent before the hint, so its reply may be stale. Renew again.
            entry.send_at = Some(now);
        }
        self.reschedule(schedule, request.ticket);
        if let Some(on_loss) = on_loss {
            on_loss(ReleaseTime::Now);
        }
        if let Some((callers, result)) = extended {
            for caller in callers {
                let _ = caller.send(result.clone());
            }
        }
        if let Some(error) = failure {
            warn(request.lock_entry.key, error, "lease renewal failed");
        }
    }
}

fn warn(key: Key, error: Error, message: &'static str) {
    log_off_renewal_thread(move || tracing::warn!(%key, %error, "{message}"));
}

/// Returns the error for an operation on a lost lease.
pub(crate) fn lost() -> Error {
    Error::new(ErrorKind::Lost, "the lease was lost")
        .advice("stop the work, because another client may now hold the lock")
}

/// Returns the retry interval for a failed request: a tenth of the TTL, between 20 ms and 1 s.
fn retry_interval(ttl: Duration) -> Duration {
    (ttl / 10).clamp(Duration::from_millis(20), Duration::from_secs(1))
}
