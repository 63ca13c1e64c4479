//! The state machine of a local queue, and a task's place in it.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::job_slot::{JobPoller, JobSlot};
use super::registry::QueueId;
use super::serve::{queue_job, release_and_serve, serve};
use super::timeout::{MIN_STALL, Requests};
use super::turn::Turn;
use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::base::key::Token;
use crate::base::process::has_own_pid;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{Released, Stake};
use crate::core::Core;
use crate::core::acquire::WaitMode;
use crate::core::hold::{Hold, Settings};
use crate::core::jobs::Job;
use crate::core::queue_entry::{Blocker, QueueEntry};
use crate::core::releases::PendingRelease;
use crate::core::renewer::Ticket;
use crate::core::undo::{ReleaseTime, undo_lost_hold};

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::core::local_queue";

/// The maximum number of turns on one grant, so that local handoffs do not starve other processes.
const MAX_TURNS_PER_GRANT: u64 = 1000;
/// How long after a grant the lock may still be handed off locally.
const LOCAL_HANDOFF_WINDOW: Duration = Duration::from_millis(50);
/// The maximum number of tasks that wait in one local queue.
const MAX_WAITERS: usize = 100_000;

/// The tasks of one client that want one key in one mode. See the [module documentation](super) for its states.
pub(crate) struct LocalQueue {
    pub(crate) id: QueueId,
    core: Weak<Core>,
    pub(super) slot: JobSlot,
    state: Mutex<State>,
    /// Notified when the queue may have become empty.
    waiter_left: Notify,
}

#[derive(Default)]
struct State {
    phase: Phase,
    /// The waiting tasks in order of arrival, which is also the order of their IDs.
    waiting: VecDeque<Waiter>,
    last_waiter_id: u64,
    /// Whether a waiter may only try once. This saves a scan of a long queue with every grant.
    may_have_single_attempts: bool,
    /// What blocked the last attempt.
    blocker: Blocker,
    /// Set while the job waits for a lock that the store has reported as held.
    store_wait: Option<StoreWait>,
    /// Set while the job releases the lock, or cleans up after its last waiter has left.
    cleanup: Option<PendingRelease>,
    /// The error of the current outage, while tasks keep waiting through it.
    outage: Option<Error>,
    requests: Requests,
}

/// How a job waits for a lock that another owner holds.
pub(crate) enum StoreWait {
    /// It has an entry in the store's queue.
    Queued(Arc<QueueEntry>),
    /// It asks again after a wakeup or a delay.
    Unqueued,
}

#[derive(Default)]
enum Phase {
    /// No task wants the key.
    #[default]
    Idle,
    /// A job is acquiring or releasing the lock.
    Working,
    /// One task has its turn on the hold.
    Held(Held),
    /// One task runs with a degraded lease.
    Degraded(Arc<Hold>),
}

/// A hold, and the state that limits its local handoffs.
#[derive(Clone)]
pub(super) struct Held {
    pub(super) hold: Arc<Hold>,
    pub(super) ticket: Ticket,
    since: Moment,
    turns: u64,
}

struct Waiter {
    id: u64,
    settings: Arc<Settings>,
    wait_mode: WaitMode,
    /// When this waiter gives up during an outage.
    outage_deadline: Option<Moment>,
    reply: oneshot::Sender<Reply>,
}

/// The reply to a waiter. `None` means that a single attempt found the lock held.
pub(crate) type Reply = Result<Option<Turn>>;

/// A task's place in a local queue. Dropping it removes the task from the queue.
pub(crate) struct Waiting<'a> {
    id: u64,
    reply: oneshot::Receiver<Reply>,
    poller: JobPoller<'a>,
}

impl Waiting<'_> {
    /// Waits for this task's turn.
    pub(crate) async fn turn(&mut self) -> Reply {
        let reply = self.poller.wait_for(&mut self.reply).await;
        reply.unwrap_or_else(|| Err(self.poller.core.closed_error()))
    }

    /// Waits at most `timeout` for this task's turn.
    pub(crate) async fn turn_within(&mut self, timeout: Duration) -> Reply {
        let JobPoller { core, queue, .. } = self.poller;
        let began = core.background.now();
        if let Ok(reply) = tokio::time::timeout(timeout, self.turn()).await {
            return reply;
        }
        // This task may poll the request itself, so a stall of its runtime has also kept the store from replying. The
        // store gets that time back.
        let stall = core.background.now().since(began + timeout);
        if stall >= MIN_STALL
            && queue.lock().requests.unanswered_since.is_some()
            && let Ok(reply) = tokio::time::timeout(stall.min(timeout), self.turn()).await
        {
            return reply;
        }
        let requests = queue.lock().requests;
        Err(requests.blame_store(core, began, timeout).unwrap_or_else(|| self.timeout_error(timeout)))
    }

    /// Returns the error for a wait that a holder has outlasted.
    fn timeout_error(&self, timeout: Duration) -> Error {
        let state = self.poller.queue.lock();
        let blocker = state.blocker();
        let outage = state.outage.clone();
        drop(state);
        let mut what = format!("not granted within {timeout:?}");
        if self.poller.queue.is_blocked_by_own_client(blocker.holder.as_deref()) {
            what.push_str("; held by this client");
        } else if let Some(holder) = &blocker.holder {
            what.push_str("; held by ");
            what.push_str(holder);
        }
        if let Some(ahead) = blocker.ahead.filter(|ahead| *ahead > 0) {
            what.push_str(&format!("; {ahead} ahead in the queue"));
        }
        let timed_out = Error::new(ErrorKind::TimedOut, what);
        match &outage {
            Some(error) => timed_out.advice("the store is unavailable").source_error(error.clone()),
            None => timed_out,
        }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        // This runs before the poller moves the job to the background, so the job sees that this task has left.
        self.poller.queue.remove_waiter(self.poller.core, self.id);
    }
}

impl LocalQueue {
    pub(super) fn new(core: &Arc<Core>, id: QueueId) -> LocalQueue {
        LocalQueue {
            id,
            core: Arc::downgrade(core),
            slot: JobSlot::default(),
            state: Mutex::default(),
            waiter_left: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Adds the calling task to the queue, and starts a job if the queue was idle.
    ///
    /// Returns `None` if the caller does not wait and the lock is known to be held.
    pub(crate) fn join<'a>(
        self: &'a Arc<Self>,
        core: &'a Arc<Core>,
        settings: &Arc<Settings>,
        wait_mode: WaitMode,
    ) -> Result<Option<Waiting<'a>>> {
        let (reply, answer) = oneshot::channel();
        let mut state = self.lock();
        // Checked under the lock that `close` takes, so that no task joins a closed queue.
        core.check_open()?;
        let was_idle = matches!(state.phase, Phase::Idle);
        if wait_mode == WaitMode::TryOnce && state.is_known_to_be_held()? {
            return Ok(None);
        }
        if state.waiting.len() >= MAX_WAITERS {
            let what = format!("{MAX_WAITERS} tasks of this client are already waiting for this key");
            return Err(Error::new(ErrorKind::Full, what));
        }
        state.last_waiter_id += 1;
        let id = state.last_waiter_id;
        let settings = settings.clone();
        state.waiting.push_back(Waiter { id, settings, wait_mode, outage_deadline: None, reply });
        state.may_have_single_attempts |= wait_mode == WaitMode::TryOnce;
        state.cleanup = None;
        if was_idle {
            state.phase = Phase::Working;
        }
        drop(state);
        if was_idle {
            self.slot.put(queue_job(core, self, serve(core.clone(), self.clone())));
        } else {
            // More than one task now depends on the job.
            self.slot.move_to_background_unless_polled(core);
        }
        let poller = JobPoller { core, queue: self, owns_job: was_idle, own_waiters: 1 };
        Ok(Some(Waiting { id, reply: answer, poller }))
    }

    /// Returns whether the job must move to the request runtime, because it waits in the store's queue or because other
    /// tasks depend on it. `own_waiters` is the number of waiters that belong to the polling task.
    pub(super) fn needs_background_job(&self, own_waiters: usize) -> bool {
        let state = self.lock();
        state.waiting.len() > own_waiters || state.entry().is_some()
    }

    /// Moves the job to the request runtime, if a caller's task is polling it.
    pub(crate) fn move_job_to_background(&self, core: &Core) {
        self.slot.move_to_background(core);
    }

    pub(crate) fn is_held(&self) -> bool {
        matches!(self.lock().phase, Phase::Held(_))
    }

    /// Returns whether this client holds the key itself. `holder` is the `pid@host` that the store reported.
    fn is_blocked_by_own_client(&self, holder: Option<&str>) -> bool {
        // Scan all queues only if the holder may be this process.
        self.is_held()
            || holder.is_none_or(has_own_pid)
                && self.core.upgrade().is_some_and(|core| core.holds(&self.id.key))
    }

    fn remove_waiter(self: &Arc<Self>, core: &Core, id: u64) {
        let mut state = self.lock();
        if let Ok(index) = state.waiting.binary_search_by_key(&id, |waiter| waiter.id) {
            state.waiting.remove(index);
            if state.waiting.is_empty() {
                if matches!(state.phase, Phase::Working) {
                    state.cleanup = Some(core.releases.begin(self));
                }
                drop(state);
                self.waiter_left.notify_one();
            }
        }
    }

    pub(crate) fn has_no_waiters(&self) -> bool {
        self.lock().waiting.is_empty()
    }

    /// Resolves when no task waits in this queue.
    pub(crate) async fn last_waiter_left(&self) {
        while !self.has_no_waiters() {
            self.waiter_left.notified().await;
        }
    }

    /// Records that the job waits for another owner, and tells the single attempts that the lock is held.
    pub(crate) fn begin_wait(&self, blocker: Blocker, wait: StoreWait) {
        let mut state = self.lock();
        state.blocker = blocker;
        state.store_wait = Some(wait);
        self.dismiss_single_attempts(state, || Ok(None));
    }

    pub(crate) fn end_wait(&self) {
        self.lock().store_wait = None;
    }

    /// Records that an acquire request is being sent. The oldest unanswered request determines the time.
    pub(crate) fn claim_sent(&self, now: Moment) {
        self.lock().requests.unanswered_since.get_or_insert(now);
    }

    pub(crate) fn claim_answered(&self, sent: Moment, error: Option<&Error>) {
        let is_contended = error.is_some_and(Error::is_contended);
        self.lock().requests = Requests { unanswered_since: None, last_answered: Some(sent), is_contended };
    }

    /// Returns the number of waiters ahead of this queue at the store, if it is known.
    pub(crate) fn ahead(&self) -> Option<usize> {
        self.lock().blocker().ahead
    }

    /// Returns the settings and wait mode of the first waiter. If no task waits, makes the queue idle and returns `None`.
    pub(super) fn next_or_idle(&self) -> Option<(Arc<Settings>, WaitMode)> {
        let mut state = self.lock();
        while state.waiting.pop_front_if(|waiter| waiter.reply.is_closed()).is_some() {}
        let first = state.waiting.front().map(|first| (first.settings.clone(), first.wait_mode));
        state.cleanup = None;
        if first.is_none() {
            state.phase = Phase::Idle;
        }
        first
    }

    /// Registers a new hold with the renewer and gives it to the first waiter. If no task can use the hold, returns it
    /// so that the caller can release it.
    pub(super) fn deliver_hold(self: &Arc<Self>, core: &Arc<Core>, hold: Arc<Hold>) -> Option<Arc<Hold>> {
        let since = core.background.now();
        // The renewer is woken last, so that the waiting task runs first.
        let (ticket, _wakeup) = {
            let queue = self.clone();
            let client = core.clone();
            let lost = hold.clone();
            let on_loss = Box::new(move |time| {
                queue.hold_lost(&client, &lost, time);
                let Stake { key, owner, .. } = lost.stake();
                let cause = lost.loss().map(tracing::field::display);
                // This runs on the renewer's thread, which a log writer must not block.
                client.background.spawn(async move {
                    tracing::warn!(target: LOG_TARGET, %key, %owner, cause, "lease lost");
                });
            });
            core.renewer.add_hold(hold.clone(), since, on_loss)
        };
        let mut state = self.lock();
        // If the renewer has already reported a loss, `hold_lost` did not find the hold in this queue and will not run
        // again.
        let usable = hold.loss().is_none();
        let held = Held { hold: hold.clone(), ticket, since, turns: 0 };
        if usable && state.give_turn(core, self, &held) {
            state.blocker = Blocker::default();
            state.phase = Phase::Held(Held { turns: 1, ..held });
            self.dismiss_single_attempts(state, || Ok(None));
            return None;
        }
        drop(state);
        core.renewer.forget(ticket);
        Some(hold)
    }

    /// Handles a lost hold. The waiters acquire the lock again without waiting for the holder to notice the loss.
    pub(crate) fn hold_lost(self: &Arc<Self>, core: &Arc<Core>, hold: &Arc<Hold>, time: ReleaseTime) {
        let pending = core.releases.begin(self);
        if self.detach_hold(core, hold) {
            undo_lost_hold(core, hold, time, pending);
        }
    }

    /// If `hold` is this queue's current hold, stops renewing it, starts a job for the waiters and returns true. The
    /// hold is not released.
    pub(crate) fn detach_hold(self: &Arc<Self>, core: &Arc<Core>, hold: &Arc<Hold>) -> bool {
        let mut state = self.lock();
        if !matches!(&state.phase, Phase::Held(held) if Arc::ptr_eq(&held.hold, hold)) {
            return false;
        }
        let Phase::Held(held) = std::mem::replace(&mut state.phase, Phase::Working) else { return false };
        drop(state);
        core.renewer.forget(held.ticket);
        core.spawn_job(queue_job(core, self, serve(core.clone(), self.clone())));
        true
    }

    /// Ends a turn, and sends the outcome to `result`.
    ///
    /// If the next waiter can take over the hold, its turn begins and no request is sent. Otherwise this returns the
    /// job that releases the hold, which the caller must run.
    pub(crate) fn end_turn(
        self: &Arc<Self>,
        core: &Arc<Core>,
        hold: &Arc<Hold>,
        result: oneshot::Sender<Result<Released>>,
    ) -> Option<Job> {
        let mut state = self.lock();
        let held = match &state.phase {
            Phase::Held(held) if Arc::ptr_eq(&held.hold, hold) => held.clone(),
            // The hold was lost, and the queue has already detached it.
            _ => {
                let _ = result.send(Ok(Released::WasLost));
                return None;
            }
        };
        if !state.waiting.is_empty()
            && held.allows_local_handoff(core.background.now())
            && state.give_turn(core, self, &held)
        {
            state.phase = Phase::Held(Held { turns: held.turns + 1, ..held });
            let _ = result.send(Ok(Released::Released));
            return None;
        }
        state.phase = Phase::Working;
        state.cleanup = Some(core.releases.begin(self));
        drop(state);
        Some(queue_job(core, self, release_and_serve(core.clone(), self.clone(), held, result)))
    }

    /// Takes over a hold from another queue. This queue must be private and new.
    pub(crate) fn adopt(self: &Arc<Self>, core: &Arc<Core>, hold: Arc<Hold>) -> Option<Turn> {
        let (reply, mut answer) = oneshot::channel();
        let settings = hold.settings.clone();
        {
            let mut state = self.lock();
            state.phase = Phase::Working;
            state.waiting.push_back(Waiter {
                id: 0,
                settings,
                wait_mode: WaitMode::Wait,
                outage_deadline: None,
                reply,
            });
        }
        let unusable = self.deliver_hold(core, hold);
        if unusable.is_some() {
            self.lock().waiting.clear();
            return None;
        }
        answer.try_recv().ok()?.ok()?
    }

    /// Returns the renewer's ticket for `hold`, if it is this queue's current hold.
    pub(crate) fn ticket_of(&self, hold: &Arc<Hold>) -> Option<Ticket> {
        match &self.lock().phase {
            Phase::Held(held) if Arc::ptr_eq(&held.hold, hold) => Some(held.ticket),
            _ => None,
        }
    }

    /// Fails every waiting task with `Closed`, and returns the hold, if there is one.
    pub(crate) fn close(&self, core: &Core) -> Option<Arc<Hold>> {
        let state = self.lock();
        let held = match &state.phase {
            Phase::Held(held) => Some(held.hold.clone()),
            Phase::Degraded(hold) => Some(hold.clone()),
            _ => None,
        };
        self.dismiss(state, |_| true, || Err(closed()));
        self.waiter_left.notify_one();
        // The task that owns the job may never be polled again.
        self.slot.move_to_background(core);
        held
    }

    /// Records an outage. Single attempts fail immediately. Other waiters give up at `deadline`, unless they already
    /// have one.
    pub(crate) fn record_outage(&self, error: &Error, deadline: Moment) {
        let mut state = self.lock();
        state.outage = Some(error.clone());
        for waiter in &mut state.waiting {
            waiter.outage_deadline.get_or_insert(match waiter.wait_mode {
                WaitMode::Wait => deadline,
                WaitMode::TryOnce => Moment::default(),
            });
        }
        drop(state);
        self.fail_waiters_due_by(Moment::default());
    }

    /// Clears the deadlines, so that the next outage is timed separately.
    pub(crate) fn end_outage(&self) {
        let mut state = self.lock();
        if state.outage.take().is_some() {
            for waiter in &mut state.waiting {
                waiter.outage_deadline = None;
            }
        }
    }

    /// Fails each waiter when its outage deadline passes.
    pub(crate) async fn fail_overdue_waiters(&self, core: &Core) -> Infallible {
        loop {
            let next = {
                let state = self.lock();
                let deadlines = state.waiting.iter().filter_map(|waiter| waiter.outage_deadline);
                state.outage.as_ref().and_then(|_| deadlines.min())
            };
            // A waiter that joins now gets its deadline with the next failure.
            let Some(next) = next else { return std::future::pending().await };
            core.background.sleep_until(next).await;
            self.fail_waiters_due_by(core.background.now());
        }
    }

    fn fail_waiters_due_by(&self, now: Moment) {
        let state = self.lock();
        let Some(error) = state.outage.clone() else { return };
        let is_overdue = |waiter: &Waiter| waiter.outage_deadline.is_some_and(|end| end <= now);
        self.dismiss(state, is_overdue, || Err(error.clone()));
        self.waiter_left.notify_one();
    }

    /// Starts a degraded turn that lasts at most `limit`, on a private queue. No request is sent, either now or when
    /// the turn ends. Returns `None` if the client is closed.
    pub(crate) fn start_degraded(
        self: &Arc<Self>,
        core: &Arc<Core>,
        settings: &Arc<Settings>,
        limit: Duration,
    ) -> Option<Turn> {
        let stake = Stake {
            key: self.id.key.clone(),
            owner: core.background.owner(),
            mode: self.id.mode,
            term: limit,
            raw: None,
        };
        let hold = Arc::new(Hold::degraded(stake, settings.clone(), core.background.clone(), limit));
        let mut state = self.lock();
        // This is checked under the lock that `close` takes, so that no degraded lease outlives the client.
        if core.is_closed() {
            return None;
        }
        state.phase = Phase::Degraded(hold.clone());
        drop(state);
        Some(Turn::new(core, self, &hold, Token::DEGRADED))
    }

    /// Tells the waiters that only try once that the lock is held.
    pub(super) fn reject_single_attempts(&self, blocker: Blocker) {
        let mut state = self.lock();
        state.blocker = blocker;
        self.dismiss_single_attempts(state, || Ok(None));
    }

    /// Fails the waiters that only try once, while the others wait through an outage.
    pub(crate) fn fail_single_attempts(&self, error: &Error) {
        self.dismiss_single_attempts(self.lock(), || Err(error.clone()));
    }

    /// Makes the queue idle after its job was dropped, and fails the tasks that depended on the job.
    pub(super) fn job_was_dropped(&self) {
        let error = self.core.upgrade().map_or_else(closed, |core| core.closed_error());
        let mut state = self.lock();
        if matches!(state.phase, Phase::Working) {
            state.phase = Phase::Idle;
            state.store_wait = None;
            state.cleanup = None;
            self.dismiss(state, |_| true, || Err(error.clone()));
        }
    }

    pub(super) fn fail_all(&self, error: &Error) {
        self.dismiss(self.lock(), |_| true, || Err(error.clone()));
    }

    fn dismiss_single_attempts(&self, mut state: MutexGuard<'_, State>, reply: impl Fn() -> Reply) {
        if std::mem::take(&mut state.may_have_single_attempts) {
            self.dismiss(state, |waiter| waiter.wait_mode == WaitMode::TryOnce, reply);
        }
    }

    /// Removes the matching waiters, and replies to them after unlocking the state.
    fn dismiss(
        &self,
        mut state: MutexGuard<'_, State>,
        matches: impl Fn(&Waiter) -> bool,
        reply: impl Fn() -> Reply,
    ) {
        if !state.waiting.iter().any(&matches) {
            return;
        }
        let (dismissed, others): (VecDeque<_>, VecDeque<_>) = state.waiting.drain(..).partition(matches);
        state.waiting = others;
        drop(state);
        for waiter in dismissed {
            let _ = waiter.reply.send(reply());
        }
    }
}

impl Drop for LocalQueue {
    fn drop(&mut self) {
        if let Some(core) = self.core.upgrade() {
            core.forget_queue(&self.id);
        }
    }
}

impl State {
    fn entry(&self) -> Option<&QueueEntry> {
        match &self.store_wait {
            Some(StoreWait::Queued(entry)) => Some(entry),
            Some(StoreWait::Unqueued) | None => None,
        }
    }

    fn blocker(&self) -> Blocker {
        self.entry().map_or_else(|| self.blocker.clone(), QueueEntry::blocker)
    }

    /// Returns whether this client holds the lock, or waits for an owner that the store has named. Fails if the store
    /// has become unavailable during that wait.
    fn is_known_to_be_held(&self) -> Result<bool> {
        if let Some(error) = self.entry().and_then(QueueEntry::outage) {
            return Err(error);
        }
        Ok(self.store_wait.is_some() || matches!(self.phase, Phase::Held(_) | Phase::Degraded(_)))
    }

    /// Gives the next turn on a hold to the first waiter, if its settings allow that. Returns whether a turn began.
    fn give_turn(&mut self, core: &Arc<Core>, queue: &Arc<LocalQueue>, held: &Held) -> bool {
        while let Some(first) = self.waiting.front() {
            if !first.settings.can_use_grant(&held.hold.settings, held.turns) {
                return false;
            }
            let Some(token) = Token::new(held.hold.raw, held.turns) else { return false };
            let Some(waiter) = self.waiting.pop_front() else { return false };
            let turn = Turn::new(core, queue, &held.hold, token);
            match waiter.reply.send(Ok(Some(turn))) {
                Ok(()) => return true,
                // The task is gone, so the turn never began. Dropping an armed turn here would deadlock on the state.
                Err(Ok(Some(turn))) => turn.disarm(),
                Err(_) => {}
            }
        }
        false
    }
}

impl Held {
    /// Returns whether another task may take over the hold: other clients must get their chance, and the next task must
    /// start with the TTL of its settings, of which more than a third is left.
    fn allows_local_handoff(&self, now: Moment) -> bool {
        let term = self.hold.settings.term;
        self.turns < MAX_TURNS_PER_GRANT
            && now.since(self.since) < LOCAL_HANDOFF_WINDOW
            && self.hold.is_held()
            && !self.hold.has_other_ttl()
            && self.hold.valid_until().since(now) > term / 3
    }
}
