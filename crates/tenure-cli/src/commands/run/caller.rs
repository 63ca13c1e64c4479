//! The attempts of one invocation to begin its run-once job.
//!
//! The library fails a caller whose tick is overtaken after a fault has cost it its place in the queue. The command
//! retries failed calls, so it must apply that rule across them.

use std::cell::Cell;
use std::time::Duration;

use tenure::engine::Moment;
use tenure::{Begun, LastRun, Once, Tenure};

pub(super) struct Caller {
    job: Once,
    arrived: Moment,
    has_queue: bool,
    has_lost_place: Cell<bool>,
}

impl Caller {
    pub(super) fn new(job: Once, tenure: &Tenure) -> Caller {
        Caller {
            job,
            arrived: Moment::now(),
            has_queue: tenure.guarantees().fifo,
            has_lost_place: Cell::new(false),
        }
    }

    pub(super) async fn begin(&self, wait: Option<Duration>) -> tenure::Result<Begun> {
        let begun = match wait {
            Some(wait) => self.job.begin_within(wait).await,
            None => self.job.begin().await,
        };
        // An engine without a queue has no order that a failed call could disturb.
        if begun.is_err() && self.has_queue {
            self.lose_place();
        }
        begun
    }

    pub(super) fn lose_place(&self) {
        self.has_lost_place.set(true);
    }

    /// Returns whether a run has started since this caller arrived, and a fault has kept the caller from its turn.
    pub(super) fn was_overtaken_by(&self, run: &LastRun) -> bool {
        self.has_lost_place.get() && run.started_ago < Moment::now().since(self.arrived)
    }
}
