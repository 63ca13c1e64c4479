//! Decides how a wait ends whose timeout has passed: as a busy lock, or as an unresponsive store.
//!
//! The end of a caller's wait proves no outage, because a healthy store may just be slower than the caller is patient.
//! The error may still name the store as the likely cause, but only a failed connection makes it evidence of an outage.

use std::time::Duration;

use crate::base::error::{Error, ErrorKind};
use crate::base::key::Owner;
use crate::base::time::{DEFAULT_TIMEOUT, Moment};
use crate::core::Core;

/// How long a store that has not replied during a wait must have been silent before the timeout is blamed on it.
const MIN_SILENCE: Duration = Duration::from_millis(100);
/// The same for a store that has replied during the wait, as it does to each request of a waiter that polls.
const MIN_SILENCE_AFTER_REPLY: Duration = DEFAULT_TIMEOUT.checked_div(2).expect("the divisor is not zero");
/// A timeout that fires this late shows that the caller's runtime was stalled.
pub(super) const MIN_STALL: Duration = Duration::from_millis(20);

/// The progress of a queue's acquire requests.
#[derive(Clone, Copy, Default)]
pub(super) struct Requests {
    /// The owner of the latest request, while it is unanswered.
    pub(super) owner: Option<Owner>,
    /// When the oldest unanswered request was sent.
    pub(super) unanswered_since: Option<Moment>,
    /// When the latest request that got a reply was sent.
    pub(super) last_answered: Option<Moment>,
    /// Whether that reply reported contention inside the store.
    pub(super) is_contended: bool,
}

impl Requests {
    /// Returns the error for a wait that began at `began`, if the store is more likely to blame than a holder.
    pub(super) fn blame_store(self, core: &Core, began: Moment, timeout: Duration) -> Option<Error> {
        let is_silent =
            self.unanswered_since.is_some_and(|sent| core.background.now().since(sent) >= DEFAULT_TIMEOUT);
        if self.is_contended && !is_silent && core.store_events.connection_failure(began).is_none() {
            let what = format!("not granted within {timeout:?}, because of contention inside the store");
            return Some(Error::new(ErrorKind::Unavailable, what).advice("try again").inconclusive());
        }
        let last_step =
            self.owner.and_then(|owner| core.store_events.last_step(owner)).filter(|at| *at >= began);
        // The silence before the wait began belongs to another task's request.
        let silence =
            core.background.now().since(self.unanswered_since?.max(last_step.unwrap_or(began))).min(timeout);
        if let Some(error) = core.store_events.connection_failure(began) {
            return Some(error.prefixed(&format!("the engine did not answer within {timeout:?}: ")));
        }
        let has_replied = last_step.is_some() || self.last_answered.is_some_and(|sent| sent >= began);
        if silence < if has_replied { MIN_SILENCE_AFTER_REPLY } else { MIN_SILENCE } {
            return None;
        }
        Some(silence_error(timeout))
    }
}

/// Returns the error for a wait that ends while its handoff is being extended, if that is overdue.
pub(super) fn blame_extension(core: &Core, handed_off_at: Moment, timeout: Duration) -> Option<Error> {
    (core.background.now().since(handed_off_at) >= MIN_SILENCE_AFTER_REPLY).then(|| silence_error(timeout))
}

fn silence_error(timeout: Duration) -> Error {
    let error = Error::new(ErrorKind::Unavailable, format!("the engine did not answer within {timeout:?}"));
    error.advice("check that the server is running and reachable").inconclusive()
}
