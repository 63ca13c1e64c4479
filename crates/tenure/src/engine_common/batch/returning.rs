//! Predicts whether the callers of a batch send their next requests immediately, so that the next batch should wait.
//!
//! Callers that lock in a loop would otherwise split into two groups that alternate, which doubles the number of
//! commits. A wrong prediction costs a whole tick of the runtime's timer, which is longer than most batches take. So
//! the prediction rests on what the callers of the previous batches did, whether or not a batch waited for them.

use std::time::Duration;

use crate::base::time::Moment;

/// A batch's callers are prompt if they return within this time for each of them.
const TIME_PER_CALLER: Duration = Duration::from_micros(100);
/// So many consecutive batches must have had prompt callers. Unrelated requests rarely imitate that.
const PROMPT_BATCHES_TO_WAIT: u32 = 3;

#[derive(Default)]
pub(super) struct ReturningCallers {
    /// How many callers of the last batch have not returned.
    missing: usize,
    /// Until when they count as prompt.
    deadline: Moment,
    /// The number of consecutive batches whose callers all returned promptly.
    prompt_batches: u32,
}

impl ReturningCallers {
    /// Starts to count the callers of a batch that has just been answered.
    pub(super) fn expect(&mut self, callers: usize, started: Moment, now: Moment) {
        if self.missing > 0 {
            self.prompt_batches = 0;
        }
        self.missing = callers;
        // A wait of more than half a batch would cost more than it saves.
        let allowance = TIME_PER_CALLER * u32::try_from(callers).unwrap_or(u32::MAX);
        self.deadline = now + allowance.min(now.since(started) / 2);
    }

    /// Counts a new request as the return of a caller.
    pub(super) fn count_request(&mut self, now: Moment) {
        let Some(missing) = self.missing.checked_sub(1) else { return };
        self.missing = missing;
        if now > self.deadline {
            self.prompt_batches = 0;
        } else if missing == 0 {
            self.prompt_batches = self.prompt_batches.saturating_add(1);
        }
    }

    /// Returns until when the next batch should wait, or `None` if it should be sent now.
    pub(super) fn awaited_until(&self, now: Moment) -> Option<Moment> {
        let is_worth_waiting = self.missing > 0 && self.prompt_batches >= PROMPT_BATCHES_TO_WAIT;
        (is_worth_waiting && now < self.deadline).then_some(self.deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH_DURATION: Duration = Duration::from_millis(2);

    /// Answers a batch of four, of which `returning` callers return after `delay`. Returns whether the next batch
    /// would have waited for them.
    fn serve(callers: &mut ReturningCallers, now: &mut Moment, returning: usize, delay: Duration) -> bool {
        let started = *now;
        *now = started + BATCH_DURATION;
        callers.expect(4, started, *now);
        let is_awaited = callers.awaited_until(*now).is_some();
        *now = *now + delay;
        for _ in 0..returning {
            callers.count_request(*now);
        }
        is_awaited
    }

    #[test]
    fn a_batch_waits_only_for_callers_that_have_kept_returning_promptly() {
        for (returning, delay) in [(3, Duration::ZERO), (4, BATCH_DURATION)] {
            let mut callers = ReturningCallers::default();
            let mut now = Moment::default();
            let waits = [(); 5].map(|()| serve(&mut callers, &mut now, 4, TIME_PER_CALLER));
            assert_eq!(waits, [false, false, false, true, true]);
            assert_eq!(callers.awaited_until(now), None, "all callers have returned");

            let waits = [(); 3].map(|()| serve(&mut callers, &mut now, returning, delay));
            assert_eq!(waits, [true, false, false], "{returning} callers after {delay:?}");
        }
    }
}
