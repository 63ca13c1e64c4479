//! What a built-in engine tells the core about its store as a whole, apart from the replies to requests.

use std::sync::Arc;

use super::Doubt;
use crate::base::error::Error;
use crate::base::unpoisoned::Mutex;

/// Something that an engine has noticed while it connected.
pub(crate) enum StoreEvent {
    /// Requests now reach a restarted or different server, which may lack the locks of the previous one. The engine
    /// reports this before it delivers any reply of that server.
    ServerChanged,
    /// An attempt to connect has failed, and acquire requests wait for the next attempt instead of failing.
    ConnectionFailed(Error),
    /// Acquire requests have a connection again.
    Connected,
}

/// Passes events from an engine's connections to the core. Events are discarded until the core has registered.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventSender(Arc<Mutex<Option<Doubt>>>);

impl EventSender {
    pub(crate) fn register(&self, callbacks: Doubt) {
        *self.0.lock() = Some(callbacks);
    }

    pub(crate) fn send(&self, event: StoreEvent) {
        let callbacks = self.0.lock().clone();
        if let Some(callbacks) = callbacks {
            (callbacks.on_event)(event);
        }
    }
}
