//! Redis deployments: a single server, a cluster, and Sentinels that monitor a primary and its replicas.

mod planned;
mod replicated;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;

pub use self::planned::SlotMigration;
pub use self::replicated::ReplicatedRedis;
use super::Data;
use super::process::{Server, Store, loopback, poll, until, wait_for, write_certificate};
use crate::patience::HANG;
use crate::raw::{Raw, Value};

const REPLICATION: [&str; 2] = ["INFO", "replication"];

/// A server's role in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Member {
    /// A single server.
    OfNone,
    /// The only node, which has all slots.
    Alone,
    /// A node that has no slots and knows no other node yet.
    New,
}

/// How a server is set up. The default: no password, no TLS, data appended to a file.
#[derive(Clone, Debug)]
pub struct RedisOptions {
    /// The password of the default user.
    pub password: Option<String>,
    /// Lines of an ACL file, such as `user app on >secret ~* +@all`.
    pub users: Vec<String>,
    /// Whether the server also listens for TLS, with a certificate made for `localhost` and `127.0.0.1`.
    pub tls: bool,
    /// Whether the server also listens on a [socket](RedisServer::socket) of this machine.
    pub unix: bool,
    /// Whether writes are appended to a file, without which nothing survives a kill.
    pub append_only: bool,
    /// Whether the server uses a clock that the test may [step](super::Server::step_clock).
    pub own_clock: bool,
    /// Whether it is a node of a cluster.
    pub member: Member,
    /// Further arguments, such as `--maxmemory 1mb`.
    pub extra: Vec<String>,
}

impl Default for RedisOptions {
    fn default() -> RedisOptions {
        RedisOptions {
            password: None,
            users: Vec::new(),
            tls: false,
            unix: false,
            append_only: true,
            own_clock: false,
            member: Member::OfNone,
            extra: Vec::new(),
        }
    }
}

/// A server with these options.
#[derive(Debug)]
pub struct Redis(RedisOptions);

/// A running `redis-server`, or the one named by `TENURE_REDIS_SERVER`.
pub type RedisServer = Server<Redis>;

impl Store for Redis {
    const NAME: &'static str = "redis-server";
    const DATA: &'static str = "appendonlydir";

    fn tls(&self) -> bool {
        self.0.tls
    }

    fn own_clock(&self) -> bool {
        self.0.own_clock
    }

    fn command(server: &RedisServer) -> io::Result<Command> {
        let (options, folder) = (&server.store.0, server.folder());
        let mut command = Command::new(RedisServer::program());
        let mut set = |name: &str, value: &str| {
            command.arg(format!("--{name}")).arg(value);
        };
        set("port", &server.ports[0].to_string());
        set("bind", "127.0.0.1");
        set("save", "");
        set("appendonly", if options.append_only { "yes" } else { "no" });
        // A write that reached the kernel survives the death of the process.
        set("appendfsync", "no");
        set("dir", &folder.to_string_lossy());
        if let Some(password) = &options.password {
            set("requirepass", password);
        }
        if !options.users.is_empty() {
            let users = folder.join("users.acl");
            std::fs::write(&users, options.users.join("\n") + "\n")?;
            set("aclfile", &users.to_string_lossy());
        }
        if options.unix {
            set("unixsocket", &server.socket().to_string_lossy());
        }
        if options.member != Member::OfNone {
            set("cluster-enabled", "yes");
            set("cluster-port", &server.bus().to_string());
        }
        if options.member == Member::Alone {
            std::fs::write(folder.join("nodes.conf"), server.follows_nobody())?;
        }
        if let Some(address) = server.tls_address() {
            set("tls-port", &address.port().to_string());
            set("tls-cert-file", &server.certificate().to_string_lossy());
            set("tls-key-file", &server.key().to_string_lossy());
            set("tls-ca-cert-file", &server.certificate().to_string_lossy());
            set("tls-auth-clients", "no");
        }
        command.args(&options.extra);
        Ok(command)
    }

    fn serves(server: &RedisServer) -> bool {
        let information =
            server.demand(&["PING"]).map(|_| server.text(&["INFO", "server"])).unwrap_or_default();
        let id = information.lines().find_map(|line| line.strip_prefix("process_id:")?.parse().ok());
        let answers = id.is_some() && id == server.process_id();
        answers && (server.store.0.member != Member::Alone || server.takes_over().is_ok())
    }
}

impl RedisServer {
    /// The program.
    #[must_use]
    pub fn program() -> PathBuf {
        std::env::var_os("TENURE_REDIS_SERVER").map_or_else(|| "redis-server".into(), PathBuf::from)
    }

    /// Why no server can be started here; `None` if one can.
    #[must_use]
    pub fn missing() -> Option<String> {
        match Command::new(RedisServer::program()).arg("--version").output() {
            Ok(output) if output.status.success() => None,
            Ok(output) => Some(format!("redis-server --version ended with {}", output.status)),
            Err(error) => Some(format!("redis-server cannot be started: {error}")),
        }
    }

    /// Starts a server and waits until it replies.
    ///
    /// # Errors
    /// If the server does not start or does not reply in time; the message carries the end of its log.
    pub fn start(options: RedisOptions) -> io::Result<RedisServer> {
        Server::started(|| Server::new(Redis(options.clone())))
    }

    /// Kills the server if it runs, and restarts it on the same port.
    ///
    /// # Errors
    /// If the server does not start, or if data should be kept that was never stored.
    pub fn restart(&self, data: Data) -> io::Result<()> {
        if data == Data::Kept && !self.store.0.append_only {
            return Err(io::Error::other("this server stores nothing that could be kept"));
        }
        self.start_again(data)
    }

    /// The port for the other nodes of the cluster, if it is a node of one.
    #[must_use]
    pub fn bus_port(&self) -> Option<u16> {
        (self.store.0.member != Member::OfNone).then(|| self.bus())
    }

    fn bus(&self) -> u16 {
        self.ports[2]
    }

    /// The address for TLS clients.
    #[must_use]
    pub fn tls_address(&self) -> Option<SocketAddr> {
        self.store.0.tls.then(|| loopback(self.ports[1]))
    }

    /// The socket on which it listens, if it was started with one.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.folder().join("redis.sock")
    }

    /// The password of the default user.
    #[must_use]
    pub fn password(&self) -> Option<&str> {
        self.store.0.password.as_deref()
    }

    /// A raw connection to a database, as the default user.
    ///
    /// # Errors
    /// If the server does not reply.
    pub fn raw(&self, database: u8) -> io::Result<Raw> {
        Raw::connect(self.address(), self.password(), database, HANG)
    }

    /// Sends one command on a connection of its own; a refusal is an error.
    fn demand(&self, words: &[&str]) -> io::Result<Value> {
        self.raw(0)?.demand(words)
    }

    /// The reply to a command; empty if there is none.
    fn text(&self, words: &[&str]) -> String {
        self.demand(words).ok().and_then(Value::text).unwrap_or_default()
    }

    fn is_primary(&self) -> bool {
        self.text(&REPLICATION).contains("role:master")
    }

    fn serves_its_slots(&self) -> bool {
        self.text(&["CLUSTER", "INFO"]).contains("cluster_state:ok")
    }

    /// A primary serves no client for two seconds after its start. So a lone node starts as a replica without a primary,
    /// and [takes over](RedisServer::takes_over) at once. Valkey crashes on a message if the node has no shard.
    fn follows_nobody(&self) -> String {
        let ([own, other], port, bus) = (IDS, self.address().port(), self.bus());
        format!(
            "{own} :{port}@{bus},,shard-id={own} myself,slave {other} 0 0 1 connected\n\
             {other} 127.0.0.1:1@1,,shard-id={own} master - 0 0 1 connected 0-16383\n\
             vars currentEpoch 1 lastVoteEpoch 0\n"
        )
    }

    fn takes_over(&self) -> io::Result<()> {
        if !self.serves_its_slots() {
            return Err(io::Error::other("it does not serve its slots"));
        }
        self.demand(&["CLUSTER", "FAILOVER", "TAKEOVER"])?;
        self.demand(&["CLUSTER", "FORGET", IDS[1]]).map(drop)
    }
}

/// How long a node may be unresponsive before it counts as failed. The whole failover takes about twice as long.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(1);

/// The ids of a lone node and of its fictitious primary.
const IDS: [&str; 2] =
    ["aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"];

/// A running cluster.
#[derive(Debug)]
pub struct RedisCluster {
    /// The first half were primaries at the beginning.
    nodes: Vec<RedisServer>,
    ids: Vec<String>,
    /// The folder with the certificate of all nodes, if clients and nodes use TLS.
    tls: Option<TempDir>,
}

impl RedisCluster {
    /// Starts `primaries` primaries, and as many replicas.
    ///
    /// # Errors
    /// If they do not start, or do not agree in time.
    pub fn start(primaries: usize) -> io::Result<RedisCluster> {
        RedisCluster::start_with(primaries, None)
    }

    /// The same over TLS, also between the nodes: only then do they know each other's TLS ports.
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
        let extra = [
            ["--cluster-node-timeout", &timeout],
            // Without an announced address, Redis 7.0 crashes on a MEET whose sender has closed the connection. A busy
            // machine causes that, because a handshake ends with the node timeout.
            ["--cluster-announce-ip", "127.0.0.1"],
            // Slots that have a primary stay available while others do not.
            ["--cluster-require-full-coverage", "no"],
            // A replica may replace its primary however stale its data is.
            ["--cluster-replica-validity-factor", "0"],
            ["--repl-diskless-sync-delay", "0"],
        ];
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
        let options =
            RedisOptions { member: Member::New, tls: tls.is_some(), extra, ..RedisOptions::default() };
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
        cluster.introduce_nodes()?;
        for (node, primary) in cluster.nodes[primaries..].iter().zip(&cluster.ids) {
            node.demand(&["CLUSTER", "REPLICATE", primary])?;
        }
        cluster.agree()?;
        Ok(cluster)
    }

    /// Waits until all nodes know each other by their IDs.
    fn introduce_nodes(&self) -> io::Result<()> {
        until("all nodes know each other", || {
            let mut is_complete = true;
            for node in &self.nodes {
                let known = node.text(&["CLUSTER", "NODES"]);
                let strangers = self.nodes.iter().zip(&self.ids).filter(|(_, id)| !known.contains(*id));
                for (stranger, _) in strangers {
                    is_complete = false;
                    // A node gives up a handshake after the node timeout, which a busy machine can exceed. It ignores this
                    // command while the handshake is in progress.
                    let port = stranger.address().port().to_string();
                    let _ =
                        node.demand(&["CLUSTER", "MEET", "127.0.0.1", &port, &stranger.bus().to_string()]);
                }
            }
            is_complete
        })
    }

    /// Waits until all nodes that run serve their slots, and replicas follow their primaries.
    ///
    /// # Errors
    /// If that takes too long.
    pub fn agree(&self) -> io::Result<()> {
        self.until("all nodes agree", |node| {
            let follows = node.is_primary() || node.text(&REPLICATION).contains("master_link_status:up");
            follows && node.serves_its_slots()
        })
    }

    fn until(&self, what: &str, holds: impl Fn(&RedisServer) -> bool) -> io::Result<()> {
        until(what, || self.nodes.iter().filter(|node| node.process_id().is_some()).all(&holds))
    }

    /// The servers, for a caller that has to own them.
    #[must_use]
    pub fn into_nodes(self) -> Vec<RedisServer> {
        self.nodes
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
            None => format!("redis+cluster://{}", addresses.join(",")),
            Some(folder) => {
                let ca = folder.path().join("certificate.pem");
                format!("rediss+cluster://{}?ca={}", addresses.join(","), ca.display())
            }
        }
    }

    /// The slot of a name.
    ///
    /// # Panics
    /// If no node answers.
    #[must_use]
    pub fn slot(&self, name: &str) -> String {
        let ask = |node: &RedisServer| node.demand(&["CLUSTER", "KEYSLOT", name]).ok()?.int();
        self.nodes.iter().find_map(ask).expect("a node answers").to_string()
    }

    /// The indexes of the primary of a name and of its replica, according to the running nodes.
    ///
    /// # Panics
    /// If no node becomes the primary in time.
    #[must_use]
    pub fn pair(&self, name: &str) -> (usize, usize) {
        let has = |node: &RedisServer| node.is_primary() && node.demand(&["EXISTS", name]).is_ok();
        let primary =
            poll(HANG, || self.nodes.iter().position(has)).unwrap_or_else(|| panic!("no node has {name}"));
        // Pairs never change: a failover only swaps the roles within a pair.
        (primary, (primary + self.nodes.len() / 2) % self.nodes.len())
    }

    /// Starts migrating a slot between two nodes. Until the migration ends, neither accepts requests for names that it lacks.
    ///
    /// # Errors
    /// If a node refuses.
    pub fn open_slot(&self, slot: &str, from: usize, to: usize) -> io::Result<()> {
        self.nodes[to].demand(&["CLUSTER", "SETSLOT", slot, "IMPORTING", &self.ids[from]])?;
        self.nodes[from].demand(&["CLUSTER", "SETSLOT", slot, "MIGRATING", &self.ids[to]])?;
        Ok(())
    }

    /// Moves the keys of a slot that was [opened](RedisCluster::open_slot), and then the slot.
    ///
    /// # Errors
    /// If a node refuses.
    pub fn move_slot(&self, slot: &str, from: usize, to: usize) -> io::Result<()> {
        let (mut source, mut target) = (self.nodes[from].raw(0)?, self.nodes[to].raw(0)?);
        let port = self.nodes[to].address().port().to_string();
        loop {
            let names = source.demand(&["CLUSTER", "GETKEYSINSLOT", slot, "100"])?.texts();
            if names.is_empty() {
                break;
            }
            let mut words = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "KEYS"];
            words.extend(names.iter().map(String::as_str));
            source.demand(&words)?;
        }
        // The target first, so that it can serve the requests that are redirected to it meanwhile.
        for raw in [&mut target, &mut source] {
            raw.demand(&["CLUSTER", "SETSLOT", slot, "NODE", &self.ids[to]])?;
        }
        Ok(())
    }

    /// Promotes a replica by a manual failover, which loses no writes.
    ///
    /// # Errors
    /// If the replica refuses, or does not take over in time.
    pub fn promote(&self, replica: usize) -> io::Result<()> {
        let node = &self.nodes[replica];
        for _ in 0..10 {
            // A replica that is still catching up abandons the failover after some seconds.
            node.raw(0)?.ask(&["CLUSTER", "FAILOVER"])?;
            if poll(HANG / 10, || node.is_primary().then_some(())).is_some() {
                return self.agree();
            }
        }
        Err(io::Error::other("the replica does not take over"))
    }
}

/// The name of the primary at the sentinels.
pub const PRIMARY: &str = "main";

/// How long a primary may be unresponsive before a sentinel marks it down: longer than a stall on a busy machine.
const DOWN_AFTER: &str = "1000";
/// The time limit of a request to a sentinel.
const SENTINEL_LIMIT: Duration = Duration::from_secs(1);

/// The primary that a sentinel monitors, and the sentinel's password and settings.
#[derive(Clone, Debug)]
pub struct Watch {
    primary: SocketAddr,
    password: Option<String>,
    settings: String,
}

/// A sentinel process.
pub type Sentinel = Server<Watch>;

impl Store for Watch {
    const NAME: &'static str = "redis-sentinel";

    fn command(server: &Sentinel) -> io::Result<Command> {
        let (Watch { primary, settings, .. }, [port, tls_port, ..]) = (&server.store, server.ports);
        let (folder, address, at) = (server.folder().display(), primary.ip(), primary.port());
        let mut settings = format!(
            "port {port}\nbind 127.0.0.1\ndir {folder}\n\
             sentinel monitor {PRIMARY} {address} {at} 2\n\
             sentinel down-after-milliseconds {PRIMARY} {DOWN_AFTER}\n\
             sentinel failover-timeout {PRIMARY} 2000\n{settings}"
        );
        if server.store.password.is_some() {
            settings.push_str(&format!("tls-port {tls_port}\n"));
        }
        // The sentinel saves its state in this file.
        let path = server.folder().join("sentinel.conf");
        std::fs::write(&path, settings)?;
        let mut command = Command::new(RedisServer::program());
        command.arg(path).arg("--sentinel");
        Ok(command)
    }

    /// Also shortens the sentinel's intervals: by default it takes seconds to discover the others.
    fn serves(server: &Sentinel) -> bool {
        let command = "SENTINEL DEBUG min-link-reconnect-period 200 publish-period 100 info-period 200 \
                       ask-period 200 tilt-period 500";
        server.ask(&command.split(' ').collect::<Vec<_>>()).is_ok()
    }
}

impl Sentinel {
    /// Starts a sentinel that monitors a primary. It knows no other sentinel yet.
    ///
    /// # Errors
    /// If the server does not start; the message carries the end of its log.
    pub fn start(primary: SocketAddr) -> io::Result<Sentinel> {
        let watch = Watch { primary, password: None, settings: String::new() };
        Server::started(|| Server::new(watch.clone()))
    }

    /// As [`start`](Sentinel::start), with a password of its own, and over TLS with the certificate of its primary.
    ///
    /// # Errors
    /// As `start`, and if the primary has no TLS.
    pub fn secured(primary: &RedisServer, password: &str) -> io::Result<Sentinel> {
        let address = primary.tls_address().ok_or_else(|| io::Error::other("the primary has no TLS"))?;
        let theirs = primary.password().unwrap_or_default();
        let (certificate, key) = (primary.certificate(), primary.key());
        let (certificate, key) = (certificate.display(), key.display());
        let settings = format!(
            "requirepass {password}\nsentinel auth-pass {PRIMARY} {theirs}\ntls-replication yes\ntls-auth-clients no\n\
             tls-cert-file {certificate}\ntls-key-file {key}\ntls-ca-cert-file {certificate}\n"
        );
        let watch = Watch { primary: address, password: Some(password.to_owned()), settings };
        Server::started(|| Server::new(watch.clone()))
    }

    fn ask(&self, words: &[&str]) -> io::Result<Value> {
        Raw::connect(self.address(), self.store.password.as_deref(), 0, SENTINEL_LIMIT)?.demand(words)
    }

    /// The address for TLS clients, if the sentinel is [secured](Sentinel::secured).
    #[must_use]
    pub fn tls_address(&self) -> SocketAddr {
        loopback(self.ports[1])
    }

    /// The primary's address according to this sentinel, if it replies.
    #[must_use]
    pub fn names(&self) -> Option<SocketAddr> {
        let answer = self.ask(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", PRIMARY]).ok()?.texts();
        answer.join(":").parse().ok()
    }

    /// Whether the sentinel knows these numbers of replicas and other sentinels.
    fn knows(&self, replicas: &str, others: &str) -> bool {
        let about = self.ask(&["SENTINEL", "MASTER", PRIMARY]).map(Value::texts).unwrap_or_default();
        let says = |name, value| about.chunks_exact(2).any(|pair| pair == [name, value]);
        says("num-slaves", replicas) && says("num-other-sentinels", others)
    }
}

/// Three servers, the first of which is the primary at the beginning, and three sentinels.
#[derive(Debug)]
pub struct WatchedRedis {
    sentinels: Vec<Sentinel>,
    servers: Vec<RedisServer>,
}

impl WatchedRedis {
    /// Starts the servers and sentinels, and waits until they have discovered each other.
    ///
    /// # Errors
    /// If one of them does not start, or they do not find each other in time.
    pub fn start() -> io::Result<WatchedRedis> {
        let options = |extra: &[&str]| RedisOptions {
            extra: extra.iter().map(|word| (*word).to_owned()).collect(),
            ..RedisOptions::default()
        };
        let quick = ["--repl-diskless-sync-delay", "0", "--repl-ping-replica-period", "1"];
        let mut servers = vec![RedisServer::start(options(&quick))?];
        let (primary, port) = (servers[0].address(), servers[0].address().port().to_string());
        let replica = [&quick[..], &["--replicaof", "127.0.0.1", &port]].concat();
        servers.push(RedisServer::start(options(&replica))?);
        servers.push(RedisServer::start(options(&replica))?);
        let sentinels = (0..3).map(|_| Sentinel::start(primary)).collect::<io::Result<_>>()?;
        let watched = WatchedRedis { sentinels, servers };
        until("the sentinels find each other", || {
            watched.sentinels.iter().all(|sentinel| sentinel.knows("2", "2")) && watched.is_in_step()
        })?;
        Ok(watched)
    }

    /// Whether both replicas follow the primary.
    fn is_in_step(&self) -> bool {
        self.servers[0].text(&REPLICATION).matches("state=online").count() == 2
    }

    /// The servers and the sentinels, for a caller that has to own them.
    #[must_use]
    pub fn into_parts(self) -> (Vec<RedisServer>, Vec<Sentinel>) {
        (self.servers, self.sentinels)
    }

    /// The servers.
    #[must_use]
    pub fn servers(&self) -> &[RedisServer] {
        &self.servers
    }

    /// The sentinels.
    #[must_use]
    pub fn sentinels(&self) -> &[Sentinel] {
        &self.sentinels
    }

    /// Waits until all sentinels that reply agree on a primary other than `server`, and returns its index.
    ///
    /// # Errors
    /// If they do not agree in time.
    pub fn successor_of(&self, server: usize) -> io::Result<usize> {
        let old = self.servers[server].address();
        wait_for("the sentinels name another primary", || {
            let mut named: Vec<_> = self.sentinels.iter().filter_map(Sentinel::names).collect();
            named.dedup();
            let [new] = named[..] else { return None };
            self.servers.iter().position(|server| server.address() == new && new != old)
        })
    }

    /// The URL for clients.
    #[must_use]
    pub fn url(&self) -> String {
        let addresses: Vec<String> = self.sentinels.iter().map(|it| it.address().to_string()).collect();
        format!("redis+sentinel://{}?master={PRIMARY}", addresses.join(","))
    }
}
