//! What a queue knows about each of its acquisitions, from the [`Report`]s that they send.
//!
//! The progress is part of the queue's state and shares its mutex. A single attempt therefore either sees that the lock
//! is held when it joins, or already waits when the report arrives.

use std::sync::Arc;

use super::state::State;
use super::timeout::Unanswered;
use crate::base::error::Error;
use crate::base::time::Moment;
use crate::core::queue_entry::QueueEntry;
use crate::core::releases::PendingRelease;
use crate::core::waiters::{Report, StoreWait};

/// The progress of one acquisition.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) id: u64,
    pub(super) stage: Stage,
    /// Whether the store has found the lock busy for it.
    pub(super) was_blocked: bool,
    pub(super) unanswered: Option<Unanswered>,
    /// The last task that had joined when the latest request was sent.
    asked_for: u64,
    /// When the extension of a handoff began. It stays set if that fails, until the store answers the next request.
    pub(super) handed_off_at: Option<Moment>,
    /// The error of a server that grants no lock yet. It stays set until the store answers the next request.
    pub(super) delay: Option<Error>,
    /// Whether it must end without a grant. This and `cleanup` are [derived](State::settle).
    pub(super) is_surplus: bool,
    pub(super) cleanup: Option<PendingRelease>,
}

#[derive(Default)]
pub(super) enum Stage {
    /// A request is in flight, or about to be sent.
    #[default]
    Asking,
    /// The lock is held, and the acquisition asks again after a wakeup or a delay.
    Polling,
    /// It has an entry in the store's queue.
    Queued(Arc<QueueEntry>),
    /// That entry has become the lock, which is being extended.
    Extending(Arc<QueueEntry>),
    /// It is removing its entry, and will then end.
    Leaving,
}

/// What has become of the first place that a private queue took in the store's queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Place {
    #[default]
    NotTaken,
    /// The store still had the entry when a request of this time arrived.
    KeptUntil(Moment),
    /// The acquisition had to start again.
    Lost,
}

impl Progress {
    pub(super) fn new(id: u64) -> Progress {
        Progress { id, ..Progress::default() }
    }

    pub(super) fn entry(&self) -> Option<&QueueEntry> {
        match &self.stage {
            Stage::Queued(entry) | Stage::Extending(entry) => Some(entry),
            Stage::Asking | Stage::Polling | Stage::Leaving => None,
        }
    }

    pub(super) fn is_leaving(&self) -> bool {
        matches!(self.stage, Stage::Leaving)
    }

    /// Returns whether the next reply may yield a hold, without a release by another owner.
    pub(super) fn may_be_granted_soon(&self) -> bool {
        matches!(self.stage, Stage::Asking | Stage::Extending(_))
    }
}

impl State {
    pub(super) fn current_place(&self) -> Place {
        match (self.place, self.entry()) {
            (Place::KeptUntil(_), Some(entry)) => Place::KeptUntil(entry.last_waiting_at()),
            (place, _) => place,
        }
    }

    /// Applies a report of the acquisition with this ID.
    pub(super) fn record(&mut self, id: u64, report: Report<'_>) {
        self.place = self.current_place();
        let Some(index) = self.acquisitions.iter().position(|progress| progress.id == id) else { return };
        let progress = &mut self.acquisitions[index];
        match report {
            Report::Sent(owner, time) => {
                if self.place != Place::NotTaken {
                    self.place = Place::Lost;
                }
                let since = progress.unanswered.map_or(time, |earlier| earlier.since);
                progress.unanswered = Some(Unanswered { owner: Some(owner), since });
                progress.asked_for = self.tasks.last_id();
            }
            Report::Answered { at, error } => {
                progress.unanswered = None;
                progress.handed_off_at = None;
                progress.delay = None;
                self.replies.note_reply(at, error.is_some_and(Error::is_contended));
                // An `Unavailable` reply still counts toward the time for which the policy waits.
                if !error.is_some_and(Error::is_unavailable) {
                    self.outage.end();
                }
            }
            Report::Blocked { blocker, wait } => {
                progress.was_blocked = true;
                progress.stage = match wait {
                    Some(StoreWait::Queued(entry)) => Stage::Queued(entry),
                    Some(StoreWait::Unqueued) => Stage::Polling,
                    None => Stage::Asking,
                };
                if let (Place::NotTaken, Some(entry)) = (self.place, progress.entry()) {
                    self.place = Place::KeptUntil(entry.last_waiting_at());
                }
                self.busy_up_to = self.busy_up_to.max(progress.asked_for);
                self.blocker = blocker;
                self.window.shrink_to_one();
            }
            Report::Delayed(error) => {
                // The acquisition undoes or keeps whatever its request has left, so no caller has to.
                let error = error.clone().surely();
                if !error.restart_wait().is_some_and(|wait| wait.is_first_server) {
                    self.tasks.fail_single_attempts(&error);
                }
                progress.delay = Some(error);
                self.outage.end();
            }
            Report::Extending(entry, began) => {
                progress.stage = Stage::Extending(entry);
                progress.handed_off_at = Some(began);
                // If a task leaves now, an acquisition that still waits is the surplus one.
                self.acquisitions[..=index].rotate_right(1);
            }
            Report::Leaving(since) => {
                progress.stage = Stage::Leaving;
                progress.unanswered = Some(Unanswered { owner: None, since });
            }
            Report::WaitEnded if progress.is_leaving() => progress.unanswered = None,
            Report::WaitEnded => progress.stage = Stage::Asking,
            Report::AttemptFailed(error) => self.tasks.fail_single_attempts(error),
        }
    }
}
