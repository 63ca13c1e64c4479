//! Redis Cluster, simulated over standalone servers, because real nodes gossip and replicate in real time.
//!
//! The slots form two shards, so at least one of the three nodes has none and serves as the replica. The simulator
//! answers `CLUSTER` and redirects commands as a node would, and moves a shard's keys with `DUMP` and `RESTORE`. All
//! nodes learn of a change at the same moment.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use rand::RngExt;
use tenure::Key;
use tenure::engine::Owner;
use tenure_lab::raw::resp;

use super::{Servers, first_word};
use crate::wire::Deployment;
use crate::wire::plan::{Plan, pick};
use crate::wire::store::{Change, Direction, Entry, Message, Route, Store, host};

const SHARDS: usize = 2;
const SLOTS_PER_SHARD: usize = 16384 / SHARDS;
const PORT: u16 = 6379;

/// A key with its value and expiry.
struct Dump {
    name: Vec<u8>,
    value: Vec<u8>,
    /// In Unix milliseconds, or 0 for none.
    expiry: Vec<u8>,
}

#[derive(Clone, Copy)]
struct Migration {
    shard: usize,
    target: usize,
}

/// Who serves which slots.
#[derive(Default)]
struct Topology {
    /// The primary of each shard.
    primaries: [usize; SHARDS],
    /// Each shard with the nodes that have lost it.
    former_primaries: BTreeSet<(usize, usize)>,
    /// How often a shard has moved to one of its former primaries.
    slot_returns: usize,
    epoch: u64,
    migration: Option<Migration>,
    /// The connections whose last command was `ASKING`.
    asking: BTreeSet<usize>,
    /// Each connection with the shard channels to which it has subscribed.
    subscriptions: BTreeSet<(usize, Vec<u8>)>,
}

pub(in crate::wire) struct Cluster {
    servers: Servers,
    topology: Topology,
    /// The data of a replica that has stopped replicating.
    stale_replica: Option<Vec<Dump>>,
}

impl Cluster {
    pub(in crate::wire) fn start() -> io::Result<Cluster> {
        let servers = Servers::start(Deployment::Cluster)?;
        Ok(Cluster { servers, topology: Topology::default(), stale_replica: None })
    }

    fn shards_of(&self, node: usize) -> Vec<usize> {
        (0..SHARDS).filter(|shard| self.topology.primaries[*shard] == node).collect()
    }

    fn dump(&mut self, node: usize, shards: &[usize]) -> io::Result<Vec<Dump>> {
        let server = self.servers.server(node)?;
        let names = server.call(&[b"KEYS", b"*"])?;
        let mut dumps = Vec::new();
        for name in resp::words(&names).filter(|name| shards.contains(&shard_of(name))) {
            let value = first_word(&server.call(&[b"DUMP", name])?).to_vec();
            let expiry = first_word(&server.call(&[b"PEXPIRETIME", name])?).to_vec();
            let expiry = if expiry == b"-1" { b"0".to_vec() } else { expiry };
            dumps.push(Dump { name: name.to_vec(), value, expiry });
        }
        Ok(dumps)
    }

    /// Makes `target` the primary of shards of `source`. It gets their current keys, unless `stale` has others.
    fn move_shards(
        &mut self,
        source: usize,
        target: usize,
        shards: &[usize],
        stale: Option<Vec<Dump>>,
    ) -> io::Result<()> {
        let current = self.dump(source, shards)?;
        for Dump { name, .. } in &current {
            self.servers.server(source)?.call(&[b"DEL", name])?;
        }
        for Dump { name, value, expiry } in stale.unwrap_or(current) {
            self.servers.server(target)?.call(&[b"RESTORE", &name, &expiry, &value, b"ABSTTL"])?;
        }
        for shard in shards {
            let topology = &mut self.topology;
            topology.primaries[*shard] = target;
            topology.former_primaries.insert((*shard, source));
            topology.slot_returns += usize::from(topology.former_primaries.contains(&(*shard, target)));
        }
        self.topology.epoch += 1;
        for node in [source, target] {
            self.servers.server(node)?;
            self.servers.read_entries(node)?;
        }
        Ok(())
    }

    /// Ends the subscriptions to the channels of shards on a node, and returns the notifications of that.
    fn unsubscribe(&mut self, node: usize, shards: &[usize]) -> io::Result<Vec<Message>> {
        let mut messages = Vec::new();
        for (connection, channel) in self.topology.subscriptions.clone() {
            let is_on_node =
                self.servers.sessions.get(&connection).is_some_and(|session| session.server == node);
            if is_on_node && shards.contains(&shard_of(&channel)) {
                let route = Route { connection, client: 0, server: node };
                self.servers.forward(
                    route,
                    &resp::command(&[b"SUNSUBSCRIBE".as_slice(), &channel]),
                    &mut messages,
                )?;
                self.topology.subscriptions.remove(&(connection, channel));
            }
        }
        Ok(messages)
    }

    fn fail_over(&mut self, node: usize) -> io::Result<Vec<Message>> {
        let stale = self.stale_replica.take();
        let shards = self.shards_of(node);
        let replica = (0..self.servers.nodes.len()).find(|other| self.shards_of(*other).is_empty());
        let Some(replica) = replica.filter(|_| !shards.is_empty()) else { return Ok(Vec::new()) };
        self.move_shards(node, replica, &shards, stale)?;
        self.servers.report_promotion(replica);
        self.servers.nodes[node].identity.is_replica = true;
        self.servers.nodes[node].identity.replication_id =
            self.servers.nodes[replica].identity.replication_id;
        // Whether a demoted primary keeps its subscribers depends on the version.
        if self.servers.random.random_bool(0.5) { self.unsubscribe(node, &shards) } else { Ok(Vec::new()) }
    }

    fn begin_migration(&mut self, node: usize) {
        let shards = self.shards_of(node);
        if shards.is_empty() {
            return;
        }
        let others: Vec<usize> = (0..self.servers.nodes.len()).filter(|other| *other != node).collect();
        let random = &mut self.servers.random;
        let migration = Migration { shard: pick(random, &shards), target: pick(random, &others) };
        if self.servers.nodes[migration.target].identity.is_replica {
            self.servers.report_promotion(migration.target);
        }
        self.topology.migration = Some(migration);
    }

    fn end_migration(&mut self, node: usize) -> io::Result<Vec<Message>> {
        let Some(Migration { shard, target }) = self.topology.migration.take() else { return Ok(Vec::new()) };
        self.move_shards(node, target, &[shard], None)?;
        self.unsubscribe(node, &[shard])
    }
}

impl Topology {
    /// Returns the reply to a command that the node does not pass to its server.
    fn answer(
        &mut self,
        servers: &mut Servers,
        route: Route,
        words: &[&[u8]],
    ) -> io::Result<Option<Vec<u8>>> {
        let is_asking = self.asking.remove(&route.connection);
        let keys = match words {
            [b"CLUSTER", b"INFO"] => {
                let info = format!("cluster_state:ok\r\ncluster_current_epoch:{}\r\n", self.epoch);
                return Ok(Some(resp::bulk(info.as_bytes())));
            }
            [b"CLUSTER", b"SLOTS"] => return Ok(Some(self.slots(route.client))),
            [b"ASKING"] => {
                self.asking.insert(route.connection);
                return Ok(Some(b"+OK\r\n".to_vec()));
            }
            [b"EVAL" | b"EVALSHA", _, count, rest @ ..] => {
                &rest[..String::from_utf8_lossy(count).parse().map_err(io::Error::other)?]
            }
            [b"HELLO" | b"SCRIPT" | b"SCAN", ..] | [] | [_] => &[],
            [b"EXISTS", keys @ ..] => keys,
            [_, key, ..] => std::slice::from_ref(key),
        };
        let Some(first) = keys.first() else { return Ok(None) };
        let slot = slot_of(first);
        if keys.iter().any(|key| slot_of(key) != slot) {
            return Ok(Some(b"-CROSSSLOT the keys are in different slots\r\n".to_vec()));
        }
        let redirect =
            |kind, node| Some(format!("-{kind} {slot} {}:{PORT}\r\n", host(route.client, node)).into_bytes());
        let shard = slot / SLOTS_PER_SHARD;
        let target =
            self.migration.filter(|migration| migration.shard == shard).map(|migration| migration.target);
        let is_importing = is_asking && target == Some(route.server);
        if self.primaries[shard] != route.server && !is_importing {
            return Ok(redirect("MOVED", self.primaries[shard]));
        }
        if words[0] == b"SSUBSCRIBE" {
            self.subscriptions.insert((route.connection, first.to_vec()));
            return Ok(None);
        }
        let Some(target) = target else { return Ok(None) };
        let reply = servers.server(route.server)?.call(&[&[&b"EXISTS"[..]], keys].concat())?;
        let existing: usize =
            String::from_utf8_lossy(first_word(&reply)).parse().map_err(io::Error::other)?;
        Ok(if existing == keys.len() || is_importing && keys.len() == 1 {
            None
        } else if existing == 0 && !is_importing {
            redirect("ASK", target)
        } else {
            Some(b"-TRYAGAIN the slot is migrating\r\n".to_vec())
        })
    }

    fn slots(&self, client: u32) -> Vec<u8> {
        let mut reply = format!("*{SHARDS}\r\n").into_bytes();
        for (shard, primary) in self.primaries.iter().enumerate() {
            let first = shard * SLOTS_PER_SHARD;
            reply.extend(format!("*3\r\n:{first}\r\n:{}\r\n*2\r\n", first + SLOTS_PER_SHARD - 1).bytes());
            reply.extend(resp::bulk(host(client, *primary).as_bytes()));
            reply.extend(format!(":{PORT}\r\n").bytes());
        }
        reply
    }
}

/// Returns the slot of a name: the CRC16 of its hash tag, or else of the whole name.
fn slot_of(name: &[u8]) -> usize {
    let text = String::from_utf8_lossy(name);
    let tag = text.split_once('{').and_then(|(_, rest)| rest.split_once('}')).map(|(tag, _)| tag);
    let mut crc = 0_u16;
    for byte in tag.filter(|tag| !tag.is_empty()).map_or(name, str::as_bytes) {
        // This is eight steps of the division by the polynomial 0x1021.
        let mut top = (crc >> 8) ^ u16::from(*byte);
        top ^= top >> 4;
        crc = (crc << 8) ^ (top << 12) ^ (top << 5) ^ top;
    }
    usize::from(crc) % (SLOTS_PER_SHARD * SHARDS)
}

fn shard_of(name: &[u8]) -> usize {
    slot_of(name) / SLOTS_PER_SHARD
}

impl Store for Cluster {
    fn reset(&mut self, plan: &Plan, keys: &[Key]) -> io::Result<()> {
        self.topology = Topology { primaries: [0, 1], ..Topology::default() };
        self.stale_replica = None;
        self.servers.reset(plan, keys)?;
        self.servers.nodes[SHARDS].identity.is_replica = true;
        Ok(())
    }

    fn set_time(&mut self, elapsed: Duration) {
        self.servers.set_time(elapsed);
    }

    fn request_length(&self, bytes: &[u8]) -> Option<usize> {
        self.servers.request_length(bytes)
    }

    fn owners_in(&self, request: &[u8]) -> Vec<Owner> {
        let owner = |word: &[u8]| str::from_utf8(word.strip_prefix(b"t1:")?.get(..32)?).ok()?.parse().ok();
        resp::words(request).filter_map(owner).collect()
    }

    fn execute(&mut self, route: Route, requests: &[Vec<u8>]) -> io::Result<Vec<Message>> {
        self.servers
            .execute_with(route, requests, |servers, words| self.topology.answer(servers, route, words))
    }

    fn disconnect(&mut self, connection: usize) -> io::Result<()> {
        self.servers.disconnect(connection)
    }

    fn change(&mut self, node: usize, change: Change) -> io::Result<Vec<Message>> {
        match change {
            Change::StopReplication => self.stale_replica = Some(self.dump(node, &self.shards_of(node))?),
            Change::FailOver => return self.fail_over(node),
            Change::BeginMigration => self.begin_migration(node),
            Change::EndMigration => return self.end_migration(node),
            _ => return self.servers.change(node, change),
        }
        Ok(Vec::new())
    }

    fn slot_returns(&self) -> usize {
        self.topology.slot_returns
    }

    fn entries(&self) -> Vec<Entry> {
        self.servers.entries()
    }

    fn describe(&self, direction: Direction, bytes: &[u8]) -> String {
        self.servers.describe(direction, bytes)
    }
}
