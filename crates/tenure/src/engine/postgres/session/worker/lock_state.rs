//! What a worker knows about one lock: this client's holder, pending acquire requests and waiters. These types do no
//! I/O.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::sync::oneshot;

use super::{AnswerSender, Request};
use crate::base::key::{Key, Owner};
use crate::base::time::{Moment, handoff_ttl, refresh_interval};
use crate::contract::{AcquireRequest, Busy, Wake, Woken};
use crate::engine::postgres::session::backend::{Attempt, EntryKind};
use crate::engine_common::batch::Blocker;

/// This client's state for one lock ID.
#[derive(Default)]
pub(super) struct LockState {
    /// The owner that holds the lock, or that has a statement in flight which may acquire it.
    pub(super) taker: Option<Owner>,
    pub(super) held: Option<Held>,
    /// The pending acquire requests, at most one per owner.
    pub(super) acquires: HashMap<Owner, PendingAcquire>,
    pub(super) waiting: HashMap<Owner, Waiter>,
    /// No queue entry expires before this time. There may be thousands of entries, so they are not scanned earlier.
    pub(super) earliest_expiry: Option<Moment>,
    /// When the first waiter retries without a notification, and who that waiter is.
    pub(super) head_retry: Option<(Moment, Owner)>,
    /// The time of this lock's entry in the worker's timers.
    pub(super) scheduled_check: Option<Moment>,
}

/// A lock that this client holds.
#[derive(Debug)]
pub(super) struct Held {
    pub(super) owner: Owner,
    pub(super) key: Key,
    /// When the worker releases the lock, unless it is renewed first.
    pub(super) until: Moment,
}

/// An acquire request that has not completed.
pub(super) struct PendingAcquire {
    pub(super) request: AcquireRequest,
    pub(super) attempt: Attempt,
    /// When the latest attempt was sent.
    pub(super) sent: Moment,
    /// How many times the token counter has been raised for this request.
    pub(super) raises: u8,
    /// The caller's channel. It is `None` for a waiter's retry, whose grant is delivered through its wakeup.
    pub(super) reply: Option<AnswerSender>,
    /// The requests that arrived for this owner in the meantime.
    pub(super) deferred: VecDeque<Request>,
}

/// A queue entry of this client.
pub(super) struct Waiter {
    pub(super) request: AcquireRequest,
    pub(super) wake: Option<oneshot::Sender<Woken>>,
    /// When the entry expires, unless it is refreshed first.
    pub(super) expires_at: Moment,
}

impl LockState {
    pub(super) fn is_empty(&self) -> bool {
        self.taker.is_none() && self.acquires.is_empty() && self.waiting.is_empty()
    }

    /// Forgets an owner's lock or queue entry, and returns its key and which of the two it was.
    pub(super) fn remove(&mut self, owner: Owner) -> Option<(Key, EntryKind)> {
        let waiter = self.waiting.remove(&owner);
        let Some(held) = self.held.take_if(|held| held.owner == owner) else {
            return waiter.map(|waiter| (waiter.request.key, EntryKind::Queued));
        };
        // Another owner may now try to acquire the lock, because its request will be written after the release.
        self.taker = None;
        Some((held.key, EntryKind::Held))
    }

    /// Forgets a queue entry that the server no longer has, and wakes its waiter.
    pub(super) fn dismiss(&mut self, owner: Owner) {
        if let Some(mut waiter) = self.waiting.remove(&owner) {
            waiter.wake_to_refresh();
        }
    }

    /// Cancels the owner's timed retry, because it is retrying now or is no longer the first waiter.
    pub(super) fn cancel_head_retry(&mut self, owner: Owner) {
        self.head_retry = self.head_retry.filter(|(_, head)| *head != owner);
    }

    /// Returns the waiter whose timed retry is due, if any. Also forgets expired queue entries.
    pub(super) fn take_due_retry(&mut self, now: Moment) -> Option<Owner> {
        if self.earliest_expiry.is_some_and(|first| first <= now) {
            self.waiting.retain(|_, waiter| waiter.expires_at > now);
            self.earliest_expiry = self.waiting.values().map(|waiter| waiter.expires_at).min();
        }
        if self.taker.is_some() {
            // This client holds the lock or may be about to, so a retry would be useless.
            return None;
        }
        self.head_retry.take_if(|(at, _)| *at <= now).map(|(_, owner)| owner)
    }

    /// Returns when the lock expires, the first waiter retries or a queue entry expires, whichever comes first.
    pub(super) fn next_check(&self) -> Option<Moment> {
        let expiry = self.held.as_ref().map(|held| held.until);
        let head_retry = if self.taker.is_none() { self.head_retry.map(|(at, _)| at) } else { None };
        [expiry, head_retry, self.earliest_expiry].into_iter().flatten().min()
    }
}

impl Waiter {
    /// Makes the waiter refresh its queue entry.
    pub(super) fn wake_to_refresh(&mut self) {
        if let Some(wake) = self.wake.take() {
            let _ = wake.send(Woken::Ask);
        }
    }

    /// Creates a wakeup for the waiter, replacing any earlier one.
    pub(super) fn new_wake(&mut self) -> Wake {
        let (sender, receiver) = oneshot::channel();
        self.wake = Some(sender);
        Wake::new(async move {
            match receiver.await {
                Ok(woken) => woken,
                Err(_) => std::future::pending().await,
            }
        })
    }

    pub(super) fn busy(&self, blocker: Blocker, wake: Wake) -> Busy {
        let ask_within = refresh_interval(self.request.ttl);
        Busy { ahead: Some(blocker.ahead.unwrap_or_default()), wake, ask_within, holder: blocker.holder }
    }
}

impl PendingAcquire {
    pub(super) fn new(
        request: AcquireRequest,
        attempt: Attempt,
        reply: Option<AnswerSender>,
    ) -> PendingAcquire {
        PendingAcquire {
            request,
            attempt,
            sent: Moment::default(),
            raises: 0,
            reply,
            deferred: VecDeque::new(),
        }
    }

    /// Returns the TTL to request. A grant that no caller is waiting for is a handoff, which gets a short TTL so that a
    /// dead waiter cannot block the queue for long.
    pub(super) fn ttl(&self) -> Duration {
        if self.reply.is_some() { self.request.ttl } else { handoff_ttl(self.request.ttl) }
    }

    /// Schedules the release of whatever this request obtained.
    ///
    /// The release goes ahead of all deferred requests. If it followed a repeated acquire request, it would release the
    /// lock that the second caller was just granted.
    pub(super) fn undo(&mut self) {
        if !self.is_unwanted() {
            self.deferred.push_front(Request::Release(None));
        }
    }

    /// Returns whether a release or a revocation arrived while the request was pending.
    pub(super) fn is_unwanted(&self) -> bool {
        self.deferred.iter().any(|request| matches!(request, Request::Release(_) | Request::Revoke))
    }
}
