//! What an engine tells the core about its store, apart from the replies to requests.

use std::fmt;
use std::sync::Arc;

use crate::base::error::Error;
use crate::base::key::Owner;

/// Something that an engine has noticed about its store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum StoreEvent {
    /// This owner's lock or queue entry may be gone, for example because its session has expired or its key was
    /// deleted. Tenure renews the entry immediately to find out.
    LossHint(Owner),
    /// The server has changed or has closed a connection, so every lease must be checked immediately.
    LocksMayBeLost,
    /// Requests now reach a restarted or different server, which may lack the locks of the previous one. The engine
    /// reports this before it delivers any reply of that server.
    ServerChanged,
    /// An attempt to connect has failed, and acquire requests wait for the next attempt instead of failing.
    ConnectionFailed(Error),
    /// Acquire requests have a connection again.
    Connected,
    /// The store has answered a step of this owner's acquire request, which needs another round trip.
    StepAnswered(Owner),
}

/// Receives the events of an engine. [`Engine::subscribe`](super::Engine::subscribe) provides it.
///
/// It is cheap to clone, can be called from any thread, and never blocks.
#[derive(Clone)]
pub struct EventListener {
    on_event: Arc<dyn Fn(StoreEvent) + Send + Sync>,
    has_leases: Arc<dyn Fn() -> bool + Send + Sync>,
}

impl EventListener {
    /// Creates a listener that passes each event to `on_event`, and whose client has no leases.
    #[must_use]
    pub fn new(on_event: impl Fn(StoreEvent) + Send + Sync + 'static) -> EventListener {
        EventListener { on_event: Arc::new(on_event), has_leases: Arc::new(|| false) }
    }

    pub(crate) fn with_leases(self, has_leases: impl Fn() -> bool + Send + Sync + 'static) -> EventListener {
        EventListener { has_leases: Arc::new(has_leases), ..self }
    }

    /// Returns a listener that first shows each event to `observer`. It is meant for an engine that wraps another.
    #[must_use]
    pub fn with_observer(self, observer: impl Fn(&StoreEvent) + Send + Sync + 'static) -> EventListener {
        let EventListener { on_event, has_leases } = self;
        let on_event = move |event| {
            observer(&event);
            on_event(event);
        };
        EventListener { on_event: Arc::new(on_event), has_leases }
    }

    /// Reports an event.
    pub fn send(&self, event: StoreEvent) {
        (self.on_event)(event);
    }

    /// Returns whether the client holds any lock. If it holds none, the engine need not watch the store for losses.
    #[must_use]
    pub fn has_leases(&self) -> bool {
        (self.has_leases)()
    }
}

impl fmt::Debug for EventListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EventListener")
    }
}
