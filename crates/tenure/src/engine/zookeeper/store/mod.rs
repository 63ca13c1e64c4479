//! Locking on ZooKeeper.
//!
//! The methods of [`Store`] are grouped by subject:
//!
//! | module | subject |
//! | --- | --- |
//! | [`directories`] | creates lock directories on demand |
//! | [`acquire`] | creates entries and finds their position |
//! | [`wait`] | watches the entries that block a waiter |
//! | [`renew`] | proves that sessions are alive and that their nodes exist |
//! | [`moves`] | moves an entry to a session with another timeout |
//! | [`release`] | deletes entries |
//! | [`expiry`] | deletes entries that were not renewed |
//! | [`inspect`] | reads locks for operators |
//! | [`records`] | writes run records |
//!
//! # Invariants
//!
//! - **The queue decides.** An entry holds the lock when it is compatible with all entries that have a lower sequence
//!   number. Only a read of the queue admits a waiter. A watch event never does, because a move also deletes a node.
//! - **Record before sending.** An entry is registered before the request that creates it is sent, and its name
//!   contains its owner. It can therefore be found and deleted even if the reply is lost.
//! - **One entry per owner.** An entry with an unknown outcome is deleted before its owner gets another one.
//! - **A token belongs to its entry.** It is the id of the transaction that created the entry plus the token offset,
//!   and it does not change when the entry moves.
//! - **Validity is a lower bound.** The reported validity ends when any session that may own the node can expire, and
//!   the node never moves to a session that could expire sooner.
//!
//! # Threads and lock order
//!
//! Renewals run in the renewer's task, the expiry task and the session tasks run on the renewal runtime, and a waiter's
//! wakeup runs in whichever task polls it. Everything else runs on the request runtime.
//!
//! Locks that are held across an `await` are taken in this order: `expiring`, a node's `request_lock`, and then one of
//! the [`SharedAttempts`]. There is one exception: an acquire request holds the `request_lock` of its new node while it
//! takes `expiring`. That cannot deadlock, because a new node has no expiry yet. `known_directories` is taken last and
//! held only briefly. [`nodes`](super::nodes) and [`sessions`](super::sessions) describe their own locks.
//!
//! # Cancellation
//!
//! Every request except a renewal runs through [`run_detached`], so a caller cannot cancel it halfway. A release waits
//! for the node's `request_lock`, so it cannot overtake the acquire request that it undoes. A renewal can be dropped at
//! any `await`, and a move that it has started continues in the background.

mod acquire;
mod directories;
mod expiry;
mod inspect;
mod moves;
mod records;
mod release;
mod renew;
mod wait;

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use tokio::sync::oneshot;

use super::Options;
use super::client::Connector;
use super::client::failure::malformed_reply;
use super::client::proto::{Read, ReadResult};
use super::entry::{self, Entry};
use super::nodes::Nodes;
use super::sessions::{Session, Sessions, SharedAttempts};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::Guarantees;
use crate::base::time::Moment;
use crate::base::unpoisoned::Mutex;
use crate::contract::EventListener;
use crate::engine_common::ordered::Ordered;

const LOG_TARGET: &str = module_path!();
/// The number of entries or directories that are read together.
const MAX_READ_BATCH: usize = 128;

pub(super) struct Store {
    sessions: Sessions,
    nodes: Arc<Nodes>,
    /// The `pid@host` of this process.
    host: String,
    /// The directories that are believed to exist.
    known_directories: Mutex<HashSet<String>>,
    /// Attempts to create ancestors that several requests need.
    creating_ancestors: SharedAttempts,
    /// Held while expired entries are deleted.
    expiring: tokio::sync::Mutex<()>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Zookeeper").field(self.options()).finish()
    }
}

impl Store {
    pub(super) async fn connect(options: Options, background: &Background) -> Result<Arc<Store>> {
        let nodes = Arc::new(Nodes::default());
        let connector = Connector::new(options, background.clone());
        let on_session_end = {
            let nodes = nodes.clone();
            Arc::new(move |session| nodes.handle_session_end(session))
        };
        // Connect on the client's runtime, because the caller's may have no I/O driver or may shut down.
        let sessions = run_detached(background, Sessions::connect(connector, on_session_end)).await?;
        let store = Arc::new(Store {
            sessions,
            nodes,
            host: crate::base::process::label(),
            known_directories: Mutex::default(),
            creating_ancestors: SharedAttempts::default(),
            expiring: tokio::sync::Mutex::default(),
        });
        background.renewals().spawn(expiry::run(Arc::downgrade(&store), background.clone()));
        Ok(store)
    }

    pub(super) fn guarantees(&self) -> Guarantees {
        Guarantees {
            shortest_term: self.sessions.min_ttl(),
            longest_term: self.sessions.max_ttl(),
            ..super::guarantees()
        }
    }

    /// Sets where loss hints are sent.
    pub(super) fn subscribe(&self, listener: EventListener) {
        self.nodes.events.register(listener);
    }

    pub(super) fn background(&self) -> &Background {
        &self.sessions.connector.background
    }

    fn options(&self) -> &Options {
        &self.sessions.connector.options
    }

    fn now(&self) -> Moment {
        self.background().now()
    }

    /// Reads a queue from the copy of the server that `session` is connected to.
    async fn read_queue(&self, session: &Session, directory: &str) -> Result<Ordered<Entry>> {
        self.parse_queue(Some(session.read_one(Read::Children(directory.to_owned())).await?))
    }

    /// Parses the children of a lock's directory. A directory that does not exist is an empty queue.
    fn parse_queue(&self, result: Option<ReadResult>) -> Result<Ordered<Entry>> {
        let children = result.ok_or_else(malformed_reply)?.children()?.unwrap_or_default();
        entry::parse_queue(children, self.options().layout)
    }
}

/// Runs `work` to completion on the request runtime, even if the caller is cancelled.
pub(super) async fn run_detached<T: Send + 'static>(
    background: &Background,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = oneshot::channel();
    // The future is large, and boxing it avoids copies.
    let work = Box::pin(work);
    background.spawn(async move { drop(sender.send(work.await)) });
    receiver.await.unwrap_or_else(|_| {
        let what = "the client's runtime shut down before the reply arrived";
        Err(Error::new(ErrorKind::Unavailable, what).maybe())
    })
}
