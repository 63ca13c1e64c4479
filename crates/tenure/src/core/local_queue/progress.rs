//! What a queue knows about its acquisition, from the [`Report`]s that the acquisition sends.
//!
//! The progress is part of the queue's state and shares its mutex. A single attempt therefore either sees that the lock
//! is held when it joins, or is already a waiter when the report arrives.

use super::LocalQueue;
use super::timeout::Requests;
use crate::base::error::{Error, RestartWait, Result};
use crate::base::time::Moment;
use crate::contract::demand::Callers;
use crate::core::Core;
use crate::core::queue_entry::{Blocker, QueueEntry};
use crate::core::waiters::{Report, StoreWait, Waiters};

/// The progress of a queue's acquisition.
#[derive(Default)]
pub(super) struct Progress {
    /// What blocked the last attempt.
    blocker: Blocker,
    /// Set while the acquisition waits for a lock that the store has reported as held.
    store_wait: Option<StoreWait>,
    pub(super) requests: Requests,
    /// When the extension of a handoff began. It stays set if that fails, until the store answers the next request.
    pub(super) handed_off_at: Option<Moment>,
    /// The error of a server that grants no lock yet. It stays set until the store answers the next request.
    pub(super) delay: Option<Error>,
    place: Place,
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

impl LocalQueue {
    pub(crate) fn place(&self) -> Place {
        self.lock().progress.place()
    }
}

impl Progress {
    pub(super) fn blocker(&self) -> Blocker {
        self.entry().map_or_else(|| self.blocker.clone(), QueueEntry::blocker)
    }

    pub(super) fn forget_blocker(&mut self) {
        self.blocker = Blocker::default();
        self.delay = None;
    }

    /// Returns the restart wait that delays the acquisition, if there is one.
    pub(super) fn restart_wait(&self) -> Option<RestartWait> {
        self.delay.as_ref()?.restart_wait()
    }

    /// Fails if a single attempt would have to wait for a restarted server.
    pub(super) fn check_delay(&self, core: &Core) -> Result<()> {
        let is_active = |wait: RestartWait| !wait.is_first_server && core.background.now() < wait.ends_at;
        match &self.delay {
            Some(error) if error.restart_wait().is_some_and(is_active) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn place(&self) -> Place {
        match (self.place, self.entry()) {
            (Place::KeptUntil(_), Some(entry)) => Place::KeptUntil(entry.last_waiting_at()),
            (place, _) => place,
        }
    }

    pub(super) fn end_wait(&mut self) {
        self.place = self.place();
        self.store_wait = None;
    }

    /// Returns whether the acquisition has an entry in the store's queue.
    pub(super) fn is_queued(&self) -> bool {
        self.entry().is_some()
    }

    /// Returns whether the acquisition waits for another owner. Fails if the store has become unavailable during that
    /// wait.
    pub(super) fn waits_for_holder(&self) -> Result<bool> {
        match self.entry().and_then(QueueEntry::outage) {
            Some(error) => Err(error),
            None => Ok(self.store_wait.is_some()),
        }
    }

    fn entry(&self) -> Option<&QueueEntry> {
        match &self.store_wait {
            Some(StoreWait::Queued(entry)) => Some(entry),
            Some(StoreWait::Unqueued) | None => None,
        }
    }
}

impl Callers for LocalQueue {
    fn confirm(&self) -> bool {
        !self.is_empty()
    }
}

impl Waiters for LocalQueue {
    fn is_empty(&self) -> bool {
        self.lock().waiting.is_empty()
    }

    async fn all_left(&self) {
        while !self.is_empty() {
            self.waiter_left.notified().await;
        }
    }

    fn report(&self, report: Report<'_>) {
        let mut state = self.lock();
        match report {
            Report::Sent(owner, time) => {
                if state.progress.place != Place::NotTaken {
                    state.progress.place = Place::Lost;
                }
                state.progress.requests.owner = Some(owner);
                state.progress.requests.unanswered_since.get_or_insert(time);
            }
            Report::Answered { sent, error } => {
                let is_contended = error.is_some_and(Error::is_contended);
                state.progress.requests =
                    Requests { owner: None, unanswered_since: None, last_answered: Some(sent), is_contended };
                state.progress.handed_off_at = None;
                state.progress.delay = None;
                // An `Unavailable` reply still counts toward the time for which the policy waits.
                if !error.is_some_and(Error::is_unavailable) {
                    state.outage.end();
                }
                // An outage may have ended the last wait. Single attempts must not have to wait for that outage too, so
                // the cleanup counts only from this reply.
                if error.is_none() {
                    self.register_cleanup_if_empty(&mut state);
                }
            }
            Report::Blocked { blocker, wait } => {
                if let (Place::NotTaken, Some(StoreWait::Queued(entry))) = (state.progress.place, &wait) {
                    state.progress.place = Place::KeptUntil(entry.last_waiting_at());
                }
                state.progress.blocker = blocker;
                state.progress.store_wait = wait;
                self.dismiss_single_attempts(state, || Ok(None));
            }
            Report::Delayed(error) => {
                // The acquisition undoes or keeps whatever its request has left, so no caller has to.
                let error = error.clone().surely();
                state.progress.delay = Some(error.clone());
                state.outage.end();
                if !error.restart_wait().is_some_and(|wait| wait.is_first_server) {
                    self.dismiss_single_attempts(state, || Err(error.clone()));
                }
            }
            Report::Extending(began) => state.progress.handed_off_at = Some(began),
            Report::WaitEnded => state.progress.end_wait(),
            Report::AttemptFailed(error) => self.dismiss_single_attempts(state, || Err(error.clone())),
        }
    }
}
