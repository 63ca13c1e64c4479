//! A waiter's entry in the store's queue, as the acquisition and the renewer share it.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::engine::{Busy, Stake, Wake};
use crate::error::Error;
use crate::time::Moment;

/// What the renewer has learned about a queue entry.
#[derive(Debug)]
pub(crate) enum News {
    /// The entry holds the key: the notification was lost.
    Yours { sent: Moment, granted: Duration },
    /// The entry still waits; this is the new wake that the acquisition requested.
    Waiting(Wake),
    /// The entry is no longer in the queue.
    Gone,
    /// The engine has not replied for too long.
    Failed(Error),
}

/// What blocks a waiter, for messages.
#[derive(Clone, Debug, Default)]
pub(crate) struct Blocker {
    pub(crate) holder: Option<String>,
    pub(crate) ahead: Option<usize>,
}

/// An entry in the store's queue. The renewer refreshes it, and an acquisition waits on it.
#[derive(Debug)]
pub(crate) struct QueueEntry {
    pub(crate) stake: Stake,
    state: Mutex<EntryState>,
    changed: Notify,
}

#[derive(Debug)]
struct EntryState {
    /// When the last request with the reply *not yet* was sent. A hand-over happened after that, so its validity counts from
    /// there (R1).
    not_yet: Moment,
    blocker: Blocker,
    /// Whether the current wake has fired and needs a replacement.
    wants_wake: bool,
    news: Option<News>,
}

impl QueueEntry {
    /// The entry that a busy reply describes, and the wake to wait on.
    pub(super) fn new(stake: Stake, sent: Moment, busy: Busy) -> (QueueEntry, Wake) {
        let blocker = Blocker { holder: busy.holder, ahead: busy.ahead };
        let state = EntryState { not_yet: sent, blocker, wants_wake: false, news: None };
        (QueueEntry { stake, state: Mutex::new(state), changed: Notify::new() }, busy.wake)
    }

    fn lock(&self) -> MutexGuard<'_, EntryState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Called by the renewer when a refresh finds the entry still waiting.
    pub(crate) fn still_waiting(&self, sent: Moment, busy: Busy) {
        let wants_wake = {
            let mut state = self.lock();
            state.not_yet = state.not_yet.max(sent);
            state.blocker = Blocker { holder: busy.holder, ahead: busy.ahead };
            std::mem::take(&mut state.wants_wake)
        };
        if wants_wake {
            self.notify(News::Waiting(busy.wake));
        }
    }

    /// Requests the wake of the next reply, since the current one has fired.
    pub(super) fn want_wake(&self) {
        self.lock().wants_wake = true;
    }

    pub(crate) fn blocker(&self) -> Blocker {
        self.lock().blocker.clone()
    }

    pub(super) fn not_yet(&self) -> Moment {
        self.lock().not_yet
    }

    pub(crate) fn notify(&self, news: News) {
        self.lock().news = Some(news);
        self.changed.notify_one();
    }

    pub(super) async fn news(&self) -> News {
        loop {
            if let Some(news) = self.lock().news.take() {
                return news;
            }
            self.changed.notified().await;
        }
    }
}
