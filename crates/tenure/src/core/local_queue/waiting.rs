//! A task's wait for its turn, and the error with which its timeout ends.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::operation_slot::OperationPoller;
use super::tasks::Reply;
use super::timeout::{MIN_STALL, Requests, blame_extension};
use crate::base::error::{Error, ErrorKind};
use crate::base::process::has_own_pid;

/// How long after a handoff its extension may outlast a wait. The store keeps a handoff for this long at most.
const EXTENSION_ALLOWANCE: Duration = Duration::from_secs(3);

/// A task's place in a local queue. Dropping it removes the task from the queue.
pub(crate) struct Waiting<'a> {
    pub(super) id: u64,
    pub(super) reply: oneshot::Receiver<Reply>,
    pub(super) poller: OperationPoller<'a>,
}

impl Waiting<'_> {
    /// Waits for this task's turn.
    pub(crate) async fn turn(&mut self) -> Reply {
        let reply = self.poller.wait_for(&mut self.reply).await;
        reply.unwrap_or_else(|| Err(self.poller.core.closed_error()))
    }

    /// Waits at most `timeout` for this task's turn.
    pub(crate) async fn turn_within(&mut self, timeout: Duration) -> Reply {
        let OperationPoller { core, queue, .. } = self.poller;
        let began = core.background.now();
        let mut reply = self.turn_despite_stall(timeout).await;
        if reply.is_none() && core.start_of_limit(began) > began {
            let deadline = core.start_of_limit(began) + timeout;
            reply = self.turn_despite_stall(deadline.since(core.background.now())).await;
        }
        // A client that extends every handoff would otherwise give up locks that it has got in time.
        if reply.is_none()
            && core.extends_every_handoff.load(Ordering::Relaxed)
            && let Some(handed_off_at) = queue.limit_to_handoff(core, self.id)
        {
            let allowance = (handed_off_at + EXTENSION_ALLOWANCE).since(core.background.now());
            reply = self.turn_despite_stall(allowance).await;
        }
        match reply {
            // The handoff was gone, and the lock has another holder.
            Some(Ok(None)) => Err(self.timeout_error(timeout)),
            Some(reply) => reply,
            None => {
                let requests = Requests::of(&queue.read());
                let delay = queue.read().delay().cloned();
                Err(requests
                    .blame_store(core, began, timeout)
                    .or(delay)
                    .or_else(|| queue.read().entry()?.outage())
                    .or_else(|| blame_extension(core, queue.limit_to_handoff(core, self.id)?, timeout))
                    .unwrap_or_else(|| self.timeout_error(timeout)))
            }
        }
    }

    /// Waits `timeout` for this task's turn, and up to as long again if its runtime has stalled during a request.
    async fn turn_despite_stall(&mut self, timeout: Duration) -> Option<Reply> {
        let OperationPoller { core, queue, .. } = self.poller;
        let deadline = core.background.now() + timeout;
        if let Ok(reply) = tokio::time::timeout(timeout, self.turn()).await {
            return Some(reply);
        }
        // This task may poll the request itself, so a stall of its runtime has also kept the store from replying. The
        // store gets that time back.
        let stall = core.background.now().since(deadline);
        let is_unanswered = Requests::of(&queue.read()).unanswered.is_some();
        if stall < MIN_STALL || !(queue.limit_to_handoff(core, self.id).is_some() || is_unanswered) {
            return None;
        }
        tokio::time::timeout(stall.min(timeout), self.turn()).await.ok()
    }

    /// Returns the error for a wait that a holder has outlasted.
    fn timeout_error(&self, timeout: Duration) -> Error {
        let state = self.poller.queue.read();
        let blocker = state.current_blocker();
        let outage = state.outage.error().cloned();
        drop(state);
        let mut what = format!("not granted within {timeout:?}");
        if self.is_blocked_by_own_client(blocker.holder.as_deref()) {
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

    /// Returns whether this client holds the key itself. `holder` is the `pid@host` that the store reported.
    fn is_blocked_by_own_client(&self, holder: Option<&str>) -> bool {
        let OperationPoller { core, queue, .. } = self.poller;
        let has_all_holds = queue.read().has_all_holds();
        has_all_holds || (holder.is_none_or(has_own_pid) && core.queues.holds(&queue.id.key))
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        // This runs before the poller moves the operation to the background, so the operation sees that this task has
        // left.
        if !self.reply.is_terminated() {
            self.poller.queue.remove_task(self.poller.core, self.id);
        }
    }
}
