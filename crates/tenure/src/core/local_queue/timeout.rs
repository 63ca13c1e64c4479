//! Decides how a wait ends whose timeout has passed: as a busy lock, or as an unresponsive store.
//!
//! The end of a caller's wait proves no outage, because a healthy store may just be slower than the caller is patient.
//! The error may still name the store as the likely cause, but only a failed connection makes it evidence of an outage.

use std::time::Duration;

use super::state::State;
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

/// A request that the store has not answered.
#[derive(Clone, Copy)]
pub(super) struct Unanswered {
    /// The owner of the latest acquire request. A release has none.
    pub(super) owner: Option<Owner>,
    /// When the first of its attempts was sent.
    pub(super) since: Moment,
}

/// How the store has answered a queue's acquire requests.
#[derive(Clone, Copy, Default)]
pub(super) struct Replies {
    /// When the latest reply arrived.
    last_at: Option<Moment>,
    /// Whether it reported contention inside the store.
    is_contended: bool,
    /// The first acquisition since then that has ended without a reply.
    failed: Option<Unanswered>,
}

impl Replies {
    pub(super) fn note_reply(&mut self, at: Moment, is_contended: bool) {
        *self = Replies { last_at: Some(at), is_contended, failed: None };
    }

    pub(super) fn forget_failure(&mut self) {
        self.failed = None;
    }

    pub(super) fn note_failure(&mut self, request: Option<Unanswered>) {
        self.failed = self.failed.or(request);
    }
}

/// What the tasks of a queue have heard from the store.
#[derive(Clone, Copy)]
pub(super) struct Requests {
    pub(super) unanswered: Option<Unanswered>,
    replies: Replies,
}

impl Requests {
    pub(super) fn of(state: &State) -> Requests {
        let acquires = state.acquisitions.iter().filter_map(|progress| progress.unanswered);
        let mut unanswered = acquires.min_by_key(|request| request.since);
        if let Some(Unanswered { owner, since }) = state.replies.failed {
            unanswered = Some(Unanswered { owner: unanswered.map_or(owner, |request| request.owner), since });
        }
        // Tasks without an acquisition wait for a release of their own client.
        let release = state.releases.front().filter(|_| state.acquisitions.is_empty());
        let release = release.map(|release| Unanswered { owner: None, since: release.began });
        Requests { unanswered: unanswered.or(release), replies: state.replies }
    }

    /// Returns the error for a wait that began at `began`, if the store is more likely to blame than a holder.
    pub(super) fn blame_store(self, core: &Core, began: Moment, timeout: Duration) -> Option<Error> {
        let now = core.background.now();
        let is_silent = self.unanswered.is_some_and(|request| now.since(request.since) >= DEFAULT_TIMEOUT);
        if self.replies.is_contended && !is_silent && core.store_events.connection_failure(began).is_none() {
            let what = format!("not granted within {timeout:?}, because of contention inside the store");
            return Some(Error::new(ErrorKind::Unavailable, what).advice("try again").inconclusive());
        }
        let request = self.unanswered?;
        if let Some(error) = core.store_events.connection_failure(began) {
            return Some(error.prefixed(&format!("the engine did not answer within {timeout:?}: ")));
        }
        let last_step = request.owner.and_then(|owner| core.store_events.last_step(owner));
        let last_reply = last_step.max(self.replies.last_at).filter(|at| *at >= began);
        // The silence before the wait began belongs to another task's request.
        let silence = now.since(request.since.max(last_reply.unwrap_or(began))).min(timeout);
        let min_silence = if last_reply.is_some() { MIN_SILENCE_AFTER_REPLY } else { MIN_SILENCE };
        (silence >= min_silence).then(|| silence_error(timeout))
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
