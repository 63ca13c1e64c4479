//! A Redis Cluster with one replica for each primary. Tests can migrate its slots and promote its replicas.

use std::io;
use std::time::Duration;

use tempfile::TempDir;

use super::{Member, REPLICATION, RedisOptions, RedisServer};
use crate::patience::HANG;
use crate::server::certificate::write_certificate;
use crate::server::profile::is_tuned;
use crate::server::wait::{poll, until};

/// How long a node may be unresponsive before it counts as failed. The whole failover takes about twice as long.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// A running cluster.
#[derive(Debug)]
pub struct RedisCluster {
    /// The initial primaries, followed by their replicas in the same order.
    pub(super) nodes: Vec<RedisServer>,
    ids: Vec<String>,
    /// The folder with the certificate of all nodes, if clients and nodes use TLS.
    tls: Option<TempDir>,
}

impl RedisCluster {
    /// Starts `primaries` primaries, and as many replicas.
    ///
    /// # Errors
    /// If a node does not start, or the nodes do not converge in time.
    pub fn start(primaries: usize) -> io::Result<RedisCluster> {
        RedisCluster::start_with(primaries, None)
    }

    /// Like [`start`](RedisCluster::start), with TLS. The nodes also use TLS with each other, because they
    /// otherwise do not learn each other's TLS ports.
    ///
    /// # Errors
    /// As [`start`](RedisCluster::start).
    pub fn secured(primaries: usize) -> io::Result<RedisCluster> {
        let folder = tempfile::Builder::new().prefix("tenure-cluster-").tempdir()?;
        write_certificate(folder.path())?;
        RedisCluster::start_with(primaries, Some(folder))
    }

    fn start_with(primaries: usize, tls: Option<TempDir>) -> io::Result<RedisCluster> {
        let timeout = NODE_TIMEOUT.as_millis().to_string();
        let mut extra = vec![
            // Without an announced address, Redis 7.0 crashes on a MEET whose sender has closed the connection. A busy
            // machine causes that, because a handshake ends with the node timeout.
            ["--cluster-announce-ip", "127.0.0.1"],
            ["--repl-diskless-sync-delay", "0"],
        ];
        if is_tuned() {
            extra.extend([
                ["--cluster-node-timeout", &timeout],
                // Slots that have a primary stay available while others do not.
                ["--cluster-require-full-coverage", "no"],
                // A replica may replace its primary however stale its data is.
                ["--cluster-replica-validity-factor", "0"],
            ]);
        }
        let mut extra: Vec<String> = extra.as_flattened().iter().map(|word| (*word).to_owned()).collect();
        if let Some(folder) = &tls {
            extra.extend(["--tls-cluster", "yes", "--tls-replication", "yes"].map(str::to_owned));
            for (name, file) in [
                ("--tls-cert-file", "certificate.pem"),
                ("--tls-key-file", "key.pem"),
                ("--tls-ca-cert-file", "certificate.pem"),
            ] {
                extra.extend([name.to_owned(), folder.path().join(file).display().to_string()]);
            }
        }
        let options = RedisOptions {
            member: Member::New,
            tls: tls.is_some(),
            append_only: is_tuned(),
            extra,
            ..RedisOptions::default()
        };
        let nodes = (0..primaries * 2).map(|_| RedisServer::start(options.clone()));
        let mut cluster = RedisCluster { nodes: nodes.collect::<io::Result<_>>()?, ids: Vec::new(), tls };
        for (number, node) in cluster.nodes.iter().enumerate() {
            let mut raw = node.raw(0)?;
            cluster.ids.push(raw.demand(&["CLUSTER", "MYID"])?.text().unwrap_or_default());
            raw.demand(&["CLUSTER", "SET-CONFIG-EPOCH", &(number + 1).to_string()])?;
            if number < primaries {
                let first = |number: usize| number * 16384 / primaries;
                let range = [first(number).to_string(), (first(number + 1) - 1).to_string()];
                raw.demand(&["CLUSTER", "ADDSLOTSRANGE", &range[0], &range[1]])?;
            }
        }
        // A node abandons a handshake after the node timeout. On a busy machine, the repeated TLS handshakes would keep
        // each other from ever finishing.
        cluster.tune_node_timeout(HANG)?;
        cluster.introduce_nodes()?;
        cluster.tune_node_timeout(NODE_TIMEOUT)?;
        for (node, primary) in cluster.nodes[primaries..].iter().zip(&cluster.ids) {
            node.demand(&["CLUSTER", "REPLICATE", primary])?;
        }
        cluster.agree()?;
        Ok(cluster)
    }

    fn tune_node_timeout(&self, timeout: Duration) -> io::Result<()> {
        if is_tuned() { self.set_node_timeout(timeout) } else { Ok(()) }
    }

    pub(super) fn set_node_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.configure("cluster-node-timeout", &timeout.as_millis().to_string())
    }

    pub(super) fn configure(&self, setting: &str, value: &str) -> io::Result<()> {
        self.nodes.iter().try_for_each(|node| node.demand(&["CONFIG", "SET", setting, value]).map(drop))
    }

    /// Waits until all nodes know each other by their IDs.
    fn introduce_nodes(&self) -> io::Result<()> {
        until("all nodes know each other", || {
            let mut is_complete = true;
            for node in &self.nodes {
                let known = node.text(&["CLUSTER", "NODES"]);
                let unknown_peers = self.nodes.iter().zip(&self.ids).filter(|(_, id)| !known.contains(*id));
                for (peer, _) in unknown_peers {
                    is_complete = false;
                    // A node ignores this command while the handshake is in progress.
                    let port = peer.address().port().to_string();
                    let _ = node.demand(&["CLUSTER", "MEET", "127.0.0.1", &port, &peer.bus().to_string()]);
                }
            }
            is_complete
        })
    }

    /// Waits until all running nodes serve their slots, and all running replicas are connected to their
    /// primaries.
    ///
    /// # Errors
    /// If the nodes do not converge in time.
    pub fn agree(&self) -> io::Result<()> {
        self.agree_within(HANG)
    }

    pub(super) fn agree_within(&self, timeout: Duration) -> io::Result<()> {
        let is_ready = |node: &RedisServer| {
            let follows = node.is_primary() || node.text(&REPLICATION).contains("master_link_status:up");
            follows && node.serves_its_slots()
        };
        poll(timeout, || self.running_nodes().all(is_ready).then_some(())).ok_or_else(|| {
            let mut message = format!("timed out after {timeout:?} waiting until all nodes agree");
            if let Some(node) = self.running_nodes().find(|node| !is_ready(node)) {
                message += &format!("; {} reports:\n{}", node.address(), node.text(&["CLUSTER", "NODES"]));
            }
            io::Error::other(message)
        })
    }

    pub(super) fn until(&self, what: &str, condition: impl Fn(&RedisServer) -> bool) -> io::Result<()> {
        until(what, || self.running_nodes().all(&condition))
    }

    fn running_nodes(&self) -> impl Iterator<Item = &RedisServer> {
        self.nodes.iter().filter(|node| node.process_id().is_some())
    }

    /// The servers.
    #[must_use]
    pub fn nodes(&self) -> &[RedisServer] {
        &self.nodes
    }

    /// The URL for clients, which names all nodes.
    #[must_use]
    pub fn url(&self) -> String {
        let address = |node: &RedisServer| node.tls_address().unwrap_or(node.address()).to_string();
        let addresses: Vec<String> = self.nodes.iter().map(address).collect();
        match &self.tls {
            None => format!("redis+cluster://{}?restart_wait=0", addresses.join(",")),
            Some(folder) => {
                let ca = folder.path().join("certificate.pem");
                format!("rediss+cluster://{}?restart_wait=0&ca={}", addresses.join(","), ca.display())
            }
        }
    }

    /// Returns the hash slot of a Redis key.
    ///
    /// # Panics
    /// If no node replies.
    #[must_use]
    pub fn slot(&self, name: &str) -> String {
        let ask = |node: &RedisServer| node.demand(&["CLUSTER", "KEYSLOT", name]).ok()?.int();
        self.nodes.iter().find_map(ask).expect("at least one node must reply").to_string()
    }

    /// Returns the indexes of the primary that serves a Redis key and of its replica.
    ///
    /// # Panics
    /// If no node becomes the primary in time.
    #[must_use]
    pub fn pair(&self, name: &str) -> (usize, usize) {
        let serves_key = |node: &RedisServer| node.is_primary() && node.demand(&["EXISTS", name]).is_ok();
        let primary = poll(HANG, || self.nodes.iter().position(serves_key))
            .unwrap_or_else(|| panic!("no node has {name}"));
        // Pairs never change: a failover only swaps the roles within a pair.
        (primary, (primary + self.nodes.len() / 2) % self.nodes.len())
    }

    /// Starts migrating a slot between two nodes. Until the migration ends, neither accepts requests for keys
    /// that it lacks.
    ///
    /// # Errors
    /// If a node rejects a command.
    pub fn open_slot(&self, slot: &str, from: usize, to: usize) -> io::Result<()> {
        self.nodes[to].demand(&["CLUSTER", "SETSLOT", slot, "IMPORTING", &self.ids[from]])?;
        self.nodes[from].demand(&["CLUSTER", "SETSLOT", slot, "MIGRATING", &self.ids[to]])?;
        Ok(())
    }

    /// Moves the keys of a slot that was [opened](RedisCluster::open_slot), and then the slot.
    ///
    /// # Errors
    /// If a node rejects a command.
    pub fn move_slot(&self, slot: &str, from: usize, to: usize) -> io::Result<()> {
        let mut source = self.nodes[from].raw(0)?;
        let mut target = self.nodes[to].raw(0)?;
        let port = self.nodes[to].address().port().to_string();
        loop {
            let names = source.demand(&["CLUSTER", "GETKEYSINSLOT", slot, "100"])?.texts();
            if names.is_empty() {
                break;
            }
            let mut command = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "KEYS"];
            command.extend(names.iter().map(String::as_str));
            source.demand(&command)?;
        }
        // Update the target first, so that it can serve the requests that the source redirects to it.
        for raw in [&mut target, &mut source] {
            raw.demand(&["CLUSTER", "SETSLOT", slot, "NODE", &self.ids[to]])?;
        }
        Ok(())
    }

    /// Promotes a replica by a manual failover, which loses no writes.
    ///
    /// # Errors
    /// If the replica cannot be reached, or does not take over in time.
    pub fn promote(&self, replica: usize) -> io::Result<()> {
        self.elect(replica)?;
        self.agree()
    }

    /// Requests manual failovers until a replica considers itself a primary.
    pub(super) fn elect(&self, replica: usize) -> io::Result<()> {
        let node = &self.nodes[replica];
        for _ in 0..10 {
            // A replica that is still catching up abandons the failover after some seconds.
            node.raw(0)?.ask(&["CLUSTER", "FAILOVER"])?;
            if poll(HANG / 10, || node.is_primary().then_some(())).is_some() {
                return Ok(());
            }
        }
        Err(io::Error::other("the replica did not take over"))
    }
}
