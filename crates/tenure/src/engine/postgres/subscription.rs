//! The `LISTEN` subscription through which a client learns of handoffs.
//!
//! At most one of a client's connections listens, because a duplicate notification would be mistaken for a new handoff.
//! A connection takes over the subscription by setting an atomic flag. When it ends, it clears the flag and makes all
//! waiters contact the server. A handoff that happens while no connection listens is discovered by the next queue
//! refresh.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use crate::engine_common::mailboxes::Mailboxes;

/// The state of the subscription that all connections of a client share.
pub(super) struct Subscription {
    channel: String,
    /// Whether any connection listens.
    is_taken: AtomicBool,
    /// Set when the engine has been built, which is after the first connection is opened.
    mailboxes: OnceLock<Arc<Mailboxes>>,
}

impl Subscription {
    pub(super) fn new(channel: String) -> Subscription {
        Subscription { channel, is_taken: AtomicBool::new(false), mailboxes: OnceLock::new() }
    }

    pub(super) fn set_mailboxes(&self, mailboxes: Arc<Mailboxes>) {
        let _ = self.mailboxes.set(mailboxes);
    }
}

/// One connection's view of the subscription.
pub(super) struct Listener {
    subscription: Arc<Subscription>,
    /// Whether this connection is the one that listens.
    listens: AtomicBool,
}

impl Listener {
    pub(super) fn new(subscription: Arc<Subscription>) -> Listener {
        Listener { subscription, listens: AtomicBool::new(false) }
    }

    /// Passes a notification to the waiter that it names.
    pub(super) fn deliver(&self, payload: &str) {
        if let Some(mailboxes) = self.subscription.mailboxes.get() {
            mailboxes.deliver(payload.as_bytes(), 0);
        }
    }

    /// Takes over the subscription if no connection has it, and returns the statement that this connection must then
    /// run.
    pub(super) fn subscribe(&self) -> Option<String> {
        if self.subscription.is_taken.swap(true, Ordering::SeqCst) {
            return None;
        }
        self.listens.store(true, Ordering::SeqCst);
        Some(format!("listen \"{}\"", self.subscription.channel))
    }

    /// Gives up the subscription, and makes all waiters contact the server in case they miss a notification.
    pub(super) fn unsubscribe(&self) {
        if self.listens.swap(false, Ordering::SeqCst) {
            self.subscription.is_taken.store(false, Ordering::SeqCst);
            if let Some(mailboxes) = self.subscription.mailboxes.get() {
                mailboxes.ask_all();
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.unsubscribe();
    }
}
