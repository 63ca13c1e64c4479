//! The interface between an [acquisition](super::acquire) and the local tasks for which it works.

use std::sync::Arc;

use super::queue_entry::{Blocker, QueueEntry};
use crate::base::error::Error;
use crate::base::key::Owner;
use crate::base::time::Moment;

/// The tasks that wait for one acquisition.
pub(super) trait Waiters {
    fn is_empty(&self) -> bool;

    /// Resolves when no task waits.
    fn all_left(&self) -> impl Future<Output = ()> + Send;

    fn report(&self, report: Report<'_>);
}

/// A step of an acquisition that concerns its waiters.
pub(super) enum Report<'a> {
    /// An acquire request is being sent.
    Sent(Owner, Moment),
    /// The store has replied to the request that was sent at `sent`, possibly with an error.
    Answered { sent: Moment, error: Option<&'a Error> },
    /// Another owner holds the lock, which ends the single attempts. `wait` is set if the acquisition now waits.
    Blocked { blocker: Blocker, wait: Option<StoreWait> },
    /// The lock has been handed off, and its extension begins at this time.
    Extending(Moment),
    /// The server grants no lock yet, as this error's [`restart_wait`](Error::restart_wait) describes.
    Delayed(&'a Error),
    /// The acquisition no longer waits for that owner.
    WaitEnded,
    /// The single attempts fail with this error, while the other tasks keep waiting.
    AttemptFailed(&'a Error),
}

/// How an acquisition waits for a lock that another owner holds.
pub(super) enum StoreWait {
    /// It has an entry in the store's queue.
    Queued(Arc<QueueEntry>),
    /// It asks again after a wakeup or a delay.
    Unqueued,
}
