//! The transitions of a local queue that tasks, the renewer and the client cause.

use std::ops::Range;
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use tokio::sync::{Notify, oneshot};

use super::holds::ActiveHold;
use super::operation_slot::{OperationPoller, OperationSlot};
use super::progress::Place;
use super::registry::QueueId;
use super::serve::QueueOperation;
use super::state::State;
use super::tasks::Task;
use super::turn::Turn;
use super::waiting::Waiting;
use crate::base::background::log_off_renewal_thread;
use crate::base::error::{Error, ErrorKind, RestartWait, Result, closed};
use crate::base::key::Token;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::demand::Callers;
use crate::contract::{LockEntry, Released};
use crate::core::Core;
use crate::core::acquire::WaitMode;
use crate::core::hold::{Hold, Settings};
use crate::core::renewer::{Ticket, Wakeup};
use crate::core::undo::{ReleaseTime, undo_lost_hold};

/// Users filter logs by target, so it does not follow the module path.
const LOG_TARGET: &str = "tenure::core::local_queue";

/// The tasks of one client that want one key in one mode. See the [module documentation](super) for its state.
pub(crate) struct LocalQueue {
    pub(crate) id: QueueId,
    core: Weak<Core>,
    pub(super) slot: OperationSlot,
    state: Mutex<State>,
    /// Notified when an acquisition has become surplus, or must ask the store again for a single attempt.
    pub(super) demand_changed: Notify,
}

/// What follows the end of a turn.
pub(super) enum AfterTurn {
    /// No request is needed, because the hold is lost or other tasks use it.
    Done(Released),
    /// The caller must run this release. It may poll it only if the queue has no other operation.
    Release { operation: QueueOperation, is_only_operation: bool },
}

impl LocalQueue {
    pub(super) fn new(core: &Arc<Core>, id: QueueId) -> LocalQueue {
        LocalQueue {
            state: Mutex::new(State::new(&id)),
            id,
            core: Arc::downgrade(core),
            slot: OperationSlot::default(),
            demand_changed: Notify::new(),
        }
    }

    /// Locks the state for reading. Every change goes through [`update`](LocalQueue::update).
    pub(super) fn read(&self) -> impl std::ops::Deref<Target = State> + '_ {
        self.state.lock()
    }

    /// Makes a transition, and starts the acquisitions that it calls for.
    pub(super) fn update<T>(self: &Arc<Self>, core: &Arc<Core>, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let started = self.settle_and_unlock(core, state);
        self.spawn_acquisitions(core, started);
        result
    }

    fn settle_and_unlock(self: &Arc<Self>, core: &Core, mut state: MutexGuard<'_, State>) -> Range<u64> {
        let started = state.settle(core, self);
        if let Some(dismissed) = state.tasks.take_dismissed() {
            drop(state);
            for (task, reply) in dismissed {
                let _ = task.reply.send(reply);
            }
        }
        started
    }

    fn spawn_acquisitions(self: &Arc<Self>, core: &Arc<Core>, ids: Range<u64>) {
        for id in ids {
            core.spawn_operation(QueueOperation::new(core, self, id).acquire());
        }
    }

    /// Adds the calling task to the queue. Returns `None` if it tries only once, and the lock is known to be busy.
    pub(crate) fn join<'a>(
        self: &'a Arc<Self>,
        core: &'a Arc<Core>,
        settings: &Arc<Settings>,
        wait_mode: WaitMode,
    ) -> Result<Option<Waiting<'a>>> {
        let (reply, answer) = oneshot::channel();
        let mut state = self.state.lock();
        // Checked under the lock that `close` takes, so that no task joins a closed queue.
        core.check_open()?;
        let was_idle = state.tasks.is_empty() && !state.has_operations();
        if wait_mode == WaitMode::TryOnce {
            check_store(core, &state)?;
            if state.is_known_to_be_busy() {
                return Ok(None);
            }
        }
        let id = state.tasks.push(Task { settings: settings.clone(), reply })?;
        if wait_mode == WaitMode::TryOnce {
            state.tasks.limit_to_single_attempt(id, core.background.now());
        }
        if self.id.shares_holds()
            && let State { tasks, holds, latest_hold: Some(latest), .. } = &mut *state
            && let Some(held) = holds.get_mut(latest)
        {
            held.offer(core, self, tasks);
        }
        let started = self.settle_and_unlock(core, state);
        let owns_operation = was_idle && !started.is_empty();
        if owns_operation {
            self.slot.put(QueueOperation::new(core, self, started.start).acquire());
        } else {
            self.spawn_acquisitions(core, started);
            // This task may depend on the operation that another one polls.
            self.slot.move_to_background_unless_polled(core);
        }
        let poller = OperationPoller::new(core, self, owns_operation, 1);
        Ok(Some(Waiting { id, reply: answer, poller }))
    }

    pub(super) fn remove_task(self: &Arc<Self>, core: &Arc<Core>, id: u64) {
        self.update(core, |state| state.tasks.remove(id));
    }

    /// Returns since when an overdue task has been waiting only for the store, because the lock was handed off to it.
    /// Such a task becomes a single attempt, so that it waits for no further holder if the handoff is gone.
    pub(super) fn limit_to_handoff(self: &Arc<Self>, core: &Arc<Core>, id: u64) -> Option<Moment> {
        self.update(core, |state| {
            let handoffs = state.acquisitions.iter().filter_map(|progress| progress.handed_off_at);
            let latest = handoffs.clone().max()?;
            if !state.tasks.is_among_first(handoffs.count() * state.tasks_per_grant, id) {
                return None;
            }
            state.tasks.limit_to_single_attempt(id, latest);
            Some(latest)
        })
    }

    /// Returns whether the operation must move to the request runtime, because it waits in the store's queue or because
    /// other tasks depend on it. `own_tasks` is the number of waiting tasks that are the polling task.
    pub(super) fn needs_background_operation(&self, own_tasks: usize) -> bool {
        let state = self.read();
        state.tasks.len() > own_tasks || state.entry().is_some()
    }

    /// Moves the operation to the request runtime, if a caller's task is polling it.
    pub(crate) fn move_operation_to_background(&self, core: &Core) {
        self.slot.move_to_background(core);
    }

    /// Returns the error for a single attempt that found the lock held.
    pub(crate) fn busy_error(&self) -> Error {
        let state = self.read();
        let holder = state.current_blocker().holder;
        let who =
            if state.has_all_holds() { "this client" } else { holder.as_deref().unwrap_or("another owner") };
        Error::new(ErrorKind::TimedOut, format!("held by {who}"))
    }

    /// Returns the number of entries ahead of this queue's oldest one at the store, if it has one.
    pub(crate) fn ahead(&self) -> Option<usize> {
        self.read().entry()?.blocker().ahead
    }

    pub(crate) fn place(&self) -> Place {
        self.read().current_place()
    }

    /// Has the renewer keep a new hold, and report its loss to this queue. The renewer is woken when the result is
    /// dropped, so that a waiting task can run first.
    pub(super) fn renew<'a>(
        self: &Arc<Self>,
        core: &'a Arc<Core>,
        hold: &Arc<Hold>,
        now: Moment,
    ) -> (Ticket, Wakeup<'a>) {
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
        core.renewer.add_hold(hold.clone(), now, on_loss)
    }

    /// Gives a new hold to the oldest task. Returns false if no task can use it.
    pub(super) fn deliver(
        self: &Arc<Self>,
        core: &Arc<Core>,
        state: &mut State,
        hold: &Arc<Hold>,
        ticket: Ticket,
        now: Moment,
    ) -> bool {
        // If the renewer has already reported a loss, `hold_lost` did not find the hold in this queue and will not run
        // again.
        if hold.loss().is_some() {
            return false;
        }
        let mut held = ActiveHold::new(hold.clone(), ticket, now, core.queues.count_as_held(&self.id.key));
        held.give_turns(core, self, &mut state.tasks, now);
        if !held.is_in_use() {
            return false;
        }
        state.holds.insert(hold.owner(), held);
        state.latest_hold = Some(hold.owner());
        true
    }

    /// Takes over a hold from another queue. This queue must be private and new.
    pub(super) fn adopt(self: &Arc<Self>, core: &Arc<Core>, hold: &Arc<Hold>) -> Option<Turn> {
        let (reply, mut answer) = oneshot::channel();
        let now = core.background.now();
        let (ticket, _wakeup) = self.renew(core, hold, now);
        let is_delivered = self.update(core, |state| {
            let Ok(id) = state.tasks.push(Task { settings: hold.settings.clone(), reply }) else {
                return false;
            };
            let is_delivered = self.deliver(core, state, hold, ticket, now);
            state.tasks.remove(id);
            is_delivered
        });
        if !is_delivered {
            core.renewer.forget(ticket);
        }
        answer.try_recv().ok()?.ok()?
    }

    /// Handles a lost hold. The tasks acquire the lock again without waiting for the holder to notice the loss.
    pub(crate) fn hold_lost(self: &Arc<Self>, core: &Arc<Core>, hold: &Hold, time: ReleaseTime) {
        let pending = core.releases.begin(self);
        if self.detach_hold(core, hold) {
            undo_lost_hold(core, hold, time, pending);
        }
    }

    /// If this queue has `hold`, stops renewing it and returns true. The hold is not released.
    pub(super) fn detach_hold(self: &Arc<Self>, core: &Arc<Core>, hold: &Hold) -> bool {
        let Some(held) = self.update(core, |state| state.holds.remove(&hold.owner())) else { return false };
        core.renewer.forget(held.ticket);
        true
    }

    pub(super) fn has_hold(&self, hold: &Hold) -> bool {
        self.read().holds.contains_key(&hold.owner())
    }

    /// Returns the renewer's ticket for `hold` and the TTL to request, unless the hold is lost. No task joins or takes
    /// over the hold in between, because it would not get the TTL of its settings.
    pub(super) fn begin_extension(&self, hold: &Hold, ttl: Duration) -> Option<(Ticket, Duration)> {
        let state = self.read();
        Some((state.holds.get(&hold.owner())?.ticket, hold.request_ttl(ttl)))
    }

    /// Ends a turn. The hold passes to the next task if it can.
    pub(super) fn end_turn(self: &Arc<Self>, core: &Arc<Core>, hold: &Hold) -> AfterTurn {
        let mut ticket = None;
        let after = self.update(core, |state| {
            // The queue has already detached a hold that was lost.
            let Some(held) = state.holds.get_mut(&hold.owner()) else {
                return AfterTurn::Done(Released::WasLost);
            };
            held.end_turn();
            if held.is_in_use() {
                return AfterTurn::Done(if hold.is_held() { Released::Released } else { Released::WasLost });
            }
            held.offer(core, self, &mut state.tasks);
            if held.is_in_use() {
                return AfterTurn::Done(Released::Released);
            }
            ticket = state.holds.remove(&hold.owner()).map(|held| held.ticket);
            let is_only_operation = !state.has_operations();
            let id = state.begin_release(core.background.now(), core.releases.begin(self));
            AfterTurn::Release { operation: QueueOperation::new(core, self, id), is_only_operation }
        });
        // The release may have to wait for a blocked request thread. The lock must then expire.
        if let Some(ticket) = ticket {
            core.renewer.forget(ticket);
        }
        after
    }

    /// Fails every waiting task with `Closed`, and returns the holds.
    pub(crate) fn close(self: &Arc<Self>, core: &Arc<Core>) -> Vec<Arc<Hold>> {
        let holds = self.update(core, |state| {
            state.tasks.fail_all(&closed());
            state.holds.values().map(|held| &held.hold).chain(&state.degraded).cloned().collect()
        });
        // The task that owns the operation may never be polled again.
        self.slot.move_to_background(core);
        holds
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
        let is_open = self.update(core, |state| {
            // This is checked under the lock that `close` takes, so that no degraded lease outlives the client.
            state.degraded = (!core.is_closed()).then(|| hold.clone());
            state.degraded.is_some()
        });
        is_open.then(|| Turn::new(core, self, &hold, settings.clone(), Token::DEGRADED, hold.since))
    }
}

/// Fails a single attempt that would have to wait for a restarted server, or for a store that has become unavailable
/// during the wait of the queue's entry.
fn check_store(core: &Core, state: &State) -> Result<()> {
    let is_active = |wait: RestartWait| !wait.is_first_server && core.background.now() < wait.ends_at;
    let delay = state.delay().filter(|error| error.restart_wait().is_some_and(is_active));
    delay.cloned().or_else(|| state.entry()?.outage()).map_or(Ok(()), Err)
}

impl Callers for LocalQueue {
    fn confirm(&self) -> bool {
        !self.read().tasks.is_empty()
    }
}

impl Drop for LocalQueue {
    fn drop(&mut self) {
        if let Some(core) = self.core.upgrade() {
            core.forget_queue(&self.id);
        }
    }
}
