//! When a scheduled time, a period or a tick gets another run: as a retry, or because its run was handed back.
//!
//! The record numbers the attempts, so their limit and their backoff hold among all replicas. A record without a number
//! has no retry left, because an older client may have removed it.

use std::time::Duration;

use super::{Coverage, Plan, Request};
use crate::primitives::once::backoff;
use crate::primitives::once::record::{RunState, StoredRun};
use crate::primitives::once::schedule::Rule;

/// The rest of the delay before a retry.
#[derive(Clone, Copy)]
pub(in crate::primitives::once) struct Backoff {
    /// The number of the attempt that has failed.
    pub(in crate::primitives::once) attempt: u32,
    pub(in crate::primitives::once) delay: Duration,
}

impl Request {
    /// Whether the caller accepts that the job runs twice.
    pub(in crate::primitives::once) fn allows_retries(&self) -> bool {
        self.retry_failed || self.retries > 0
    }

    /// Whether a run that does not succeed is followed by another, however long ago its scheduled time was.
    pub(super) fn continues(&self, last: &StoredRun) -> bool {
        let details = last.details();
        let has_retry_left = details.attempt.is_some_and(|attempt| attempt <= self.retries);
        last.state() != RunState::Done && !details.is_repeat && (details.is_handed_back || has_retry_left)
    }

    /// Returns the number of the next attempt. Only a job with a limit begins to count.
    pub(super) fn attempt_after(&self, last: Option<&StoredRun>, coverage: Coverage) -> Option<u32> {
        let first = (self.retries > 0).then_some(1);
        match last.filter(|last| coverage != Coverage::Earlier && last.state() == RunState::Failed) {
            Some(last) if last.details().is_handed_back => last.details().attempt.or(first),
            Some(last) => last.details().attempt.map(|attempt| attempt.saturating_add(1)),
            None => first,
        }
    }

    /// Returns how long a counted retry must still wait, if `plan` is one.
    pub(super) fn backoff_before(&self, plan: &Plan, last: &StoredRun) -> Option<Backoff> {
        let attempt = last.details().attempt?;
        let is_retry = self.retries > 0 && !self.force && plan.details.attempt > Some(attempt);
        let window = match self.schedule.rule {
            Rule::Every(period) => period,
            _ => self.schedule.catch_up.unwrap_or_default(),
        };
        let delay = backoff::delay(attempt.saturating_sub(1), window).saturating_sub(last.ended_ago());
        (is_retry && !delay.is_zero() && self.has_waited_after != Some(attempt))
            .then_some(Backoff { attempt, delay })
    }
}
