//! Mailboxes, in which this client's waiters receive the notification that a key was handed over.
//!
//! A mailbox is registered before the claim that joins the queue is sent, so a notification cannot arrive too early. A grant that
//! has no waiter any more is released.

use std::collections::{HashMap, HashSet};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::engine::{Grant, Wake, Woken};
use crate::key::{Key, Owner};

/// The key and owner of a hold that has no waiter in this client.
pub(in crate::engine) type Unwanted = (Key, Owner);
/// Releases such a hold.
pub(in crate::engine) type ReleaseUnwanted = Box<dyn Fn(Unwanted) + Send + Sync>;

pub(in crate::engine) struct Mailboxes {
    prefix: String,
    state: Mutex<State>,
    /// The number of mailboxes, readable without the lock.
    count: AtomicUsize,
    /// Whether `state` knows any owner, readable without the lock.
    is_used: AtomicBool,
    next_id: AtomicU64,
    release_unwanted: ReleaseUnwanted,
}

#[derive(Default)]
struct State {
    boxes: HashMap<Owner, Mailbox>,
    /// Waiters that learned of their hold from a reply. A notification of the same grant may still be in flight, and may arrive
    /// late if it has its own connection.
    replied: HashSet<Owner>,
}

struct Mailbox {
    /// Distinguishes a mailbox from an earlier one of the same owner.
    id: u64,
    key: Key,
    notification: Option<Woken>,
    listener: Listener,
}

enum Listener {
    /// A wake future exists; it was polled if there is a waker.
    Listens(Option<Waker>),
    /// The wake resolved with `Ask`; the owner still waits, but has no future at the moment.
    Asked,
}

/// A registered mailbox, which is closed on drop.
pub(in crate::engine) struct Registration {
    mailboxes: Arc<Mailboxes>,
    owner: Owner,
    id: u64,
    /// Whether dropping closes the mailbox: false for later wakes of the same queue entry.
    closes: bool,
    ended: bool,
}

impl Mailboxes {
    pub(in crate::engine) fn new(prefix: &str, release_unwanted: ReleaseUnwanted) -> Mailboxes {
        Mailboxes {
            prefix: prefix.to_owned(),
            state: Mutex::default(),
            count: AtomicUsize::new(0),
            is_used: AtomicBool::new(false),
            next_id: AtomicU64::new(1),
            release_unwanted,
        }
    }

    /// `change` returns a mailbox that it removes, so that it is dropped outside the lock: its waker may be the last reference to
    /// a task that has a mailbox, too.
    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut state);
        self.count.store(state.boxes.len(), Ordering::Release);
        self.is_used.store(!state.boxes.is_empty() || !state.replied.is_empty(), Ordering::Release);
        result
    }

    /// The number of waiters.
    pub(in crate::engine) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Opens a mailbox.
    pub(in crate::engine) fn register(self: &Arc<Self>, key: &Key, owner: Owner) -> Registration {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mailbox = Mailbox { id, key: key.clone(), notification: None, listener: Listener::Listens(None) };
        self.change(|state| state.boxes.insert(owner, mailbox));
        Registration { mailboxes: self.clone(), owner, id, closes: true, ended: false }
    }

    /// Returns another wake for a waiter whose previous wake resolved with `Ask`.
    pub(in crate::engine) fn listen_again(self: &Arc<Self>, owner: Owner) -> Wake {
        self.change(|state| match state.boxes.get_mut(&owner) {
            Some(Mailbox { id, listener: listener @ Listener::Asked, .. }) => {
                *listener = Listener::Listens(None);
                Wake::new(Registration {
                    mailboxes: self.clone(),
                    owner,
                    id: *id,
                    closes: false,
                    ended: false,
                })
            }
            _ => Wake::never(),
        })
    }

    /// Closes the mailbox of an owner that learned of its hold from a reply, so that a late notification of the same grant does
    /// not release the hold.
    pub(in crate::engine) fn granted(&self, owner: Owner) {
        if self.count() > 0 {
            self.change(|state| state.boxes.remove(&owner).inspect(|_| _ = state.replied.insert(owner)));
        }
    }

    /// Closes the mailbox of an owner whose acquisition is over.
    pub(in crate::engine) fn forget(&self, owner: Owner) {
        if self.is_used.load(Ordering::Acquire) {
            self.change(|state| (state.replied.remove(&owner), state.boxes.remove(&owner)));
        }
    }

    /// Makes all waiters refresh their queue entries: notifications may have been lost.
    pub(in crate::engine) fn ask_all(&self) {
        let ask = |mailbox: &mut Mailbox| mailbox.notify(Woken::Ask);
        let wakers: Vec<Waker> = self.change(|state| state.boxes.values_mut().filter_map(ask).collect());
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Handles a notification. A number not above the connection's `minimum` is no grant (R6): the owner then refreshes its queue
    /// entry, finds that it holds the key, and requests a new number. That hold is not released here: the owner's request may
    /// already be in flight, and a release after it would end a hold that is in use.
    pub(in crate::engine) fn deliver(&self, payload: &[u8], minimum: u64) {
        let Some((owner, grant, lock)) = read(payload) else { return };
        let notification = if grant.raw > minimum { Woken::Granted(grant) } else { Woken::Ask };
        let (waker, is_unwanted) = self.change(|state| match state.boxes.get_mut(&owner) {
            Some(mailbox) => (mailbox.notify(notification), false),
            // A grant is notified only once.
            None => (None, !state.replied.remove(&owner)),
        });
        if let Some(waker) = waker {
            waker.wake();
        }
        if is_unwanted && let Some(Ok(key)) = lock.strip_prefix(self.prefix.as_str()).map(Key::new) {
            (self.release_unwanted)((key, owner));
        }
    }
}

impl Mailbox {
    fn notify(&mut self, notification: Woken) -> Option<Waker> {
        match (&mut self.listener, notification) {
            // The owner is already refreshing, and the reply will show any grant.
            (Listener::Asked, Woken::Ask) => None,
            (Listener::Asked, Woken::Granted(_)) => {
                self.notification = Some(notification);
                None
            }
            (Listener::Listens(waker), _) => {
                if !matches!(self.notification, Some(Woken::Granted(_))) {
                    self.notification = Some(notification);
                }
                waker.take()
            }
        }
    }
}

impl Registration {
    pub(in crate::engine) fn into_wake(self) -> Wake {
        Wake::new(self)
    }
}

impl Future for Registration {
    type Output = Woken;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Woken> {
        let woken = self.mailboxes.change(|state| {
            // Without its mailbox the claim was settled otherwise.
            let mailbox = state.boxes.get_mut(&self.owner).filter(|mailbox| mailbox.id == self.id)?;
            let notification = mailbox.notification.take();
            match notification {
                None => mailbox.listener = Listener::Listens(Some(cx.waker().clone())),
                Some(Woken::Ask) => mailbox.listener = Listener::Asked,
                Some(Woken::Granted(_)) => drop(state.boxes.remove(&self.owner)),
            }
            notification
        });
        self.ended |= woken.is_some();
        woken.map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if self.ended {
            return;
        }
        let closed = self.mailboxes.change(|state| {
            let mailbox = state.boxes.get_mut(&self.owner).filter(|mailbox| mailbox.id == self.id)?;
            if !self.closes {
                // An unread grant is kept: the owner may have learned of it from a refresh, and be using it.
                mailbox.listener = Listener::Asked;
                return None;
            }
            state.boxes.remove(&self.owner)
        });
        if let Some(Mailbox { key, notification: Some(Woken::Granted(_)), .. }) = closed {
            (self.mailboxes.release_unwanted)((key, self.owner));
        }
    }
}

/// Reads a notification: `g1:<owner>:<raw>:<term ms>:<physical name of the lock>`.
fn read(payload: &[u8]) -> Option<(Owner, Grant, &str)> {
    let mut fields = std::str::from_utf8(payload).ok()?.strip_prefix("g1:")?.splitn(4, ':');
    let owner = fields.next()?.parse().ok()?;
    let raw = fields.next()?.parse().ok().filter(|raw| *raw < crate::Token::RAW_END)?;
    let term = Duration::from_millis(fields.next()?.parse().ok()?);
    Some((owner, Grant { raw, term, made: false }, fields.next()?))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    type Returned = Arc<Mutex<Vec<Unwanted>>>;

    /// Mailboxes, the holds that they release, and a key and an owner to wait with.
    fn mailboxes() -> (Arc<Mailboxes>, Returned, Key, Owner) {
        let returned = Returned::default();
        let sink = returned.clone();
        let mailboxes = Mailboxes::new("p:", Box::new(move |unwanted| sink.lock().unwrap().push(unwanted)));
        (Arc::new(mailboxes), returned, Key::new("a:b").unwrap(), Owner::from_id(7))
    }

    fn poll(wake: &mut (impl Future<Output = Woken> + Unpin)) -> Option<Woken> {
        wake.now_or_never()
    }

    fn message(owner: Owner) -> Vec<u8> {
        format!("g1:{owner}:1000:3000:p:a:b").into_bytes()
    }

    const GRANT: Grant = Grant { raw: 1000, term: Duration::from_secs(3), made: false };

    #[test]
    fn a_message_reaches_its_mailbox_and_is_consumed_once() {
        let (mailboxes, returned, key, owner) = mailboxes();
        let mut wake = mailboxes.register(&key, owner).into_wake();
        assert_eq!(poll(&mut wake), None);
        mailboxes.deliver(&message(owner), 999);
        assert_eq!(poll(&mut wake), Some(Woken::Granted(GRANT)));
        assert_eq!(mailboxes.count(), 0);
        drop(wake);
        assert!(returned.lock().unwrap().is_empty());
    }

    #[test]
    fn a_grant_that_nobody_wants_is_handed_back() {
        let (mailboxes, returned, key, owner) = mailboxes();
        mailboxes.deliver(&message(owner), 0);
        assert_eq!(returned.lock().unwrap().drain(..).collect::<Vec<_>>(), [(key.clone(), owner)]);
        // A wake that is dropped with its grant undelivered.
        let wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.deliver(&message(owner), 0);
        drop(wake);
        assert_eq!(returned.lock().unwrap().drain(..).collect::<Vec<_>>(), [(key.clone(), owner)]);
        // Released meanwhile: that release ends the hold.
        let wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.deliver(&message(owner), 0);
        mailboxes.forget(owner);
        drop(wake);
        assert!(returned.lock().unwrap().is_empty());
    }

    #[test]
    fn a_message_that_comes_after_the_answer_hands_nothing_back() {
        let (mailboxes, returned, key, owner) = mailboxes();
        let wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.granted(owner);
        drop(wake);
        mailboxes.deliver(&message(owner), 0);
        assert!(returned.lock().unwrap().is_empty());
        // A grant that is notified after its owner has left is released.
        let wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.granted(owner);
        mailboxes.forget(owner);
        drop(wake);
        mailboxes.deliver(&message(owner), 0);
        assert_eq!(returned.lock().unwrap().len(), 1);
    }

    #[test]
    fn a_number_not_above_the_floor_is_no_grant() {
        let (mailboxes, returned, key, owner) = mailboxes();
        let mut wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.deliver(&message(owner), 1000);
        assert_eq!(poll(&mut wake), Some(Woken::Ask));
        // Its owner may already be requesting a larger number: a release would arrive after that request.
        assert!(returned.lock().unwrap().is_empty());
    }

    #[test]
    fn a_second_wake_that_is_ignored_hands_nothing_back() {
        let (mailboxes, returned, key, owner) = mailboxes();
        let mut first = mailboxes.register(&key, owner).into_wake();
        mailboxes.ask_all();
        assert_eq!(poll(&mut first), Some(Woken::Ask));
        // The notification arrives; then the late reply to an earlier refresh, whose wake is unused, while a later refresh has
        // reported that the key is held.
        mailboxes.deliver(&message(owner), 0);
        drop(mailboxes.listen_again(owner));
        assert!(returned.lock().unwrap().is_empty());
        assert_eq!(poll(&mut mailboxes.listen_again(owner)), Some(Woken::Granted(GRANT)));
    }

    #[test]
    fn after_a_reconnect_all_ask_and_a_second_wake_goes_on() {
        let (mailboxes, returned, key, owner) = mailboxes();
        let mut first = mailboxes.register(&key, owner).into_wake();
        assert_eq!(poll(&mut mailboxes.listen_again(owner)), None);
        mailboxes.ask_all();
        assert_eq!(poll(&mut first), Some(Woken::Ask));
        drop(first);
        drop(mailboxes.listen_again(owner)); // an ignored second wake closes nothing
        let mut second = mailboxes.listen_again(owner);
        mailboxes.deliver(&message(owner), 0);
        assert_eq!(poll(&mut second), Some(Woken::Granted(GRANT)));
        assert!(returned.lock().unwrap().is_empty());
    }

    #[test]
    fn foreign_messages_are_ignored() {
        let (mailboxes, returned, ..) = mailboxes();
        for text in ["", "g1:", "p1", "g1:zz:1:1:p:a", "g2:0000"] {
            mailboxes.deliver(text.as_bytes(), 0);
        }
        assert!(returned.lock().unwrap().is_empty());
    }
}
