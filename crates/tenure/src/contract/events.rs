//! What a built-in engine tells the core about its store, apart from the replies to requests.

use std::pin::pin;
use std::sync::Arc;

use super::LossHints;
use crate::base::error::Error;
use crate::base::key::Owner;
use crate::base::unpoisoned::Mutex;

/// Something that an engine has noticed about its store.
pub(crate) enum StoreEvent {
    /// Requests now reach a restarted or different server, which may lack the locks of the previous one. The engine
    /// reports this before it delivers any reply of that server.
    ServerChanged,
    /// The server has changed or has closed a connection, so every lease must be checked immediately.
    LocksMayBeLost,
    /// An attempt to connect has failed, and acquire requests wait for the next attempt instead of failing.
    ConnectionFailed(Error),
    /// Acquire requests have a connection again.
    Connected,
    /// The store has answered a step of this owner's acquire request, which needs another round trip.
    StepAnswered(Owner),
}

/// Passes events and loss hints from an engine's connections to the core. They are discarded until the core has
/// registered.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventSender(Arc<Mutex<Option<LossHints>>>);

impl EventSender {
    pub(crate) fn register(&self, callbacks: LossHints) {
        *self.0.lock() = Some(callbacks);
    }

    pub(crate) fn send(&self, event: StoreEvent) {
        let callbacks = self.0.lock().clone();
        if let Some(callbacks) = callbacks {
            (callbacks.on_event)(event);
        }
    }

    /// Returns whether the client holds any lock.
    pub(crate) fn has_leases(&self) -> bool {
        let callbacks = self.0.lock().clone();
        callbacks.is_some_and(|callbacks| (callbacks.has_leases)())
    }

    /// Tells the renewer that an owner's entry may be gone, so that it checks immediately.
    pub(crate) fn send_loss_hint(&self, owner: Owner) {
        let callbacks = self.0.lock().clone();
        if let Some(callbacks) = callbacks {
            callbacks.tell(owner);
        }
    }

    /// Runs a step of an acquire request whose result may be cached. Reports it if it had to wait for the store.
    pub(crate) async fn step<T, E>(
        &self,
        owner: Owner,
        step: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut step = pin!(step);
        let mut has_waited = false;
        let result = std::future::poll_fn(|context| {
            let poll = step.as_mut().poll(context);
            has_waited |= poll.is_pending();
            poll
        })
        .await;
        if has_waited && result.is_ok() {
            self.send(StoreEvent::StepAnswered(owner));
        }
        result
    }
}
