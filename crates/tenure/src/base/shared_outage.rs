//! Decides when a failed request also fails those that wait behind it (bounded requests, R23 in `DESIGN.md`).
//!
//! It does so if it has timed out, and the store has answered no other request meanwhile. Otherwise the last of a
//! thousand callers would learn of an outage only after hundreds of timeouts.

use std::time::Duration;

use super::error::{Error, Result};
use super::time::Moment;

/// A failure that comes sooner is not shared. It may concern one connection, and it does not delay the queue.
const MIN_SHARED_FAILURE_TIME: Duration = Duration::from_millis(100);

/// The replies to the requests of one queue.
#[derive(Debug, Default)]
pub(crate) struct Replies {
    count: u64,
    last: Moment,
}

/// A request in flight.
pub(crate) struct Sent {
    at: Moment,
    earlier_replies: u64,
}

impl Replies {
    pub(crate) fn begin(&self, now: Moment) -> Sent {
        Sent { at: now, earlier_replies: self.count }
    }

    /// Records the result of a request. Returns the error for the waiting requests, if they must fail too.
    pub(crate) fn finish<T>(&mut self, sent: Sent, result: &Result<T>, now: Moment) -> Option<Error> {
        match result {
            Err(error) if error.is_outage() => {
                let is_shared = is_slow_outage(error, sent.at, now) && self.count == sent.earlier_replies;
                is_shared.then(|| not_sent(error))
            }
            _ => {
                self.count += 1;
                self.last = now;
                None
            }
        }
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// Returns when the store last answered.
    pub(crate) fn last(&self) -> Moment {
        self.last
    }
}

pub(crate) fn is_slow_outage(error: &Error, sent: Moment, now: Moment) -> bool {
    error.is_outage() && now.since(sent) >= MIN_SHARED_FAILURE_TIME
}

/// Returns the error for a request that was queued behind one which has revealed an outage.
pub(crate) fn not_sent(outage: &Error) -> Error {
    outage.clone().surely().prefixed("the request was not sent, because an earlier one failed: ")
}
