//! Lets the tasks of a queue wait through an outage, each for as long as the policy allows.
//!
//! A task's time starts with the first failure after it has joined. A reply of the store ends the outage for all tasks,
//! so that the next outage is timed separately.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use super::serve::QueueOperation;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::Moment;
use crate::core::Core;
use crate::core::acquire::{Acquisition, Outcome};
use crate::core::waiters::Waiters as _;

/// The maximum delay between retries. Jitter shortens it by up to half.
const MAX_RETRY_DELAY: Duration = Duration::from_millis(400);

/// The outage through which the tasks of a queue wait, if there is one.
#[derive(Default)]
pub(super) struct Outage {
    /// The latest failure.
    error: Option<Error>,
    /// In order of both time and waiter ID, because all tasks of a queue have the same policy.
    deadlines: VecDeque<Deadline>,
}

/// The time at which all waiters up to an ID give up.
struct Deadline {
    time: Moment,
    last_waiter_id: u64,
}

impl Outage {
    pub(super) fn error(&self) -> Option<&Error> {
        self.error.as_ref()
    }

    pub(super) fn end(&mut self) {
        *self = Outage::default();
    }

    /// Records a failure. The deadline applies to the waiters that have none yet.
    fn record(&mut self, error: &Error, deadline: Deadline) {
        self.error = Some(error.clone());
        if self.deadlines.back().is_none_or(|latest| latest.last_waiter_id < deadline.last_waiter_id) {
            self.deadlines.push_back(deadline);
        }
    }

    /// Removes the earliest deadline if it has passed, and returns it with the error for its waiters.
    fn take_due(&mut self, now: Moment) -> Option<(Deadline, Error)> {
        self.deadlines.pop_front_if(|deadline| deadline.time <= now).zip(self.error.clone())
    }
}

/// Runs an acquisition. If the store is unavailable, single attempts fail immediately, and other tasks after
/// `max_wait`.
pub(super) async fn acquire_through_outage(
    acquisition: &Acquisition<'_, QueueOperation>,
    max_wait: Duration,
) -> Result<Outcome> {
    let Acquisition { core, waiters: operation, .. } = acquisition;
    let error = tokio::select! {
        biased;
        outcome = acquisition.run() => match outcome {
            Err(error) if error.kind() == ErrorKind::Unavailable => error,
            outcome => return outcome,
        },
        never = fail_overdue_waiters(core, operation) => match never {},
    };
    let now = core.background.now();
    operation.update(|state| {
        state.outage.record(&error, Deadline { time: now + max_wait, last_waiter_id: state.tasks.last_id() });
        state.window.shrink_to_one();
        state.tasks.fail_single_attempts(&error);
    });
    let retry_at = now + core.background.jitter(MAX_RETRY_DELAY / 2..MAX_RETRY_DELAY);
    tokio::select! {
        biased;
        () = operation.surplus() => {}
        () = core.background.sleep_until(retry_at) => {}
        never = fail_overdue_waiters(core, operation) => match never {},
    }
    Ok(Outcome::Abandoned)
}

/// Fails each waiter when its deadline passes.
async fn fail_overdue_waiters(core: &Core, operation: &QueueOperation) -> Infallible {
    loop {
        let next = operation.queue().read().outage.deadlines.front().map(|deadline| deadline.time);
        // A waiter that joins now gets its deadline with the next failure.
        let Some(next) = next else { std::future::pending().await };
        core.background.sleep_until(next).await;
        operation.update(|state| {
            if let Some((deadline, error)) = state.outage.take_due(core.background.now()) {
                state.tasks.fail_up_to(deadline.last_waiter_id, &error);
            }
        });
    }
}
