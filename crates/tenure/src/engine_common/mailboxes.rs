//! Mailboxes, in which this client's waiters receive the notification that a lock was handed to them.
//!
//! A mailbox also decides whether a handoff is delivered or released. It is opened before the request that joins the
//! queue is sent, and stays open for as long as its owner can use the lock. A notification without a mailbox therefore
//! belongs to an owner that is finished.
//!
//! # States
//!
//! | State of an owner | A grant notification | The owner leaves this state when |
//! | --- | --- | --- |
//! | Waiting | Is stored, and wakes the wakeup future | It accepts the lock, its entry is lost, its first wakeup is dropped, or it is released |
//! | Holding | Is ignored | It is released |
//! | Finished (no mailbox) | Releases the lock | Never |
//!
//! # Invariants
//!
//! - An owner becomes a holder or is finished under one mutex, so delivering a lock and releasing it exclude each
//!   other.
//! - A finished owner cannot become a holder: [`accept`](Mailboxes::accept) fails, and its wakeups never resolve.
//! - No reply ends the state of a holder. Replies and notifications have separate connections, so either may be stale.
//!
//! # Threads and cancellation
//!
//! Waiters and the engine's connection tasks share one mutex. Tasks are woken and grants are released only after it has
//! been unlocked. Dropping a waiter's first wakeup before it resolves finishes the owner, and releases any unread
//! grant. Dropping a later wakeup has no effect.

use std::collections::{BTreeMap, HashSet};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::base::error::Result;
use crate::base::key::{Key, Owner};
use crate::base::unpoisoned::Mutex;
use crate::contract::update::not_held;
use crate::contract::{Grant, LockEntry, Wake, Woken};

/// The key and owner of a grant that has no waiter in this client.
pub(crate) type Unwanted = (Key, Owner);
/// Releases such a grant.
pub(crate) type ReleaseUnwanted = Box<dyn Fn(Unwanted) + Send + Sync>;

/// The mailboxes of all waiters of a client.
pub(crate) struct Mailboxes {
    /// The prefix that precedes the key in a notification.
    prefix: String,
    state: Mutex<State>,
    /// The number of waiters, readable without the mutex.
    count: AtomicUsize,
    /// Whether `state` knows any owner, readable without the mutex.
    is_used: AtomicBool,
    next_id: AtomicU64,
    release_unwanted: ReleaseUnwanted,
}

#[derive(Default)]
struct State {
    /// The map is ordered, so that a simulation wakes the waiters in the same order in every run.
    waiting: BTreeMap<Owner, Mailbox>,
    holding: HashSet<Owner>,
}

struct Mailbox {
    /// Distinguishes a mailbox from an earlier one of the same owner.
    id: u64,
    key: Key,
    notification: Option<Woken>,
    /// The waker of the wakeup that was polled last.
    waker: Option<Waker>,
}

/// A registered mailbox. As a future, it resolves with the next notification.
pub(crate) struct Registration {
    mailboxes: Arc<Mailboxes>,
    owner: Owner,
    id: u64,
    /// This is true only for the first wakeup of a queue entry, and only until it resolves.
    finishes_on_drop: bool,
}

impl Mailboxes {
    pub(crate) fn new(prefix: &str, release_unwanted: ReleaseUnwanted) -> Mailboxes {
        Mailboxes {
            prefix: prefix.to_owned(),
            state: Mutex::default(),
            count: AtomicUsize::new(0),
            is_used: AtomicBool::new(false),
            next_id: AtomicU64::new(1),
            release_unwanted,
        }
    }

    /// Runs `change` under the mutex, and updates the fields that are read without it.
    ///
    /// If `change` removes a mailbox, it must return that mailbox, so that it is dropped outside the mutex. Its waker
    /// may be the last reference to a task that owns another mailbox.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        self.count.store(state.waiting.len(), Ordering::Release);
        self.is_used.store(!state.waiting.is_empty() || !state.holding.is_empty(), Ordering::Release);
        result
    }

    /// The number of waiters.
    pub(crate) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Opens a mailbox. Call this before sending the request that joins the queue.
    pub(crate) fn register(self: &Arc<Self>, key: &Key, owner: Owner) -> Registration {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mailbox = Mailbox { id, key: key.clone(), notification: None, waker: None };
        self.update(|state| state.waiting.insert(owner, mailbox));
        Registration { mailboxes: self.clone(), owner, id, finishes_on_drop: true }
    }

    /// Returns another wakeup for a waiter, to replace one that has resolved with `Ask`. For an owner that does not
    /// wait, it never resolves.
    pub(crate) fn listen_again(self: &Arc<Self>, owner: Owner) -> Wake {
        match self.update(|state| Some(state.waiting.get(&owner)?.id)) {
            Some(id) => {
                Wake::new(Registration { mailboxes: self.clone(), owner, id, finishes_on_drop: false })
            }
            None => Wake::never(),
        }
    }

    /// Makes a waiter a holder, so that no notification releases its lock. Returns false if the owner has no mailbox,
    /// because it is finished or has never waited.
    pub(crate) fn accept(&self, owner: Owner) -> bool {
        if !self.is_used.load(Ordering::Acquire) {
            return false;
        }
        let (_mailbox, is_holder) =
            self.update(|state| (state.accept(owner), state.holding.contains(&owner)));
        is_holder
    }

    /// Accepts the lock for a waiter that is about to fetch its token, and fails if that waiter is finished. The
    /// release of its handoff may then be in flight.
    pub(crate) fn check_not_finished(&self, entry: &LockEntry) -> Result<()> {
        // An owner that has its token may have been granted the lock without ever waiting.
        if self.accept(entry.owner) || entry.raw.is_some() { Ok(()) } else { Err(not_held()) }
    }

    /// Finishes a waiter whose queue entry the store no longer has. A holder stays one, because the reply may be older
    /// than its grant.
    pub(crate) fn entry_lost(&self, owner: Owner) {
        if self.count() > 0 {
            self.update(|state| state.waiting.remove(&owner));
        }
    }

    /// Finishes an owner that is being released.
    pub(crate) fn finish(&self, owner: Owner) {
        if self.is_used.load(Ordering::Acquire) {
            self.update(|state| {
                state.holding.remove(&owner);
                state.waiting.remove(&owner)
            });
        }
    }

    /// Makes all waiters refresh their queue entries, because notifications may have been lost.
    pub(crate) fn ask_all(&self) {
        let ask = |mailbox: &mut Mailbox| mailbox.notify(Woken::Ask);
        let wakers: Vec<Waker> = self.update(|state| state.waiting.values_mut().filter_map(ask).collect());
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Handles a notification.
    ///
    /// Fencing tokens must increase, so a raw token that is not above the connection's `minimum` is not delivered as a
    /// grant. The owner instead refreshes its queue entry, finds that it holds the lock, and requests a new token.
    pub(crate) fn deliver(&self, payload: &[u8], minimum: u64) {
        let Some((owner, grant, lock_name)) = parse_notification(payload) else { return };
        let notification = if grant.raw > minimum { Woken::Granted(grant) } else { Woken::Ask };
        let (waker, is_finished) = self.update(|state| match state.waiting.get_mut(&owner) {
            Some(mailbox) => (mailbox.notify(notification), false),
            None => (None, !state.holding.contains(&owner)),
        });
        if let Some(waker) = waker {
            waker.wake();
        }
        if is_finished && let Some(Ok(key)) = lock_name.strip_prefix(self.prefix.as_str()).map(Key::new) {
            (self.release_unwanted)((key, owner));
        }
    }
}

impl State {
    /// Makes a waiter a holder, and returns the mailbox that it no longer needs.
    fn accept(&mut self, owner: Owner) -> Option<Mailbox> {
        let mailbox = self.waiting.remove(&owner)?;
        self.holding.insert(owner);
        Some(mailbox)
    }
}

impl Mailbox {
    /// Stores a notification, and returns the waker to call. A stored grant is never replaced.
    fn notify(&mut self, notification: Woken) -> Option<Waker> {
        if !matches!(self.notification, Some(Woken::Granted(_))) {
            self.notification = Some(notification);
        }
        self.waker.take()
    }
}

impl Registration {
    pub(crate) fn into_wake(self) -> Wake {
        Wake::new(self)
    }
}

impl Future for Registration {
    type Output = Woken;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Woken> {
        let woken = self.mailboxes.update(|state| {
            // If the mailbox is gone, the wait has ended in another way, and this future never resolves.
            let mailbox = state.waiting.get_mut(&self.owner).filter(|mailbox| mailbox.id == self.id)?;
            let notification = mailbox.notification.take();
            match notification {
                None => mailbox.waker = Some(cx.waker().clone()),
                Some(Woken::Ask) => {}
                // Storing the notification has taken the waker, so this mailbox can be dropped here.
                Some(Woken::Granted(_)) => drop(state.accept(self.owner)),
            }
            notification
        });
        let Some(woken) = woken else { return Poll::Pending };
        self.finishes_on_drop = false;
        Poll::Ready(woken)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if !self.finishes_on_drop {
            return;
        }
        let finished = self.mailboxes.update(|state| {
            state.waiting.get(&self.owner).filter(|mailbox| mailbox.id == self.id)?;
            Some((state.waiting.remove(&self.owner)?, state.holding.contains(&self.owner)))
        });
        // A holder has a mailbox too while it repeats its acquire request.
        if let Some((Mailbox { key, notification: Some(Woken::Granted(_)), .. }, false)) = finished {
            (self.mailboxes.release_unwanted)((key, self.owner));
        }
    }
}

/// Parses a notification: `g1:<owner>:<raw token>:<TTL in ms>:<prefix><key>`.
fn parse_notification(payload: &[u8]) -> Option<(Owner, Grant, &str)> {
    let mut fields = std::str::from_utf8(payload).ok()?.strip_prefix("g1:")?.splitn(4, ':');
    let owner = fields.next()?.parse().ok()?;
    let raw = fields.next()?.parse().ok().filter(|raw| *raw < crate::Token::RAW_END)?;
    let ttl = Duration::from_millis(fields.next()?.parse().ok()?);
    Some((owner, Grant::found(raw, ttl), fields.next()?))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    type Releases = Arc<Mutex<Vec<Unwanted>>>;

    /// Returns mailboxes, the grants that they have released, and a key and an owner to wait with.
    fn mailboxes() -> (Arc<Mailboxes>, Releases, Key, Owner) {
        let released = Releases::default();
        let sink = released.clone();
        let mailboxes = Mailboxes::new("p:", Box::new(move |unwanted| sink.lock().push(unwanted)));
        (Arc::new(mailboxes), released, Key::new("a:b").unwrap(), Owner::from_id(7))
    }

    fn poll(wake: &mut (impl Future<Output = Woken> + Unpin)) -> Option<Woken> {
        wake.now_or_never()
    }

    fn message(owner: Owner) -> Vec<u8> {
        format!("g1:{owner}:1000:3000:p:a:b").into_bytes()
    }

    const GRANT: Grant = Grant::found(1000, Duration::from_secs(3));

    #[test]
    fn a_message_reaches_its_mailbox_and_is_consumed_once() {
        let (mailboxes, released, key, owner) = mailboxes();
        let mut wake = mailboxes.register(&key, owner).into_wake();
        assert_eq!(poll(&mut wake), None);
        mailboxes.deliver(&message(owner), 999);
        assert_eq!(poll(&mut wake), Some(Woken::Granted(GRANT)));
        assert_eq!(mailboxes.count(), 0);
        drop(wake);
        assert!(released.lock().is_empty());
    }

    #[test]
    fn a_grant_without_a_waiter_is_released() {
        let (mailboxes, released, key, owner) = mailboxes();
        mailboxes.deliver(&message(owner), 0);
        assert_eq!(released.lock().drain(..).collect::<Vec<_>>(), [(key.clone(), owner)]);
        // The wakeup is dropped before its grant is read.
        let wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.deliver(&message(owner), 0);
        drop(wake);
        assert_eq!(released.lock().drain(..).collect::<Vec<_>>(), [(key.clone(), owner)]);
        // The owner has sent its own release, so no second one is needed.
        let wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.deliver(&message(owner), 0);
        mailboxes.finish(owner);
        drop(wake);
        assert!(released.lock().is_empty());
    }

    #[test]
    fn a_notification_after_the_reply_releases_nothing() {
        let (mailboxes, released, key, owner) = mailboxes();
        let wake = mailboxes.register(&key, owner).into_wake();
        assert!(mailboxes.accept(owner));
        drop(wake);
        mailboxes.deliver(&message(owner), 0);
        assert!(released.lock().is_empty());
        // A grant that is notified after its owner has left is released.
        let wake = mailboxes.register(&key, owner).into_wake();
        assert!(mailboxes.accept(owner));
        mailboxes.finish(owner);
        drop(wake);
        mailboxes.deliver(&message(owner), 0);
        assert_eq!(released.lock().len(), 1);
    }

    #[test]
    fn no_repeated_notification_and_no_stale_reply_releases_a_held_lock() {
        let (mailboxes, released, key, owner) = mailboxes();
        let mut wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.deliver(&message(owner), 0);
        assert_eq!(poll(&mut wake), Some(Woken::Granted(GRANT)));
        mailboxes.deliver(&message(owner), 0);
        mailboxes.entry_lost(owner);
        mailboxes.deliver(&message(owner), 0);
        assert!(released.lock().is_empty());
    }

    #[test]
    fn a_finished_owner_cannot_accept_the_lock() {
        let (mailboxes, released, key, owner) = mailboxes();
        let mut wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.entry_lost(owner);
        assert!(!mailboxes.accept(owner));
        mailboxes.deliver(&message(owner), 0);
        assert_eq!(poll(&mut wake), None);
        assert_eq!(released.lock().len(), 1);
    }

    #[test]
    fn a_wakeup_from_a_reply_that_preceded_the_hint_still_fires() {
        let (mailboxes, _, key, owner) = mailboxes();
        let mut first = mailboxes.register(&key, owner).into_wake();
        let mut second = mailboxes.listen_again(owner);
        mailboxes.ask_all();
        assert_eq!(poll(&mut first), Some(Woken::Ask));
        mailboxes.deliver(&message(owner), 0);
        assert_eq!(poll(&mut second), Some(Woken::Granted(GRANT)));
    }

    #[test]
    fn a_token_not_above_the_minimum_is_not_a_grant() {
        let (mailboxes, released, key, owner) = mailboxes();
        let mut wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.deliver(&message(owner), 1000);
        assert_eq!(poll(&mut wake), Some(Woken::Ask));
        // The owner may already be requesting a larger token, and a release would arrive after that request.
        assert!(released.lock().is_empty());
    }

    #[test]
    fn dropping_a_later_wakeup_releases_nothing() {
        let (mailboxes, released, key, owner) = mailboxes();
        let mut first = mailboxes.register(&key, owner).into_wake();
        mailboxes.ask_all();
        assert_eq!(poll(&mut first), Some(Woken::Ask));
        // The notification arrives, followed by the late reply to an earlier refresh. The wakeup in that reply is
        // dropped, because a later refresh has already reported the grant.
        mailboxes.deliver(&message(owner), 0);
        drop(mailboxes.listen_again(owner));
        assert!(released.lock().is_empty());
        assert_eq!(poll(&mut mailboxes.listen_again(owner)), Some(Woken::Granted(GRANT)));
    }

    #[test]
    fn after_a_reconnect_waiters_refresh_and_wait_again() {
        let (mailboxes, released, key, owner) = mailboxes();
        let mut first = mailboxes.register(&key, owner).into_wake();
        assert_eq!(poll(&mut mailboxes.listen_again(owner)), None);
        mailboxes.ask_all();
        assert_eq!(poll(&mut first), Some(Woken::Ask));
        drop(first);
        drop(mailboxes.listen_again(owner)); // Dropping a later wakeup leaves the mailbox open.
        let mut second = mailboxes.listen_again(owner);
        mailboxes.deliver(&message(owner), 0);
        assert_eq!(poll(&mut second), Some(Woken::Granted(GRANT)));
        assert!(released.lock().is_empty());
    }

    #[test]
    fn foreign_messages_are_ignored() {
        let (mailboxes, released, ..) = mailboxes();
        for text in ["", "g1:", "p1", "g1:zz:1:1:p:a", "g2:0000"] {
            mailboxes.deliver(text.as_bytes(), 0);
        }
        assert!(released.lock().is_empty());
    }
}
