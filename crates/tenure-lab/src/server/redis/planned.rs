//! Planned changes to a Redis Cluster, and to servers that Sentinels monitor.

use std::io;
use std::time::Duration;

use super::{NODE_TIMEOUT, PRIMARY, REPLICATION, RedisCluster, RedisServer, WatchedRedis};
use crate::patience::HANG;
use crate::raw::redis::Value;
use crate::server::wait::{poll, until, wait_for};

/// How long a server may be unresponsive before it is replaced, if only planned failovers are wanted.
const LONG_NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a Sentinel gets to carry out a failover before it is requested again.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(12);

/// A slot that is being migrated.
#[derive(Debug)]
pub struct SlotMigration {
    name: String,
    slot: String,
    from: usize,
    to: usize,
}

impl RedisCluster {
    /// Keeps a stall of the machine from causing a failover, which could lose writes.
    ///
    /// # Errors
    /// If a node rejects the settings.
    pub fn allow_only_planned_failovers(&self) -> io::Result<()> {
        self.configure("cluster-replica-no-failover", "yes")?;
        self.set_node_timeout(LONG_NODE_TIMEOUT)
    }

    /// [Promotes](RedisCluster::promote) every replica, one after the other. Call
    /// [`allow_only_planned_failovers`](RedisCluster::allow_only_planned_failovers) first.
    ///
    /// # Errors
    /// If a replica does not take over in time.
    pub fn promote_all(&self) -> io::Result<()> {
        let is_replica = |node: &usize| !self.nodes[*node].is_primary();
        let replicas: Vec<usize> = (0..self.nodes.len()).filter(is_replica).collect();
        for replica in replicas {
            // A replica starts no election for four node timeouts after its previous one. The timeout is short only
            // for the election, because the nodes of a busy machine would keep marking each other as failed.
            self.set_node_timeout(NODE_TIMEOUT)?;
            self.elect(replica)?;
            self.set_node_timeout(LONG_NODE_TIMEOUT)?;
            let demoted = &self.nodes[(replica + self.nodes.len() / 2) % self.nodes.len()];
            until("the old primary is demoted", || !demoted.is_primary())?;
            // A primary that was marked as failed during the election keeps that mark for two node timeouts.
            self.agree_within(LONG_NODE_TIMEOUT * 2 + HANG)?;
        }
        Ok(())
    }

    /// Stops replication, calls `meanwhile`, and makes every replica take over without the writes since then. Call
    /// [`allow_only_planned_failovers`](RedisCluster::allow_only_planned_failovers) first.
    ///
    /// # Errors
    /// If a node rejects a command, or the nodes do not agree in time.
    pub fn promote_stale_replicas(&self, meanwhile: impl FnOnce()) -> io::Result<()> {
        let is_replica = |node: &usize| !self.nodes[*node].is_primary();
        let replicas: Vec<usize> = (0..self.nodes.len()).filter(is_replica).collect();
        for &replica in &replicas {
            // The primary has no password, so it rejects the replica from now on.
            self.nodes[replica].demand(&["CONFIG", "SET", "masterauth", "wrong"])?;
            self.nodes[replica].demand(&["CLIENT", "KILL", "TYPE", "master"])?;
        }
        meanwhile();
        for replica in replicas {
            self.nodes[replica].demand(&["CLUSTER", "FAILOVER", "TAKEOVER"])?;
            self.nodes[replica].demand(&["CONFIG", "SET", "masterauth", ""])?;
            let demoted = &self.nodes[(replica + self.nodes.len() / 2) % self.nodes.len()];
            until("the old primary is demoted", || !demoted.is_primary())?;
        }
        self.agree()
    }

    /// Starts migrating the slots of `names` to other primaries.
    ///
    /// # Errors
    /// If a node rejects a command.
    pub fn begin_migrations(&self, names: &[String]) -> io::Result<Vec<SlotMigration>> {
        let mut migrations: Vec<SlotMigration> = Vec::new();
        for name in names {
            let slot = self.slot(name);
            if migrations.iter().any(|migration| migration.slot == slot) {
                continue;
            }
            let (from, _) = self.pair(name);
            let mut others = (1..self.nodes.len()).map(|step| (from + step) % self.nodes.len());
            let to = others.find(|node| self.nodes[*node].is_primary());
            let to = to.ok_or_else(|| io::Error::other("the cluster has only one primary"))?;
            self.open_slot(&slot, from, to)?;
            migrations.push(SlotMigration { name: name.clone(), slot, from, to });
        }
        Ok(migrations)
    }

    /// Completes a migration, and waits until all nodes know the slot's new owner.
    ///
    /// # Errors
    /// If a node rejects a command, or the nodes do not agree in time.
    pub fn finish_migration(&self, migration: &SlotMigration) -> io::Result<()> {
        let SlotMigration { name, slot, from, to } = migration;
        self.move_slot(slot, *from, *to)?;
        // Owners are settled by epoch, so the next migration must not begin before this one's epoch has spread.
        let owner = self.nodes[*to].address();
        let redirect = Value::Refused(format!("MOVED {slot} {owner}"));
        self.until("all nodes know the slot's new owner", |node| {
            let reply = || node.raw(0)?.ask(&["EXISTS", name]);
            node.address() == owner || reply().is_ok_and(|reply| reply == redirect)
        })
    }
}

impl WatchedRedis {
    /// Prepares for [`fail_over`](WatchedRedis::fail_over): the first two servers alternate as the primary, a stall of
    /// the machine causes no failover, and a demoted primary keeps its connections.
    ///
    /// # Errors
    /// If a server or a Sentinel rejects the settings.
    pub fn allow_only_planned_failovers(&self) -> io::Result<()> {
        self.servers[2].demand(&["CONFIG", "SET", "replica-priority", "0"])?;
        for sentinel in &self.sentinels {
            let set = |setting: &[&str]| {
                let command = [&["SENTINEL", "SET", PRIMARY], setting].concat();
                until("the Sentinel accepts a setting", || sentinel.ask(&command).is_ok())
            };
            set(&["down-after-milliseconds", &LONG_NODE_TIMEOUT.as_millis().to_string()])?;
            set(&["failover-timeout", "10000"])?;
            // The Sentinel in charge needs up to a second to see the promotion. The others undo it after four of these
            // periods.
            let slower = ["SENTINEL", "DEBUG", "publish-period", "600"];
            until("the Sentinel accepts a setting", || sentinel.ask(&slower).is_ok())?;
            // A Sentinel sends `CLIENT KILL` with each change of role. `EXISTS` accepts the same arguments and does
            // nothing.
            set(&["rename-command", "CLIENT", "EXISTS"])?;
        }
        Ok(())
    }

    /// Replaces the primary with `SENTINEL FAILOVER`, and waits until both other servers follow the new one. The old
    /// primary accepts writes until it is demoted, and those are lost.
    ///
    /// # Errors
    /// If the primary does not change in time.
    pub fn fail_over(&self) -> io::Result<()> {
        let old = wait_for("the Sentinels agree on a primary", || self.settled_primary())?.address();
        let has_changed = || self.settled_primary().filter(|primary| primary.address() != old);
        wait_for("the Sentinels replace the primary", || {
            // The command is rejected while a failover is in progress, or while no replica is known to be suitable.
            if self.sentinels[0].names() == Some(old) {
                self.sentinels[0].ask(&["SENTINEL", "FAILOVER", PRIMARY]).ok()?;
            }
            poll(FAILOVER_TIMEOUT, has_changed)
        })
        .map(drop)
    }

    /// The primary, if all Sentinels name it and both other servers follow it.
    fn settled_primary(&self) -> Option<&RedisServer> {
        let named = self.sentinels[0].names()?;
        let primary = self.servers.iter().find(|server| server.address() == named)?;
        let is_settled = primary.text(&REPLICATION).matches("state=online").count() == 2
            && self.sentinels.iter().all(|sentinel| sentinel.names() == Some(named));
        is_settled.then_some(primary)
    }
}
