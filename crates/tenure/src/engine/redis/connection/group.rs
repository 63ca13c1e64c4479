//! Keeps all connections of one client on the same server.
//!
//! If the server is found through DNS or Sentinel, a new socket may reach a different server than the open ones.
//! Acquire requests and renewals would then go to different servers. The newest socket therefore decides: installing
//! it marks the sockets to any other server as broken.
//!
//! The connections' tasks, [`Connection::start`](super::Connection::start) and the Sentinel listener use the group.
//! Its mutex is held while each member's pipeline is locked in turn, so installing a socket and abandoning the others
//! is atomic.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, MutexGuard};

use super::shared::Shared;
use super::socket::Writer;
use crate::base::background::Background;
use crate::base::unpoisoned::Mutex;
use crate::contract::StoreEvent;
use crate::engine::redis::eviction::EvictionCheck;
use crate::engine::redis::identity::Server;
use crate::engine::redis::restart::RestartWait;
use crate::engine::redis::sentinel::Primary;
use crate::engine_common::events::EventSender;

/// The connections of one client to one server.
pub(crate) struct ConnectionGroup {
    members: Mutex<Members>,
    server_changes: AtomicU64,
    pub(crate) events: EventSender,
    pub(crate) restart_wait: RestartWait,
    pub(super) eviction_check: EvictionCheck,
}

#[derive(Default)]
struct Members {
    /// The server behind the newest socket.
    server: Option<Server>,
    connections: Vec<Arc<Shared>>,
}

impl ConnectionGroup {
    pub(crate) fn new(events: EventSender, background: &Background) -> ConnectionGroup {
        ConnectionGroup {
            members: Mutex::default(),
            server_changes: AtomicU64::new(0),
            events,
            restart_wait: RestartWait::new(background),
            eviction_check: EvictionCheck::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Members> {
        self.members.lock()
    }

    /// Returns how often the server has changed. Requests sent between two equal readings went to the same server.
    pub(crate) fn server_changes(&self) -> u64 {
        self.server_changes.load(Ordering::SeqCst)
    }

    /// Installs a new socket in a connection, after abandoning all sockets to a different server.
    pub(super) fn install(&self, shared: &Arc<Shared>, writer: Writer, server: Server, repl_id: Option<u64>) {
        let mut members = self.lock();
        if !members.connections.iter().any(|other| Arc::ptr_eq(other, shared)) {
            members.connections.push(shared.clone());
        }
        if members.server.replace(server.clone()).is_some_and(|previous| previous != server) {
            self.server_changes.fetch_add(1, Ordering::SeqCst);
            self.events.send(StoreEvent::ServerChanged);
            members.abandon_sockets("another connection of this client reached a different server");
            // This comes last, so that no renewal reaches the previous server.
            self.events.send(StoreEvent::LocksMayBeLost);
        }
        shared.lock().install(writer, server, repl_id);
    }

    /// Abandons the sockets to a primary that the Sentinels have replaced, even if that server still replies.
    pub(crate) fn leave_primary_if(&self, is_replaced: impl FnOnce(&Primary) -> bool) {
        let members = self.lock();
        if members.server.as_ref().and_then(|server| server.named.as_ref()).is_some_and(is_replaced) {
            members.abandon_sockets("the Sentinels report a different primary");
        }
    }
}

impl Members {
    /// Marks every socket as broken, which stops writes to it. The tasks open new sockets when they need them.
    fn abandon_sockets(&self, reason: &'static str) {
        for connection in &self.connections {
            connection.lock().broken = Some(io::Error::other(reason));
            connection.task_waker.wake();
        }
    }
}
