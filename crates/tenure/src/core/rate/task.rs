//! Sends the requests of one queue, one at a time.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::QueueId;
use super::queue::{Next, Queue};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::contract::demand::{Callers, Demand};
use crate::contract::{RateReply, RateRequest};
use crate::core::Core;
use crate::core::pause::watch_for_pause;
use crate::policy::PolicyState;

/// The delay between two attempts during an outage. Jitter shortens it by up to half.
const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The task of one queue. Only it removes that queue.
pub(super) struct Task {
    pub(super) core: Arc<Core>,
    pub(super) id: QueueId,
    pub(super) policy_state: Option<Arc<PolicyState>>,
    /// Also identifies the queue, which another may have replaced when this task is dropped.
    pub(super) wakeup: Arc<Notify>,
}

impl Task {
    pub(super) async fn run(self: Arc<Self>) {
        let background = &self.core.background;
        loop {
            match self.next() {
                Next::Send => self.send().await,
                Next::WaitUntil(moment) => tokio::select! {
                    biased;
                    _ = self.core.rate_limits.open.acquire() => return,
                    () = self.wakeup.notified() => {}
                    () = background.sleep_until(moment) => {}
                },
                Next::End => return,
            }
        }
    }

    fn next(&self) -> Next {
        let mut queues = self.core.rate_limits.queues.lock();
        let queue = queues.get_mut(&self.id).filter(|_| !self.core.is_closed());
        let next = queue.map_or(Next::End, |queue| queue.next(self.core.background.now()));
        if matches!(next, Next::End) {
            queues.remove(&self.id);
        }
        next
    }

    fn with_queue<T>(&self, action: impl FnOnce(&mut Queue) -> T) -> Option<T> {
        self.core.rate_limits.queues.lock().get_mut(&self.id).map(action)
    }

    /// Under a policy, a failure that is no evidence of an outage, as after a pause of this process, is tried once
    /// more. That can only waste units, unless it repeats a reset.
    async fn send(self: &Arc<Self>) {
        let background = &self.core.background;
        let mut may_retry = self.policy_state.is_some();
        loop {
            let sent = background.now();
            let Some(mut request) = self.with_queue(|queue| queue.request(&self.id.0, sent)).flatten() else {
                return;
            };
            let callers = Arc::downgrade(self);
            request.demand = Demand::of(callers);
            let replies = match &self.policy_state {
                // The box keeps the tasks of other limits small.
                Some(policy_state) => Box::pin(self.execute_under(policy_state, &request)).await,
                None => self.execute(&request).await,
            };
            match replies {
                Err(_) if self.is_withdrawn() => continue,
                Err(error) if may_retry && error.is_unavailable() && !error.is_outage() && !request.reset => {
                    may_retry = false;
                    continue;
                }
                Err(error) => {
                    self.with_queue(|queue| queue.fail(error, sent, background.now(), next_retry(background)))
                }
                Ok(replies) => self.with_queue(|queue| queue.complete(replies, sent, background.now())),
            };
            return;
        }
    }

    fn is_withdrawn(&self) -> bool {
        self.with_queue(|queue| queue.is_withdrawn()) == Some(true)
    }

    /// Applies the circuit breaker to a request. A denial is a reply like any other.
    async fn execute_under(
        &self,
        policy_state: &PolicyState,
        request: &RateRequest,
    ) -> Result<Vec<RateReply>> {
        let _probe = policy_state.admit()?;
        let sent = self.core.background.now();
        match watch_for_pause(&self.core.background, self.execute(request)).await {
            (Err(error), _) if self.is_withdrawn() => Err(error),
            (Err(error), true) if error.is_outage() => Err(error.inconclusive()),
            (Err(error), false) if error.is_outage() => {
                policy_state.unanswered(sent, &error);
                Err(error)
            }
            (reply, _) => {
                policy_state.answered();
                reply
            }
        }
    }

    async fn execute(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.core.check_open()?;
        let replies = self.core.engine.rate_limit(request).await?;
        if replies.len() != request.takes.len() {
            return Err(Error::new(ErrorKind::Internal, "the engine did not decide every take").maybe());
        }
        Ok(replies)
    }
}

impl Callers for Task {
    fn confirm(&self) -> bool {
        self.with_queue(|queue| queue.confirm(self.core.background.now(), self.core.is_closed()))
            == Some(true)
    }

    fn passed_over(&self) {
        self.with_queue(Queue::passed_over);
    }
}

/// If the runtime has shut down, this fails the callers, who would otherwise wait forever.
impl Drop for Task {
    fn drop(&mut self) {
        // The queue shares the notifier, so a task that has removed its queue needs no lock.
        if Arc::strong_count(&self.wakeup) == 1 {
            return;
        }
        let mut queues = self.core.rate_limits.queues.lock();
        if queues.get(&self.id).is_some_and(|queue| Arc::ptr_eq(&queue.wakeup, &self.wakeup)) {
            queues.remove(&self.id);
        }
    }
}

fn next_retry(background: &Background) -> Moment {
    background.now() + background.jitter(OUTAGE_RETRY_DELAY / 2..OUTAGE_RETRY_DELAY)
}
