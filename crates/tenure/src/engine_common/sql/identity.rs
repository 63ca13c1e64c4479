//! Notices when a client's connections reach another database server, which may lack the latest commits.

use crate::base::unpoisoned::Mutex;
use crate::contract::StoreEvent;
use crate::engine_common::events::EventSender;

/// The server behind a client's newest connection.
#[derive(Debug, Default)]
pub(crate) struct CurrentServer {
    identity: Mutex<Option<String>>,
    pub(crate) events: EventSender,
}

impl CurrentServer {
    /// Records the identity that a new connection has read. Call this before the connection serves a request.
    pub(crate) fn connected_to(&self, identity: &str) {
        // The mutex stays locked, so that no other connection to the new server is used before the event is sent.
        let mut current = self.identity.lock();
        if current.replace(identity.to_owned()).is_some_and(|previous| previous != identity) {
            self.events.send(StoreEvent::ServerChanged);
        }
    }
}
