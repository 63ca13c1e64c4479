//! A waiter's entry in the store's queue, shared by its acquisition and the renewer.
//!
//! The renewer refreshes the entry and posts events to it. The acquisition is the only consumer, and a newer event
//! replaces one that it has not read. No other lock is taken while the entry's mutex is held.

use std::sync::MutexGuard;
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::error::Error;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::{Busy, LockEntry, Wake};

/// What the renewer has learned about a queue entry.
#[derive(Debug)]
pub(crate) enum EntryEvent {
    /// The entry holds the key, and the notification of the handoff was lost or has not arrived yet.
    Granted { sent: Moment, granted: Duration },
    /// The entry is still waiting. This carries the new wakeup that the acquisition requested.
    Waiting(Wake),
    /// The entry is no longer in the queue.
    Gone,
    /// The store has been unavailable for too long.
    Failed(Error),
}

/// What blocks a waiter, as reported in error messages.
#[derive(Clone, Debug, Default)]
pub(crate) struct Blocker {
    pub(crate) holder: Option<String>,
    pub(crate) ahead: Option<usize>,
}

/// An entry in the store's queue. The renewer refreshes it, and an acquisition waits on it.
#[derive(Debug)]
pub(crate) struct QueueEntry {
    pub(crate) lock_entry: LockEntry,
    state: Mutex<EntryState>,
    changed: Notify,
}

#[derive(Debug)]
struct EntryState {
    /// When the last request that found the entry waiting was sent. A handoff must have happened after that, so the
    /// lease's validity counts from there.
    last_waiting_at: Moment,
    /// How long the latest reply took.
    latency: Duration,
    blocker: Blocker,
    /// Whether the current wakeup has fired and needs a replacement.
    wants_wakeup: bool,
    event: Option<EntryEvent>,
    /// Why refreshes keep failing, until one succeeds.
    outage: Option<Error>,
}

impl QueueEntry {
    /// Returns the entry that a busy reply describes, and the wakeup to wait for.
    pub(super) fn new(lock_entry: LockEntry, sent: Moment, now: Moment, busy: Busy) -> (QueueEntry, Wake) {
        let blocker = Blocker { holder: busy.holder, ahead: busy.ahead };
        let state = EntryState {
            last_waiting_at: sent,
            latency: now.since(sent),
            blocker,
            wants_wakeup: false,
            event: None,
            outage: None,
        };
        (QueueEntry { lock_entry, state: Mutex::new(state), changed: Notify::new() }, busy.wake)
    }

    fn lock(&self) -> MutexGuard<'_, EntryState> {
        self.state.lock()
    }

    /// Called by the renewer when a refresh finds the entry still waiting.
    pub(crate) fn still_waiting(&self, sent: Moment, now: Moment, busy: Busy) {
        let wants_wakeup = {
            let mut state = self.lock();
            state.last_waiting_at = state.last_waiting_at.max(sent);
            state.latency = now.since(sent);
            state.blocker = Blocker { holder: busy.holder, ahead: busy.ahead };
            state.outage = None;
            std::mem::take(&mut state.wants_wakeup)
        };
        if wants_wakeup {
            self.notify(EntryEvent::Waiting(busy.wake));
        }
    }

    /// Called when the requests for this entry keep failing.
    pub(super) fn record_outage(&self, error: &Error) {
        self.lock().outage = Some(error.clone());
    }

    pub(super) fn outage(&self) -> Option<Error> {
        self.lock().outage.clone()
    }

    /// Requests the wakeup of the next reply, because the current one has fired.
    pub(super) fn request_wakeup(&self) {
        self.lock().wants_wakeup = true;
    }

    pub(crate) fn blocker(&self) -> Blocker {
        self.lock().blocker.clone()
    }

    pub(super) fn last_waiting_at(&self) -> Moment {
        self.lock().last_waiting_at
    }

    pub(super) fn latency(&self) -> Duration {
        self.lock().latency
    }

    pub(crate) fn notify(&self, event: EntryEvent) {
        self.lock().event = Some(event);
        self.changed.notify_one();
    }

    pub(super) async fn next_event(&self) -> EntryEvent {
        loop {
            if let Some(event) = self.lock().event.take() {
                return event;
            }
            self.changed.notified().await;
        }
    }
}
