//! A Redis primary and its replica behind one address.

use std::io;

use super::{REPLICATION, RedisOptions, RedisServer};
use crate::server::wait::until;
use crate::server::{MovingAddress, Replicated};

/// A Redis primary and its replica behind an address that follows the primary.
pub type ReplicatedRedis = Replicated<RedisServer>;

impl ReplicatedRedis {
    /// Starts both servers, and waits until the replica follows the primary.
    ///
    /// # Errors
    /// If a server does not start, or replication does not begin in time.
    pub fn start() -> io::Result<ReplicatedRedis> {
        let mut options = RedisOptions::default();
        options.extra.extend(["--repl-diskless-sync-delay", "0"].map(str::to_owned));
        let primary = RedisServer::start(options.clone())?;
        let port = primary.address().port().to_string();
        options.extra.extend(["--replicaof", "127.0.0.1", &port].map(str::to_owned));
        let replica = RedisServer::start(options)?;
        let address = MovingAddress::start(primary.address())?;
        let pair = Replicated::new(primary, replica, address);
        pair.wait_for_replica()?;
        Ok(pair)
    }

    /// The URL for clients.
    #[must_use]
    pub fn url(&self) -> String {
        format!("redis://{}?restart_wait=0", self.address())
    }

    /// Swaps the roles with `FAILOVER`, which loses no write, and moves the address. The old primary keeps its
    /// connections.
    ///
    /// # Errors
    /// If the primary rejects the command, or the roles do not change in time.
    pub fn fail_over(&self) -> io::Result<()> {
        let promoted = self.replica();
        let port = promoted.address().port().to_string();
        self.primary().demand(&["FAILOVER", "TO", "127.0.0.1", &port])?;
        until("the replica is promoted", || promoted.is_primary())?;
        self.swap_roles(promoted.address());
        self.wait_for_replica()
    }

    fn wait_for_replica(&self) -> io::Result<()> {
        until("the replica follows the primary", || {
            let replica = self.replica().text(&REPLICATION);
            replica.contains("master_link_status:up")
                && replica.contains("master_failover_state:no-failover")
                && self.primary().text(&REPLICATION).contains("state=online")
        })
    }
}
