//! Mailboxes, in which this client's waiters receive the notification that a key was handed over.
//!
//! A mailbox is registered before the claim that joins the queue is sent, so a notification cannot arrive too early. A grant that
//! has no waiter any more is released.

use std::collections::{HashMap, HashSet};
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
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
    boxes: Mutex<HashMap<Owner, Mailbox>>,
    /// The length of `boxes`, readable without the lock.
    count: AtomicUsize,
    /// Waiters that learned of their hold from a reply. A notification of the same grant may still be in flight, and may arrive
    /// late if it has its own connection. Locked after `boxes`.
    replied: Mutex<HashSet<Owner>>,
    /// The length of `replied`, readable without the lock.
    replied_count: AtomicUsize,
    next_id: AtomicU64,
    release_unwanted: ReleaseUnwanted,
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
            boxes: Mutex::default(),
            count: AtomicUsize::new(0),
            replied: Mutex::default(),
            replied_count: AtomicUsize::new(0),
            next_id: AtomicU64::new(1),
            release_unwanted,
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Owner, Mailbox>> {
        self.boxes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn counted(&self, boxes: &HashMap<Owner, Mailbox>) {
        self.count.store(boxes.len(), Ordering::Release);
    }

    /// The number of waiters.
    pub(in crate::engine) fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Opens a mailbox.
    pub(in crate::engine) fn register(self: &Arc<Self>, key: &Key, owner: Owner) -> Registration {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let mailbox = Mailbox { id, key: key.clone(), notification: None, listener: Listener::Listens(None) };
        let mut boxes = self.lock();
        boxes.insert(owner, mailbox);
        self.counted(&boxes);
        Registration { mailboxes: self.clone(), owner, id, closes: true, ended: false }
    }

    /// Returns another wake for a waiter whose previous wake resolved with `Ask`.
    pub(in crate::engine) fn listen_again(self: &Arc<Self>, owner: Owner) -> Wake {
        let mut boxes = self.lock();
        match boxes.get_mut(&owner) {
            Some(mailbox) if matches!(mailbox.listener, Listener::Asked) => {
                mailbox.listener = Listener::Listens(None);
                let id = mailbox.id;
                drop(boxes);
                Wake::new(Registration { mailboxes: self.clone(), owner, id, closes: false, ended: false })
            }
            _ => Wake::never(),
        }
    }

    /// Closes the mailbox of an owner that learned of its hold from a reply, so that a late notification of the same grant does
    /// not release the hold.
    pub(in crate::engine) fn granted(&self, owner: Owner) {
        if self.count() > 0 {
            let mut boxes = self.lock();
            let mailbox = boxes.remove(&owner);
            self.counted(&boxes);
            if mailbox.is_some() {
                self.change_replied(|replied| replied.insert(owner));
            }
            drop(boxes);
            drop(mailbox);
        }
    }

    fn change_replied(&self, change: impl FnOnce(&mut HashSet<Owner>) -> bool) -> bool {
        let mut replied = self.replied.lock().unwrap_or_else(PoisonError::into_inner);
        let changed = change(&mut replied);
        self.replied_count.store(replied.len(), Ordering::Release);
        changed
    }

    /// Closes the mailbox of an owner whose acquisition is over.
    pub(in crate::engine) fn forget(&self, owner: Owner) {
        if self.replied_count.load(Ordering::Acquire) > 0 {
            self.change_replied(|replied| replied.remove(&owner));
        }
        if self.count() > 0 {
            let mut boxes = self.lock();
            let mailbox = boxes.remove(&owner);
            self.counted(&boxes);
            drop(boxes);
            // Dropped outside the lock: its waker may be the last reference to a task that has a mailbox, too.
            drop(mailbox);
        }
    }

    /// Makes all waiters refresh their queue entries: notifications may have been lost.
    pub(in crate::engine) fn ask_all(&self) {
        let wakers: Vec<Waker> = {
            let mut boxes = self.lock();
            boxes.values_mut().filter_map(|mailbox| mailbox.notify(Woken::Ask)).collect()
        };
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Handles a notification. A number not above the connection's `minimum` is no grant (R6): the owner then refreshes its queue
    /// entry, finds that it holds the key, and requests a new number. That hold is not released here: the owner's request may
    /// already be in flight, and a release after it would end a hold that is in use.
    pub(in crate::engine) fn deliver(&self, payload: &[u8], minimum: u64) {
        let Some(message) = Message::read(payload) else { return };
        let (waker, unwanted) = {
            let mut boxes = self.lock();
            match boxes.get_mut(&message.owner) {
                Some(mailbox) if message.grant.raw > minimum => {
                    (mailbox.notify(Woken::Granted(message.grant)), false)
                }
                Some(mailbox) => (mailbox.notify(Woken::Ask), false),
                // A grant is notified only once.
                None => (None, !self.change_replied(|replied| replied.remove(&message.owner))),
            }
        };
        if let Some(waker) = waker {
            waker.wake();
        }
        if unwanted {
            let key = message.lock.strip_prefix(self.prefix.as_str()).and_then(|key| Key::new(key).ok());
            if let Some(key) = key {
                (self.release_unwanted)((key, message.owner));
            }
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
        let this = &mut *self;
        let mut boxes = this.mailboxes.lock();
        let Some(mailbox) = boxes.get_mut(&this.owner).filter(|mailbox| mailbox.id == this.id) else {
            return Poll::Pending; // settled otherwise
        };
        match mailbox.notification.take() {
            None => {
                mailbox.listener = Listener::Listens(Some(cx.waker().clone()));
                Poll::Pending
            }
            Some(Woken::Ask) => {
                mailbox.listener = Listener::Asked;
                this.ended = true;
                Poll::Ready(Woken::Ask)
            }
            Some(granted) => {
                boxes.remove(&this.owner);
                this.mailboxes.counted(&boxes);
                this.ended = true;
                Poll::Ready(granted)
            }
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if self.ended {
            return;
        }
        let unwanted = {
            let mut boxes = self.mailboxes.lock();
            let Some(mailbox) = boxes.get_mut(&self.owner).filter(|mailbox| mailbox.id == self.id) else {
                return;
            };
            if !self.closes {
                // An unread grant is kept: the owner may have learned of it from a refresh, and be using it.
                mailbox.listener = Listener::Asked;
                return;
            }
            let mailbox = boxes.remove(&self.owner);
            self.mailboxes.counted(&boxes);
            mailbox.filter(|mailbox| matches!(mailbox.notification, Some(Woken::Granted(_))))
        };
        if let Some(mailbox) = unwanted {
            (self.mailboxes.release_unwanted)((mailbox.key, self.owner));
        }
    }
}

/// `g1:<owner>:<raw>:<term ms>:<physical name of the lock>`
struct Message<'a> {
    owner: Owner,
    grant: Grant,
    lock: &'a str,
}

impl Message<'_> {
    fn read(payload: &[u8]) -> Option<Message<'_>> {
        let mut fields = std::str::from_utf8(payload).ok()?.strip_prefix("g1:")?.splitn(4, ':');
        let owner = fields.next()?.parse().ok()?;
        let raw = fields.next()?.parse().ok().filter(|raw| *raw < crate::Token::RAW_END)?;
        let term = Duration::from_millis(fields.next()?.parse().ok()?);
        Some(Message { owner, grant: Grant { raw, term, made: false }, lock: fields.next()? })
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use super::*;

    type Returned = Arc<Mutex<Vec<Unwanted>>>;

    fn mailboxes() -> (Arc<Mailboxes>, Returned) {
        let returned = Returned::default();
        let sink = returned.clone();
        let mailboxes = Mailboxes::new("p:", Box::new(move |unwanted| sink.lock().unwrap().push(unwanted)));
        (Arc::new(mailboxes), returned)
    }

    fn poll(wake: &mut (impl Future<Output = Woken> + Unpin)) -> Option<Woken> {
        match pin!(wake).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(woken) => Some(woken),
            Poll::Pending => None,
        }
    }

    fn message(owner: Owner) -> Vec<u8> {
        format!("g1:{owner}:1000:3000:p:a:b").into_bytes()
    }

    const GRANT: Grant = Grant { raw: 1000, term: Duration::from_secs(3), made: false };

    #[test]
    fn a_message_reaches_its_mailbox_and_is_consumed_once() {
        let (mailboxes, returned) = mailboxes();
        let (key, owner) = (Key::new("a:b").unwrap(), Owner::from_id(7));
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
        let (mailboxes, returned) = mailboxes();
        let (key, owner) = (Key::new("a:b").unwrap(), Owner::from_id(7));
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
        let (mailboxes, returned) = mailboxes();
        let (key, owner) = (Key::new("a:b").unwrap(), Owner::from_id(7));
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
        let (mailboxes, returned) = mailboxes();
        let (key, owner) = (Key::new("a:b").unwrap(), Owner::from_id(7));
        let mut wake = mailboxes.register(&key, owner).into_wake();
        mailboxes.deliver(&message(owner), 1000);
        assert_eq!(poll(&mut wake), Some(Woken::Ask));
        // Its owner may already be requesting a larger number: a release would arrive after that request.
        assert!(returned.lock().unwrap().is_empty());
    }

    #[test]
    fn a_second_wake_that_is_ignored_hands_nothing_back() {
        let (mailboxes, returned) = mailboxes();
        let (key, owner) = (Key::new("a:b").unwrap(), Owner::from_id(7));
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
        let (mailboxes, returned) = mailboxes();
        let (key, owner) = (Key::new("a:b").unwrap(), Owner::from_id(7));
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
        let (mailboxes, returned) = mailboxes();
        for text in ["", "g1:", "p1", "g1:zz:1:1:p:a", "g2:0000"] {
            mailboxes.deliver(text.as_bytes(), 0);
        }
        assert!(returned.lock().unwrap().is_empty());
    }
}
