//! The interface between the network and the servers of a deployment.
//!
//! Every method blocks until the servers have finished, so nothing happens in a server while virtual time advances.

use std::io;
use std::time::Duration;

use tenure::Key;
use tenure::engine::Owner;
use tenure_lab::server::Data;

use super::plan::Plan;

/// The time of a server's clock at the start of a run: 2027-01-01.
pub(super) const EPOCH: Duration = Duration::from_secs(1_798_761_600);

/// Returns the host name under which a client reaches a server. It tells the network who is connecting.
pub(super) fn host(client: u32, server: usize) -> String {
    format!("c{client}-s{server}")
}

/// A connection and its two ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) connection: usize,
    pub(super) client: u32,
    pub(super) server: usize,
}

impl Route {
    /// Reads the ends of a new connection from a [`host`] name.
    pub(super) fn to_host(host: &str, connection: usize) -> Option<Route> {
        let (client, server) = host.strip_prefix('c')?.split_once("-s")?;
        Some(Route { connection, client: client.parse().ok()?, server: server.parse().ok()? })
    }
}

/// A reply or a notification.
pub(super) struct Message {
    pub(super) connection: usize,
    pub(super) bytes: Vec<u8>,
}

/// The direction in which a message travels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    ToServer,
    ToClient,
}

/// The part that an owner has in a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// The owner has a lock.
    Holder,
    /// The owner has a queue entry.
    Waiter,
}

/// Identifies a lock or a queue entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EntryId {
    pub(super) key: Key,
    pub(super) role: Role,
    pub(super) owner: Owner,
    /// The Redlock server that has the entry. It is 0 for other deployments.
    pub(super) voter: usize,
}

/// A lock or a queue entry, as it is read without the engine's code.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) id: EntryId,
    /// When it expires, by the store's clock and counted from the start of the run.
    pub(super) expires: Duration,
}

/// Something that happens to a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    FlushScripts,
    /// The network has already closed the server's connections.
    Restart(Data),
    Demote,
    Promote,
    /// The node's replica receives no further writes.
    StopReplication,
    /// The node's replica takes over, with the writes that it has received.
    FailOver,
    BeginMigration,
    EndMigration,
}

/// The servers of a deployment.
pub(super) trait Store: Send {
    /// Removes every trace of earlier runs. `keys` are those whose entries are read from now on.
    fn reset(&mut self, plan: &Plan, keys: &[Key]) -> io::Result<()>;

    /// Sets the store's clock, counted from the start of the run.
    fn set_time(&mut self, elapsed: Duration);

    /// Returns the length of the first request in `bytes`, if it is complete.
    fn request_length(&self, bytes: &[u8]) -> Option<usize>;

    /// Returns the owners that a request names. The default suits a store whose engine never redirects a request.
    fn owners_in(&self, _request: &[u8]) -> Vec<Owner> {
        Vec::new()
    }

    /// Executes requests, and returns their replies and the notifications that they cause.
    fn execute(&mut self, route: Route, requests: &[Vec<u8>]) -> io::Result<Vec<Message>>;

    /// Ends the server's side of a connection, if it has one.
    fn disconnect(&mut self, connection: usize) -> io::Result<()>;

    /// Applies a change, and returns the notifications that it causes.
    fn change(&mut self, server: usize, change: Change) -> io::Result<Vec<Message>>;

    /// Returns how often a node of a cluster has regained slots that it had before.
    fn slot_returns(&self) -> usize {
        0
    }

    /// Returns all locks and queue entries. Some may have expired.
    fn entries(&self) -> Vec<Entry>;

    /// Describes messages for a trace, without anything that differs between two replays.
    fn describe(&self, direction: Direction, bytes: &[u8]) -> String;
}
