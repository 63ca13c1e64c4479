//! One task's use of a hold: ending it, and changing its TTL, its mode or its value.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::LocalQueue;
use super::operation_slot::OperationPoller;
use super::queue::AfterTurn;
use crate::base::error::{Error, Result};
use crate::base::key::{Key, Token};
use crate::base::time::Moment;
use crate::contract::{LockEntry, Mode, Released};
use crate::core::hold::{Hold, LossCause, Settings};
use crate::core::operations::pending_operation;
use crate::core::undo::{ReleaseTime, undo_hold};
use crate::core::{Core, renewer};

/// One task's use of a hold, with its own fencing token. Dropping a turn ends it.
pub(crate) struct Turn {
    pub(crate) core: Arc<Core>,
    queue: Arc<LocalQueue>,
    pub(crate) hold: Arc<Hold>,
    /// The task's settings, whose class may differ from that of the hold.
    pub(crate) settings: Arc<Settings>,
    pub(crate) token: Token,
    pub(crate) began: Moment,
    /// Whether dropping this value ends the turn.
    armed: bool,
}

impl Turn {
    pub(super) fn new(
        core: &Arc<Core>,
        queue: &Arc<LocalQueue>,
        hold: &Arc<Hold>,
        settings: Arc<Settings>,
        token: Token,
        began: Moment,
    ) -> Turn {
        Turn {
            core: core.clone(),
            queue: queue.clone(),
            hold: hold.clone(),
            settings,
            token,
            began,
            armed: true,
        }
    }

    pub(crate) fn key(&self) -> &Key {
        &self.queue.id.key
    }

    pub(crate) fn mode(&self) -> Mode {
        self.queue.id.mode
    }

    /// Renews the hold immediately with a new TTL.
    pub(crate) async fn extend(&self, ttl: Duration) -> Result<()> {
        let (ticket, ttl) = self.queue.begin_extension(&self.hold, ttl).ok_or_else(renewer::lost)?;
        if !self.core.background.can_run_requests() {
            return Err(self.core.closed_error());
        }
        self.core.renewer.extend(ticket, ttl).await
    }

    /// Drops a turn without ending it, because it never began or because its hold has moved to another queue.
    pub(crate) fn disarm(mut self) {
        self.armed = false;
    }

    /// Ends the turn, and returns the outcome of the release.
    ///
    /// Dropping the future moves the release to the request runtime.
    pub(crate) async fn end(mut self) -> Result<Released> {
        self.armed = false;
        let (operation, is_only_operation) = match self.queue.end_turn(&self.core, &self.hold) {
            AfterTurn::Done(released) => return Ok(released),
            AfterTurn::Release { operation, is_only_operation } => (operation, is_only_operation),
        };
        let (result, mut answer) = oneshot::channel();
        let operation = operation.release(self.hold.clone(), Some(result));
        if is_only_operation {
            self.queue.slot.put(operation);
        } else {
            self.core.spawn_operation(operation);
        }
        let mut poller = OperationPoller::new(&self.core, &self.queue, is_only_operation, 0);
        poller.wait_for(&mut answer).await.unwrap_or(Ok(Released::WasLost))
    }

    /// Changes the mode of the hold atomically. On an error, the hold is released.
    ///
    /// If the future is dropped, the conversion completes in the background and the hold is then released.
    pub(crate) async fn convert(self, mode: Mode) -> Result<Turn> {
        let core = self.core.clone();
        run_detached(&core, self.convert_or_release(mode)).await
    }

    async fn convert_or_release(self, mode: Mode) -> Result<Turn> {
        let converted = self.try_convert(mode).await;
        if converted.is_err() {
            // The hold's mode is now unknown, so no task may use it, not even the next one in this queue.
            self.queue.hold_lost(&self.core, &self.hold, ReleaseTime::Now);
        }
        self.disarm();
        converted
    }

    async fn try_convert(&self, mode: Mode) -> Result<Turn> {
        let Turn { core, queue, hold, .. } = self;
        let raw = update_lock(core, queue, hold, mode, &hold.settings.value).await.map_err(cause_of_loss)?;
        let converted = Arc::new(hold.converted(mode, raw));
        let turn = core.private_queue(self.key(), mode).adopt(core, &converted).ok_or_else(renewer::lost)?;
        // The old hold may have been lost meanwhile. Dropping the new turn then releases the lock.
        if queue.detach_hold(core, hold) && hold.loss().is_none() { Ok(turn) } else { Err(renewer::lost()) }
    }

    /// Changes the value that other clients see.
    ///
    /// The request continues in the background if the future is dropped, and keeps `guard` until it ends.
    pub(crate) async fn set_value(&self, value: Vec<u8>, guard: impl Send + 'static) -> Result<()> {
        let core = self.core.clone();
        let queue = self.queue.clone();
        let hold = self.hold.clone();
        let mode = self.mode();
        let request = async move {
            let _guard = guard;
            update_lock(&core, &queue, &hold, mode, &value).await.map(drop)
        };
        run_detached(&self.core, request).await
    }
}

/// Returns the failure of the request that made an engine give up a lock. A conversion ends its turn in any case, so
/// its caller needs to know why the request failed.
fn cause_of_loss(error: Error) -> Error {
    let cause = std::error::Error::source(&error).and_then(|source| source.downcast_ref::<Error>());
    cause.filter(|_| error.is_lost()).cloned().unwrap_or(error)
}

/// Runs `work` on the request runtime, where it completes even if the returned future is dropped.
async fn run_detached<T: Send + 'static>(
    core: &Arc<Core>,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (done, answer) = oneshot::channel();
    core.spawn_operation(pending_operation(core.background.owe(), async move {
        // If the receiver is gone, a returned turn is dropped here, which ends it.
        let _ = done.send(work.await);
    }));
    answer.await.unwrap_or_else(|_| Err(core.closed_error()))
}

/// Changes the mode and the value of a held lock, and returns the raw token that this yields.
async fn update_lock(
    core: &Arc<Core>,
    queue: &Arc<LocalQueue>,
    hold: &Arc<Hold>,
    mode: Mode,
    value: &[u8],
) -> Result<u64> {
    if !hold.is_held() {
        return Err(renewer::lost());
    }
    let error = match core.engine.update_lock(&LockEntry { mode, ..hold.lock_entry() }, value).await {
        Ok(grant) => return Ok(grant.raw),
        Err(error) if error.is_lost() => error,
        Err(error) => return Err(error),
    };
    let is_unknown = error.may_have_taken_effect();
    if queue.has_hold(hold) {
        // The store may still have the lock, and the holder's work has not stopped yet. The lock is therefore released
        // only when the turn or the validity ends.
        hold.lose(if is_unknown { LossCause::Expired } else { LossCause::Taken });
    } else if hold.loss().is_none() {
        // The turn has ended meanwhile, and this request may have overtaken its release.
        undo_hold(core, hold);
    }
    Err(if is_unknown { error.advice("stop the work") } else { renewer::lost() })
}

impl Drop for Turn {
    fn drop(&mut self) {
        if self.armed
            && let AfterTurn::Release { operation, .. } = self.queue.end_turn(&self.core, &self.hold)
        {
            self.core.spawn_operation(operation.release(self.hold.clone(), None));
        }
    }
}
