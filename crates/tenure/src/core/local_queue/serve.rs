//! The operations that acquire and release the lock for a local queue, and the transitions with which they end.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::outage::acquire_through_outage;
use super::queue::LocalQueue;
use super::state::State;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::Ends;
use crate::base::time::DEFAULT_TIMEOUT;
use crate::contract::Released;
use crate::core::Core;
use crate::core::acquire::{Acquisition, Outcome};
use crate::core::hold::{Hold, LossCause};
use crate::core::operations::{Operation, pending_operation};
use crate::core::queue_entry::Blocker;
use crate::core::undo::undo_hold;
use crate::core::waiters::{Report, Waiters};

/// One acquisition or release of a queue. If it panics, or its runtime shuts down, no task is left waiting for it.
pub(super) struct QueueOperation {
    core: Arc<Core>,
    queue: Arc<LocalQueue>,
    id: u64,
    has_ended: bool,
}

impl QueueOperation {
    pub(super) fn new(core: &Arc<Core>, queue: &Arc<LocalQueue>, id: u64) -> QueueOperation {
        QueueOperation { core: core.clone(), queue: queue.clone(), id, has_ended: false }
    }

    pub(super) fn queue(&self) -> &LocalQueue {
        &self.queue
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.queue.update(&self.core, change)
    }

    /// Returns the operation that acquires the lock once, with the settings of the oldest task.
    pub(super) fn acquire(mut self) -> Operation {
        let pending = self.core.background.owe();
        pending_operation(pending, async move {
            // Nothing may be awaited after the outcome is known, because the queue's slot is then free for another.
            match self.run_acquisition().await {
                Ok(Outcome::Held(hold)) => self.end_with_hold(&hold),
                Ok(Outcome::Busy(blocker)) => self.update(|state| {
                    state.record(self.id, Report::Blocked { blocker, wait: None });
                    state.end_acquisition(self.id);
                }),
                Ok(Outcome::Abandoned) => drop(self.update(|state| state.end_acquisition(self.id))),
                Err(error) => self.end_with_error(&error),
            }
            self.mark_as_ended();
        })
    }

    async fn run_acquisition(&self) -> Result<Outcome> {
        let Some((settings, wait_mode)) = self.queue.read().tasks.first() else {
            return Ok(Outcome::Abandoned);
        };
        let acquisition = Acquisition {
            core: &self.core,
            key: &self.queue.id.key,
            mode: self.queue.id.mode,
            settings: &settings,
            wait_mode,
            waiters: self,
            callers: Arc::<LocalQueue>::downgrade(&self.queue),
        };
        match settings.outage_wait() {
            None => acquisition.run().await,
            Some(limit) => Box::pin(acquire_through_outage(&acquisition, limit)).await,
        }
    }

    /// Delivers a hold, or releases it if no task can use it.
    fn end_with_hold(&self, hold: &Arc<Hold>) {
        let QueueOperation { core, queue, .. } = self;
        let now = core.background.now();
        let (ticket, _wakeup) = queue.renew(core, hold, now);
        let release_id = self.update(|state| {
            let progress = state.end_acquisition(self.id).unwrap_or_default();
            if !progress.was_blocked {
                state.window.grow();
            }
            if !queue.deliver(core, state, hold, ticket, now) {
                // A single attempt that waits for this acquisition's cleanup must wait for the release too.
                let cleanup = progress.cleanup.unwrap_or_else(|| core.releases.begin(queue));
                return Some(state.begin_release(now, cleanup));
            }
            state.blocker = Blocker::default();
            if !state.has_all_holds() {
                state.fail_stalled_attempts(core, now);
            }
            None
        });
        if let Some(id) = release_id {
            core.renewer.forget(ticket);
            core.spawn_operation(QueueOperation::new(core, queue, id).release(hold.clone(), None));
        }
    }

    /// Fails the single attempts without a request. The other tasks fail only with the last acquisition, because an
    /// earlier one may still serve them, such as the entry that has filled the store's queue.
    fn end_with_error(&self, error: &Error) {
        self.update(|state| {
            state.end_acquisition(self.id);
            state.window.shrink_to_one();
            if state.acquisitions.iter().all(|progress| progress.is_leaving()) {
                state.tasks.fail_all(error);
            } else {
                state.tasks.dismiss_single_attempts(
                    state.tasks_with_a_request(),
                    |_, _| true,
                    || Err(error.clone()),
                );
            }
        });
    }

    /// Returns the operation that releases a hold, and sends the outcome to `result`.
    pub(super) fn release(
        mut self,
        hold: Arc<Hold>,
        result: Option<oneshot::Sender<Result<Released>>>,
    ) -> Operation {
        let pending = self.core.background.owe();
        pending_operation(pending, async move {
            let core = &self.core;
            let answer = if result.as_ref().is_none_or(oneshot::Sender::is_closed) {
                // The lease was dropped, perhaps together with very many others.
                core.release_limit.run(hold.valid_until(), || release(core, &hold)).await
            } else {
                release(core, &hold).await
            };
            if answer.is_ok() && hold.loss() == Some(LossCause::Expired) {
                // An unanswered update may be an acquire request that is still in transit, so the release must be
                // repeated.
                undo_hold(core, &hold);
            }
            // The notified task may acquire again immediately, and should find the queue idle.
            self.update(|state| drop(state.releases.remove(self.id)));
            self.mark_as_ended();
            if let Some(result) = result {
                let _ = result.send(answer);
            }
        })
    }

    fn mark_as_ended(&mut self) {
        self.has_ended = true;
    }

    /// Resolves when the state meets a condition under which an acquisition must act.
    async fn until(&self, condition: impl Fn(&State) -> bool) {
        loop {
            // A `Notified` receives `notify_waiters` from its creation on, so no change falls before the wait.
            let changed = self.queue.demand_changed.notified();
            if condition(&self.queue.read()) {
                return;
            }
            changed.await;
        }
    }

    fn is_surplus_in(&self, state: &State) -> bool {
        state.acquisitions.iter().any(|progress| progress.id == self.id && progress.is_surplus)
    }
}

impl Waiters for QueueOperation {
    fn is_surplus(&self) -> bool {
        self.is_surplus_in(&self.queue.read())
    }

    async fn surplus(&self) {
        self.until(|state| self.is_surplus_in(state)).await;
    }

    async fn new_single_attempt(&self) {
        self.until(State::has_unanswered_attempt).await;
    }

    fn report(&self, report: Report<'_>) {
        self.update(|state| state.record(self.id, report));
    }
}

impl Drop for QueueOperation {
    fn drop(&mut self) {
        if !self.has_ended {
            let _progress = self.update(|state| {
                state.tasks.fail_all(&self.core.closed_error());
                state.releases.remove(self.id);
                state.end_acquisition(self.id)
            });
        }
    }
}

/// Releases a hold. If the connection broke, this retries once. Any further retries run in the background.
async fn release(core: &Arc<Core>, hold: &Arc<Hold>) -> Result<Released> {
    let entry = hold.lock_entry();
    let began = core.background.now();
    let first_error = match core.engine.release(&entry).await {
        // A failure this fast indicates a broken connection rather than an unresponsive store.
        Err(error)
            if error.kind() == ErrorKind::Unavailable
                && hold.is_held()
                && core.background.now().since(began) < DEFAULT_TIMEOUT / 2 =>
        {
            error
        }
        Err(error) => {
            undo_hold(core, hold);
            return Err(error);
        }
        done => return done,
    };
    match core.engine.release(&entry).await {
        // The server that confirmed a lease keeps its lock while the lease is valid, so the first request released it.
        // A lock that ends with its connection may instead have ended long before that request.
        Ok(Released::WasLost)
            if first_error.may_have_taken_effect()
                && hold.is_held()
                && core.guarantees.ends != Ends::Connection
                && !core.store_events.has_server_changed(hold.confirmed_at()) =>
        {
            Ok(Released::Released)
        }
        Err(error) => {
            undo_hold(core, hold);
            Err(error)
        }
        done => done,
    }
}
