//! Standalone Redis servers: one for the Redis engine, and several for Redlock or beneath a simulated cluster.
//!
//! A real server draws its run ID and replication ID at random, so the simulator answers `INFO` itself. That also makes
//! a restart cheap: the server loses its connections, its scripts and perhaps its data, and reports new IDs. All other
//! commands reach the real server.

mod cluster;
mod server;
mod trace;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::Key;
use tenure_lab::raw::resp;
use tenure_lab::server::Data;

pub(super) use self::cluster::Cluster;
use self::server::{Server, Socket};
use super::Deployment;
use super::plan::Plan;
use super::store::{Change, Direction, EPOCH, Entry, EntryId, Message, Role, Route, Store};

/// How far the clocks of Redlock's servers are apart at most, in milliseconds. The engine tolerates 10 s.
const MAX_SKEW_MILLIS: u64 = 4000;

/// What `INFO` says about a server.
#[derive(Default)]
struct Identity {
    run_id: u128,
    replication_id: u128,
    /// Nonzero after a promotion.
    earlier_replication_id: u128,
    is_replica: bool,
    started: Duration,
}

struct Node {
    server: Server,
    identity: Identity,
    /// How far the server's clock is ahead of the store's.
    skew: Duration,
    /// The hash of the script that reads the entries.
    entries_script: Vec<u8>,
    /// The entries after the last write.
    entries: Vec<Entry>,
}

/// The server's side of a client's connection.
struct Session {
    server: usize,
    socket: Socket,
    has_subscribed: bool,
}

/// Independent servers.
pub(super) struct Servers {
    deployment: Deployment,
    nodes: Vec<Node>,
    sessions: BTreeMap<usize, Session>,
    keys: Vec<Key>,
    now: Duration,
    random: StdRng,
}

impl Servers {
    pub(super) fn start(deployment: Deployment) -> io::Result<Servers> {
        let start_node = |_| {
            Ok(Node {
                server: Server::start()?,
                identity: Identity::default(),
                skew: Duration::ZERO,
                entries_script: Vec::new(),
                entries: Vec::new(),
            })
        };
        Ok(Servers {
            deployment,
            nodes: (0..deployment.servers()).map(start_node).collect::<io::Result<_>>()?,
            sessions: BTreeMap::new(),
            keys: Vec::new(),
            now: Duration::ZERO,
            random: StdRng::seed_from_u64(0),
        })
    }

    /// Returns a server whose clock shows the current time.
    fn server(&mut self, number: usize) -> io::Result<&mut Server> {
        let node = &mut self.nodes[number];
        node.server.set_time(EPOCH + self.now + node.skew)?;
        Ok(&mut node.server)
    }

    /// Executes commands in order. `answer` may reply to a command in place of the server.
    fn execute_with(
        &mut self,
        route: Route,
        requests: &[Vec<u8>],
        mut answer: impl FnMut(&mut Servers, &[&[u8]]) -> io::Result<Option<Vec<u8>>>,
    ) -> io::Result<Vec<Message>> {
        self.server(route.server)?;
        let mut messages = Vec::new();
        let mut may_have_written = false;
        for request in requests {
            let words: Vec<_> = resp::words(request).collect();
            let reply =
                if words[0] == b"INFO" { Some(self.info(route.server)) } else { answer(self, &words)? };
            if let Some(bytes) = reply {
                messages.push(Message { connection: route.connection, bytes });
            } else {
                may_have_written |= !matches!(words[0], b"HELLO" | b"PING" | b"SCRIPT");
                self.forward(route, request, &mut messages)?;
            }
        }
        if may_have_written {
            // The server has written all notifications by the time it answers this further request.
            self.read_entries(route.server)?;
            for (connection, session) in &mut self.sessions {
                if session.has_subscribed && session.server == route.server {
                    let published = session.socket.drain()?.into_iter();
                    messages.extend(published.map(|bytes| Message { connection: *connection, bytes }));
                }
            }
        }
        Ok(messages)
    }

    /// Lets the server execute a command, and adds what it writes to that connection up to the reply.
    fn forward(&mut self, route: Route, request: &[u8], messages: &mut Vec<Message>) -> io::Result<()> {
        let Route { connection, server, .. } = route;
        let mut session = match self.sessions.remove(&connection) {
            Some(session) => session,
            None => Session { server, socket: self.nodes[server].server.connect()?, has_subscribed: false },
        };
        session.socket.write(request)?;
        loop {
            let bytes = session.socket.next()?;
            let is_reply = !is_published(&bytes);
            session.has_subscribed |= bytes.starts_with(b">");
            messages.push(Message { connection, bytes });
            if is_reply {
                self.sessions.insert(connection, session);
                return Ok(());
            }
        }
    }

    fn info(&self, server: usize) -> Vec<u8> {
        let Node { server, identity, .. } = &self.nodes[server];
        let fields = [
            format!("redis_version:{}", server.version),
            "redis_mode:standalone".to_owned(),
            format!("run_id:{:032x}00000000", identity.run_id),
            format!("uptime_in_seconds:{}", (self.now - identity.started).as_secs()),
            format!("role:{}", if identity.is_replica { "slave" } else { "master" }),
            format!("master_replid:{:032x}00000000", identity.replication_id),
            format!("master_replid2:{:032x}00000000", identity.earlier_replication_id),
            "maxmemory:0\r\nmaxmemory_policy:noeviction\r\nevicted_keys:0\r\ncmdstat_hello:calls=1\r\n"
                .to_owned(),
        ];
        resp::bulk(fields.join("\r\n").as_bytes())
    }

    fn read_entries(&mut self, server: usize) -> io::Result<()> {
        let voter = if self.deployment == Deployment::Redlock { server } else { 0 };
        let node = &mut self.nodes[server];
        let mut call: Vec<&[u8]> = vec![b"EVALSHA", &node.entries_script, b"0"];
        call.extend(self.keys.iter().map(|key| key.as_str().as_bytes()));
        let reply = node.server.call(&call)?;
        let origin = EPOCH + node.skew;
        let read = |[key, role, owner, expires]: &[&[u8]; 4]| {
            let key = self.keys.iter().find(|known| known.as_str().as_bytes() == *key)?.clone();
            let role = if *role == b"holder" { Role::Holder } else { Role::Waiter };
            let owner = str::from_utf8(owner).ok()?.parse().ok()?;
            let expires = Duration::from_millis(str::from_utf8(expires).ok()?.parse().ok()?);
            Some(Entry { id: EntryId { key, role, owner, voter }, expires: expires.saturating_sub(origin) })
        };
        let words: Vec<_> = resp::words(&reply).collect();
        let entries: Option<_> = words.as_chunks().0.iter().map(read).collect();
        node.entries = entries
            .ok_or_else(|| io::Error::other(format!("invalid entries: {}", trace::describe(&reply))))?;
        Ok(())
    }

    fn flush_scripts(&mut self, server: usize) -> io::Result<()> {
        let node = &mut self.nodes[server];
        node.server.call(&[b"SCRIPT", b"FLUSH"])?;
        let loaded = node.server.call(&[b"SCRIPT", b"LOAD", include_bytes!("entries.lua")])?;
        node.entries_script = first_word(&loaded).to_vec();
        Ok(())
    }

    fn restart(&mut self, server: usize, data: Data) -> io::Result<()> {
        if data == Data::Dropped {
            self.server(server)?.call(&[b"FLUSHALL"])?;
            self.nodes[server].entries.clear();
        }
        self.nodes[server].identity = Identity {
            run_id: self.random.random(),
            replication_id: self.random.random(),
            earlier_replication_id: 0,
            is_replica: self.nodes[server].identity.is_replica,
            started: self.now,
        };
        self.flush_scripts(server)
    }

    /// Makes `INFO` report a promotion.
    fn report_promotion(&mut self, server: usize) {
        let identity = &mut self.nodes[server].identity;
        identity.is_replica = false;
        identity.earlier_replication_id =
            std::mem::replace(&mut identity.replication_id, self.random.random());
    }
}

impl Store for Servers {
    fn reset(&mut self, plan: &Plan, keys: &[Key]) -> io::Result<()> {
        for session in std::mem::take(&mut self.sessions).into_values() {
            session.socket.close()?;
        }
        self.keys = keys.to_vec();
        self.now = Duration::ZERO;
        self.random = StdRng::seed_from_u64(plan.seed ^ 0x5e2f_0000);
        for server in 0..self.nodes.len() {
            if self.deployment == Deployment::Redlock {
                self.nodes[server].skew = Duration::from_millis(self.random.random_range(0..MAX_SKEW_MILLIS));
            }
            self.nodes[server].identity.is_replica = false;
            self.server(server)?.call(&[b"REPLICAOF", b"NO", b"ONE"])?;
            self.restart(server, Data::Dropped)?;
        }
        Ok(())
    }

    fn set_time(&mut self, elapsed: Duration) {
        self.now = elapsed;
    }

    fn request_length(&self, bytes: &[u8]) -> Option<usize> {
        resp::length(bytes)
    }

    fn execute(&mut self, route: Route, requests: &[Vec<u8>]) -> io::Result<Vec<Message>> {
        self.execute_with(route, requests, |_, _| Ok(None))
    }

    fn disconnect(&mut self, connection: usize) -> io::Result<()> {
        self.sessions.remove(&connection).map_or(Ok(()), |session| session.socket.close())
    }

    fn change(&mut self, server: usize, change: Change) -> io::Result<Vec<Message>> {
        match change {
            Change::FlushScripts => self.flush_scripts(server)?,
            Change::Restart(data) => self.restart(server, data)?,
            Change::Demote => {
                // Nothing can listen on port 0, so the replica keeps its data.
                self.server(server)?.call(&[b"REPLICAOF", b"127.0.0.1", b"0"])?;
                self.nodes[server].identity.is_replica = true;
            }
            Change::Promote => {
                self.server(server)?.call(&[b"REPLICAOF", b"NO", b"ONE"])?;
                self.report_promotion(server);
            }
            _ => return Err(io::Error::other(format!("{change:?} needs a cluster"))),
        }
        Ok(Vec::new())
    }

    fn entries(&self) -> Vec<Entry> {
        self.nodes.iter().flat_map(|node| node.entries.iter().cloned()).collect()
    }

    fn describe(&self, _: Direction, bytes: &[u8]) -> String {
        trace::describe(bytes)
    }
}

/// Returns the first text of a reply, which is empty if there is none.
fn first_word(reply: &[u8]) -> &[u8] {
    resp::words(reply).next().unwrap_or_default()
}

/// Whether a value is a published message, as opposed to the reply to a command.
fn is_published(value: &[u8]) -> bool {
    value.starts_with(b">") && matches!(first_word(value), b"message" | b"smessage")
}
