//! The holders, waiters and observers of one key.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::oneshot;

use super::MAX_QUEUE_LENGTH;
use super::store::mint;
use crate::base::error::Result;
use crate::base::key::Owner;
use crate::base::time::{Moment, handoff_ttl, refresh_interval};
use crate::contract::{AcquireRequest, Answer, Busy, Grant, LockEntry, Mode, Record, Renewed, Wake, Woken};
use crate::engine_common::admission;
use crate::engine_common::queue_limit::queue_full;

/// The complete state of one key.
#[derive(Default)]
pub(super) struct Queue {
    pub(super) holders: Vec<Entry>,
    pub(super) waiters: VecDeque<Entry>,
    /// The run record, and the time at which it was stored.
    pub(super) note: Option<(Record, Moment)>,
    pub(super) watchers: Vec<oneshot::Sender<()>>,
    /// No entry expires before this time. A key may have thousands of entries, so they are not scanned on every
    /// request.
    earliest_expiry: Moment,
}

/// A holder or a waiter.
pub(super) struct Entry {
    pub(super) owner: Owner,
    pub(super) mode: Mode,
    pub(super) ttl: Duration,
    pub(super) expires_at: Moment,
    /// The raw fencing token, or 0 for a waiter.
    pub(super) raw: u64,
    pub(super) host: String,
    pub(super) value: Vec<u8>,
    /// The channels that announce a handoff. There are several if the same acquire request was sent more than once.
    pub(super) mailboxes: Vec<oneshot::Sender<Grant>>,
}

impl Entry {
    pub(super) fn of(request: &AcquireRequest, host: String, expires_at: Moment, raw: u64) -> Entry {
        let AcquireRequest { owner, mode, ttl, .. } = *request;
        Entry { owner, mode, ttl, expires_at, raw, host, value: request.value.clone(), mailboxes: Vec::new() }
    }
}

/// Returns the entries that have not expired.
pub(super) fn live<'a>(
    entries: impl IntoIterator<Item = &'a Entry>,
    now: Moment,
) -> impl Iterator<Item = &'a Entry> {
    entries.into_iter().filter(move |entry| entry.expires_at > now)
}

/// Returns the expiry of a queue entry that is refreshed at `now`.
pub(super) fn queue_entry_expiry(ttl: Duration, now: Moment) -> Moment {
    now + refresh_interval(ttl) * 3
}

impl Queue {
    pub(super) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.holders.iter().chain(&self.waiters)
    }

    pub(super) fn position(&self, owner: Owner) -> Option<usize> {
        self.waiters.iter().position(|waiter| waiter.owner == owner)
    }

    /// Removes expired entries, and hands the lock to the waiters that are compatible with the remaining holders.
    pub(super) fn settle(&mut self, counter: &mut u64, now: Moment) {
        if self.earliest_expiry <= now {
            self.remove(|entry| entry.expires_at <= now);
            let ends = self.entries().map(|entry| entry.expires_at);
            self.earliest_expiry = ends.min().unwrap_or(Moment::from_nanos(u64::MAX));
        }
        loop {
            let held = self.holders.iter().map(|held| held.mode);
            let admitted = admission::admitted(held, self.waiters.iter().map(|waiter| waiter.mode));
            if admitted == 0 {
                break;
            }
            // A waiter that cannot be notified is skipped. That may make room for another, so the outer loop checks
            // again.
            for _ in 0..admitted {
                if let Some(head) = self.waiters.pop_front() {
                    self.hand_over(head, counter, now);
                }
            }
            self.notify_watchers();
        }
    }

    /// Removes the matching holders and waiters, and returns whether there were any.
    pub(super) fn remove(&mut self, should_remove: impl Fn(&Entry) -> bool) -> bool {
        let before = self.holders.len() + self.waiters.len();
        self.holders.retain(|held| !should_remove(held));
        self.waiters.retain(|waiter| !should_remove(waiter));
        let removed = self.holders.len() + self.waiters.len() < before;
        if removed {
            self.notify_watchers();
        }
        removed
    }

    pub(super) fn hold(&mut self, held: Entry) {
        self.earliest_expiry = self.earliest_expiry.min(held.expires_at);
        self.holders.push(held);
    }

    /// Appends a waiter to the queue, and returns its position.
    pub(super) fn join(&mut self, waiter: Entry) -> Result<usize> {
        if self.waiters.len() >= MAX_QUEUE_LENGTH {
            return Err(queue_full(MAX_QUEUE_LENGTH));
        }
        self.earliest_expiry = self.earliest_expiry.min(waiter.expires_at);
        self.waiters.push_back(waiter);
        self.notify_watchers();
        Ok(self.waiters.len() - 1)
    }

    /// Notifies a waiter and then grants it the lock. If the notification fails, the waiter is dropped from the queue.
    fn hand_over(&mut self, mut head: Entry, counter: &mut u64, now: Moment) {
        let ttl = handoff_ttl(head.ttl);
        let grant = Grant::found(*counter + 1, ttl);
        if head.mailboxes.drain(..).any(|mailbox| mailbox.send(grant).is_ok()) {
            self.hold(Entry { expires_at: now + ttl, raw: mint(counter), ..head });
        }
    }

    pub(super) fn renew(&mut self, lock_entry: &LockEntry, now: Moment) -> Renewed {
        if let Some(held) = self.holders.iter_mut().find(|held| held.owner == lock_entry.owner) {
            // A renewal never shortens the TTL, so a delayed request cannot undo a longer extension.
            held.expires_at = held.expires_at.max(now + lock_entry.term);
            return Renewed::Kept(held.expires_at.since(now));
        }
        let Some(position) = self.position(lock_entry.owner) else { return Renewed::Lost };
        let waiter = &mut self.waiters[position];
        waiter.expires_at = queue_entry_expiry(waiter.ttl, now);
        Renewed::Waiting(self.busy(Some(position), lock_entry.term, Wake::never(), now))
    }

    /// Handles an acquire request from the holder at index `held`.
    ///
    /// The holder gets a new value and a new fencing token, but keeps its expiry. If the mode differs, the lock is
    /// either converted atomically or left unchanged.
    pub(super) fn acquire_again(
        &mut self,
        held: usize,
        request: &AcquireRequest,
        counter: &mut u64,
        now: Moment,
    ) -> Answer {
        let others = self.holders.iter().enumerate().filter(|(index, _)| *index != held);
        if !admission::fits(others.map(|(_, other)| other.mode), request.mode) {
            let wake = self.watch();
            return Answer::Busy(self.busy(None, request.ttl, wake, now));
        }
        let holder = &mut self.holders[held];
        holder.mode = request.mode;
        holder.value.clone_from(&request.value);
        holder.raw = mint(counter);
        let grant = Grant::found(holder.raw, holder.expires_at.since(now));
        self.notify_watchers();
        Answer::Granted(grant)
    }

    pub(super) fn busy(&self, ahead: Option<usize>, ttl: Duration, wake: Wake, now: Moment) -> Busy {
        let ends = self.holders.iter().map(|held| held.expires_at.since(now));
        let ask_within = admission::ask_within(ahead, ends, ttl);
        let holder = self.holders.first().map(|held| held.host.clone());
        Busy { ahead, wake, ask_within, holder }
    }

    /// Notifies the key's observers.
    pub(super) fn notify_watchers(&mut self) {
        for watcher in self.watchers.drain(..) {
            // The observer may have gone away.
            let _ = watcher.send(());
        }
    }

    /// Returns a wakeup that resolves at the next change. It never resolves if the key has too many observers.
    pub(super) fn watch(&mut self) -> Wake {
        self.watchers.retain(|watcher| !watcher.is_closed());
        if self.watchers.len() >= MAX_QUEUE_LENGTH {
            return Wake::never();
        }
        let (sender, receiver) = oneshot::channel();
        self.watchers.push(sender);
        Wake::new(async move {
            match receiver.await {
                Ok(()) => Woken::Ask,
                Err(_) => std::future::pending().await,
            }
        })
    }

    /// Returns whether the key has no live entry, run record or observer, and can therefore be removed.
    pub(super) fn is_unused(&self, now: Moment) -> bool {
        self.entries().all(|entry| entry.expires_at <= now)
            && (self.note.is_none() || self.has_expired_record(now))
            && self.watchers.iter().all(oneshot::Sender::is_closed)
    }

    pub(super) fn has_expired_record(&self, now: Moment) -> bool {
        self.note.as_ref().is_some_and(|(record, stored)| record.is_expired(now.since(*stored)))
            && live(&self.holders, now).next().is_none()
    }
}
