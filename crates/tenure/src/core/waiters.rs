//! The interface between an [acquisition](super::acquire) and the local tasks for which it works.

use std::sync::Arc;

use super::queue_entry::{Blocker, QueueEntry};
use crate::base::error::Error;
use crate::base::key::Owner;
use crate::base::time::Moment;

/// The tasks for which one acquisition works.
pub(super) trait Waiters {
    /// Returns whether no task needs this acquisition, because they have left or other acquisitions serve them.
    fn is_surplus(&self) -> bool;

    /// Resolves when [`is_surplus`](Waiters::is_surplus) is true.
    fn surplus(&self) -> impl Future<Output = ()> + Send;

    /// Resolves when a single attempt waits that is newer than the last request which found the lock busy.
    fn new_single_attempt(&self) -> impl Future<Output = ()> + Send;

    fn report(&self, report: Report<'_>);
}

/// A step of an acquisition that concerns its waiters.
pub(super) enum Report<'a> {
    /// An acquire request is being sent.
    Sent(Owner, Moment),
    /// The store has replied at this time, possibly with an error.
    Answered { at: Moment, error: Option<&'a Error> },
    /// Another owner holds the lock. `wait` is set if the acquisition now waits.
    Blocked { blocker: Blocker, wait: Option<StoreWait> },
    /// The lock has been handed off to this entry, and its extension begins at this time.
    Extending(Arc<QueueEntry>, Moment),
    /// The server grants no lock yet, as this error's [`restart_wait`](Error::restart_wait) describes.
    Delayed(&'a Error),
    /// The acquisition no longer waits for that owner.
    WaitEnded,
    /// The acquisition begins to remove its entry at this time, and will then end.
    Leaving(Moment),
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
