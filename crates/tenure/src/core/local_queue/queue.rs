//! The state machine of a local queue, which decides whose turn it is.

use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::operation_slot::{OperationPoller, OperationSlot};
use super::outage::Outage;
use super::progress::Progress;
use super::registry::{HeldKey, QueueId};
use super::serve::{queue_operation, release_and_serve, serve};
use super::turn::Turn;
use super::waiting::Waiting;
use crate::base::background::log_off_renewal_thread;
use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::base::key::Token;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{LockEntry, Released};
use crate::core::Core;
use crate::core::acquire::WaitMode;
use crate::core::arrivals::Arrivals;
use crate::core::hold::{Hold, Settings};
use crate::core::operations::Operation;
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
    pub(super) slot: OperationSlot,
    state: Mutex<State>,
    /// Notified when the queue may have become empty.
    pub(super) waiter_left: Notify,
}

#[derive(Default)]
pub(super) struct State {
    phase: Phase,
    /// Set while the phase is `Held`.
    held_key: Option<HeldKey>,
    /// The waiting tasks in order of arrival, which is also the order of their IDs.
    pub(super) waiting: Arrivals<Waiter>,
    pub(super) last_waiter_id: u64,
    /// Whether a waiter may only try once. This saves a scan of a long queue with every grant.
    may_have_single_attempts: bool,
    /// Set while the operation releases the lock, or cleans up after its last waiter has left.
    cleanup: Option<PendingRelease>,
    pub(super) progress: Progress,
    pub(super) outage: Outage,
}

#[derive(Default)]
enum Phase {
    /// No task wants the key.
    #[default]
    Idle,
    /// An operation is acquiring or releasing the lock.
    Working,
    /// One task has its turn on the hold.
    Held(ActiveHold),
    /// One task runs with a degraded lease.
    Degraded(Arc<Hold>),
}

/// A hold, and the state that limits its local handoffs.
#[derive(Clone)]
pub(super) struct ActiveHold {
    pub(super) hold: Arc<Hold>,
    pub(super) ticket: Ticket,
    since: Moment,
    turns: u64,
}

pub(super) struct Waiter {
    pub(super) id: u64,
    settings: Arc<Settings>,
    wait_mode: WaitMode,
    reply: oneshot::Sender<Reply>,
}

/// The reply to a waiter. `None` means that a single attempt found the lock held.
pub(crate) type Reply = Result<Option<Turn>>;

impl LocalQueue {
    pub(super) fn new(core: &Arc<Core>, id: QueueId) -> LocalQueue {
        LocalQueue {
            id,
            core: Arc::downgrade(core),
            slot: OperationSlot::default(),
            state: Mutex::default(),
            waiter_left: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Adds the calling task to the queue, and starts an operation if the queue was idle.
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
        if wait_mode == WaitMode::TryOnce {
            state.progress.check_delay(core)?;
            if state.is_known_to_be_held()? {
                return Ok(None);
            }
        }
        if state.waiting.len() >= MAX_WAITERS {
            let what = format!("{MAX_WAITERS} tasks of this client are already waiting for this key");
            return Err(Error::new(ErrorKind::Full, what));
        }
        state.last_waiter_id += 1;
        let id = state.last_waiter_id;
        let settings = settings.clone();
        state.waiting.push_back(id, Waiter { id, settings, wait_mode, reply });
        state.may_have_single_attempts |= wait_mode == WaitMode::TryOnce;
        state.cleanup = None;
        if was_idle {
            state.phase = Phase::Working;
        }
        drop(state);
        if was_idle {
            self.slot.put(queue_operation(core, self, serve(core.clone(), self.clone())));
        } else {
            // More than one task now depends on the operation.
            self.slot.move_to_background_unless_polled(core);
        }
        let poller = OperationPoller::new(core, self, was_idle, 1);
        Ok(Some(Waiting { id, reply: answer, poller }))
    }

    /// Returns whether the operation must move to the request runtime, because it waits in the store's queue or because
    /// other tasks depend on it. `own_waiters` is the number of waiters that belong to the polling task.
    pub(super) fn needs_background_operation(&self, own_waiters: usize) -> bool {
        let state = self.lock();
        state.waiting.len() > own_waiters || state.progress.is_queued()
    }

    /// Moves the operation to the request runtime, if a caller's task is polling it.
    pub(crate) fn move_operation_to_background(&self, core: &Core) {
        self.slot.move_to_background(core);
    }

    pub(crate) fn is_held(&self) -> bool {
        matches!(self.lock().phase, Phase::Held(_))
    }

    pub(super) fn remove_waiter(self: &Arc<Self>, core: &Core, id: u64) {
        let mut state = self.lock();
        if state.waiting.remove(id).is_some() && state.waiting.is_empty() {
            if matches!(state.phase, Phase::Working) {
                state.cleanup = Some(core.releases.begin(self));
            }
            drop(state);
            self.waiter_left.notify_one();
        }
    }

    /// Returns the error for a single attempt that found the lock held.
    pub(crate) fn busy_error(&self) -> Error {
        let state = self.lock();
        let holder = state.progress.blocker().holder;
        let who = match state.phase {
            Phase::Held(_) => "this client",
            _ => holder.as_deref().unwrap_or("another owner"),
        };
        Error::new(ErrorKind::TimedOut, format!("held by {who}"))
    }

    /// Returns the number of waiters ahead of this queue at the store, if it is known.
    pub(crate) fn ahead(&self) -> Option<usize> {
        self.lock().progress.blocker().ahead
    }

    /// Returns the settings and wait mode of the first waiter. If no task waits, makes the queue idle and returns
    /// `None`.
    pub(super) fn next_or_idle(&self) -> Option<(Arc<Settings>, WaitMode)> {
        let mut state = self.lock();
        while state.waiting.front().is_some_and(|waiter| waiter.reply.is_closed()) {
            state.waiting.pop_front();
        }
        let first = state.waiting.front().map(|first| (first.settings.clone(), first.wait_mode));
        state.cleanup = None;
        state.progress.handed_off_at = None;
        state.progress.delay = None;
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
                let LockEntry { key, owner, .. } = lost.lock_entry();
                let cause = lost.loss().map(tracing::field::display);
                log_off_renewal_thread(move || {
                    tracing::warn!(target: LOG_TARGET, %key, %owner, cause, "lease lost");
                });
            });
            core.renewer.add_hold(hold.clone(), since, on_loss)
        };
        let mut state = self.lock();
        // If the renewer has already reported a loss, `hold_lost` did not find the hold in this queue and will not run
        // again.
        let usable = hold.loss().is_none();
        let held = ActiveHold { hold: hold.clone(), ticket, since, turns: 0 };
        if usable && state.give_turn(core, self, &held) {
            state.progress.forget_blocker();
            state.progress.handed_off_at = None;
            state.phase = Phase::Held(ActiveHold { turns: 1, ..held });
            state.held_key = Some(core.queues.count_as_held(&self.id.key));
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

    /// If `hold` is this queue's current hold, stops renewing it, starts an operation for the waiters and returns true.
    /// The hold is not released.
    pub(crate) fn detach_hold(self: &Arc<Self>, core: &Arc<Core>, hold: &Arc<Hold>) -> bool {
        let mut state = self.lock();
        if !matches!(&state.phase, Phase::Held(held) if Arc::ptr_eq(&held.hold, hold)) {
            return false;
        }
        let Phase::Held(held) = std::mem::replace(&mut state.phase, Phase::Working) else { return false };
        state.held_key = None;
        drop(state);
        core.renewer.forget(held.ticket);
        core.spawn_operation(queue_operation(core, self, serve(core.clone(), self.clone())));
        true
    }

    /// Ends a turn, and sends the outcome to `result`.
    ///
    /// If the next waiter can take over the hold, its turn begins and no request is sent. Otherwise this returns the
    /// operation that releases the hold, which the caller must run.
    pub(crate) fn end_turn(
        self: &Arc<Self>,
        core: &Arc<Core>,
        hold: &Arc<Hold>,
        result: oneshot::Sender<Result<Released>>,
    ) -> Option<Operation> {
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
            state.phase = Phase::Held(ActiveHold { turns: held.turns + 1, ..held });
            let _ = result.send(Ok(Released::Released));
            return None;
        }
        state.phase = Phase::Working;
        state.held_key = None;
        state.cleanup = Some(core.releases.begin(self));
        drop(state);
        // The operation may have to wait for a blocked request thread. The lock must then expire.
        core.renewer.forget(held.ticket);
        Some(queue_operation(core, self, release_and_serve(core.clone(), self.clone(), held, result)))
    }

    /// Takes over a hold from another queue. This queue must be private and new.
    pub(crate) fn adopt(self: &Arc<Self>, core: &Arc<Core>, hold: Arc<Hold>) -> Option<Turn> {
        let (reply, mut answer) = oneshot::channel();
        let settings = hold.settings.clone();
        {
            let mut state = self.lock();
            state.phase = Phase::Working;
            state.waiting.push_back(0, Waiter { id: 0, settings, wait_mode: WaitMode::Wait, reply });
        }
        let unusable = self.deliver_hold(core, hold);
        if unusable.is_some() {
            self.lock().waiting.pop_front();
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
        // The task that owns the operation may never be polled again.
        self.slot.move_to_background(core);
        held
    }

    /// Starts a degraded turn that lasts at most `limit`, on a private queue. No request is sent, either now or when
    /// the turn ends. Returns `None` if the client is closed.
    pub(crate) fn start_degraded(
        self: &Arc<Self>,
        core: &Arc<Core>,
        settings: &Arc<Settings>,
        limit: Duration,
    ) -> Option<Turn> {
        let entry = LockEntry {
            key: self.id.key.clone(),
            owner: core.background.owner(),
            mode: self.id.mode,
            term: limit,
            raw: None,
        };
        let hold = Arc::new(Hold::degraded(entry, settings.clone(), core.background.clone(), limit));
        let mut state = self.lock();
        // This is checked under the lock that `close` takes, so that no degraded lease outlives the client.
        if core.is_closed() {
            return None;
        }
        state.phase = Phase::Degraded(hold.clone());
        drop(state);
        Some(Turn::new(core, self, &hold, Token::DEGRADED))
    }

    /// Makes the queue idle after its operation was dropped, and fails the tasks that depended on the operation.
    pub(super) fn operation_was_dropped(&self) {
        let error = self.core.upgrade().map_or_else(closed, |core| core.closed_error());
        let mut state = self.lock();
        if matches!(state.phase, Phase::Working) {
            state.phase = Phase::Idle;
            state.progress.end_wait();
            state.cleanup = None;
            self.dismiss(state, |_| true, || Err(error.clone()));
        }
    }

    /// Returns since when an overdue task has been waiting only for the store, because the lock was handed off to it.
    /// Such a task becomes a single attempt, so that it waits for no further holder if the handoff is gone.
    pub(super) fn limit_to_handoff(&self, id: u64) -> Option<Moment> {
        let mut state = self.lock();
        let handed_off_at = state.progress.handed_off_at?;
        state.waiting.front_mut().filter(|first| first.id == id)?.wait_mode = WaitMode::TryOnce;
        state.may_have_single_attempts = true;
        Some(handed_off_at)
    }

    pub(super) fn fail_all(&self, error: &Error) {
        self.dismiss(self.lock(), |_| true, || Err(error.clone()));
    }

    pub(super) fn dismiss_single_attempts(
        &self,
        mut state: MutexGuard<'_, State>,
        reply: impl Fn() -> Reply,
    ) {
        if std::mem::take(&mut state.may_have_single_attempts) {
            self.dismiss(state, |waiter| waiter.wait_mode == WaitMode::TryOnce, reply);
        }
    }

    /// Counts the operation as a release in flight if its last waiter was dismissed, because it must now remove its
    /// entry from the store. A dismissed task moves the operation to the request runtime, so no other task has to.
    pub(super) fn register_cleanup_if_empty(&self, state: &mut State) {
        if state.waiting.is_empty()
            && state.cleanup.is_none()
            && let Some(core) = self.core.upgrade()
        {
            state.cleanup = Some(core.releases.begin_in_background(&self.id.key));
        }
    }

    /// Removes the matching waiters, and replies to them after unlocking the state.
    pub(super) fn dismiss(
        &self,
        mut state: MutexGuard<'_, State>,
        matches: impl Fn(&Waiter) -> bool,
        reply: impl Fn() -> Reply,
    ) {
        let dismissed = state.waiting.remove_all(matches);
        if dismissed.is_empty() {
            return;
        }
        if state.progress.is_queued() {
            self.register_cleanup_if_empty(&mut state);
        }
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
    /// Returns whether this client holds the lock, or waits for an owner that the store has named. Fails if the store
    /// has become unavailable during that wait.
    fn is_known_to_be_held(&self) -> Result<bool> {
        Ok(self.progress.waits_for_holder()? || matches!(self.phase, Phase::Held(_) | Phase::Degraded(_)))
    }

    /// Gives the next turn on a hold to the first waiter, if its settings allow that. Returns whether a turn began.
    fn give_turn(&mut self, core: &Arc<Core>, queue: &Arc<LocalQueue>, held: &ActiveHold) -> bool {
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

impl ActiveHold {
    /// Returns whether another task may take over the hold: other clients must get their chance, and the next task must
    /// start with the TTL of its settings, of which more than a third is left.
    fn allows_local_handoff(&self, now: Moment) -> bool {
        let ttl = self.hold.settings.ttl;
        self.turns < MAX_TURNS_PER_GRANT
            && now.since(self.since) < LOCAL_HANDOFF_WINDOW
            && self.hold.is_held()
            && !self.hold.has_other_ttl()
            && self.hold.valid_until().since(now) > ttl / 3
    }
}
