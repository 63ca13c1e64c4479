//! Passes events from the connections of a built-in engine to the core.

use std::pin::pin;
use std::sync::Arc;

use crate::base::key::Owner;
use crate::base::unpoisoned::Mutex;
use crate::contract::{EventListener, StoreEvent};

/// Connections open before the core subscribes, and the events of that time are discarded.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventSender(Arc<Mutex<Option<EventListener>>>);

impl EventSender {
    pub(crate) fn register(&self, listener: EventListener) {
        *self.0.lock() = Some(listener);
    }

    pub(crate) fn send(&self, event: StoreEvent) {
        let listener = self.0.lock().clone();
        if let Some(listener) = listener {
            listener.send(event);
        }
    }

    /// Returns whether the client holds any lock.
    pub(crate) fn has_leases(&self) -> bool {
        let listener = self.0.lock().clone();
        listener.is_some_and(|listener| listener.has_leases())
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
