//! A single Redis server. The submodules combine servers into clusters and replicated deployments.

mod cluster;
mod planned;
mod redlock;
mod replicated;
mod sentinel;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

pub use self::cluster::{NODE_TIMEOUT, RedisCluster};
pub use self::planned::SlotMigration;
pub use self::replicated::ReplicatedRedis;
pub use self::sentinel::{PRIMARY, Sentinel, WatchedRedis};
use super::ports::loopback;
use super::{Data, Server, Store};
use crate::patience::HANG;
use crate::raw::redis::{Raw, Value};

const REPLICATION: [&str; 2] = ["INFO", "replication"];

/// The IDs of a lone node and of its fictitious primary.
const LONE_NODE_IDS: [&str; 2] =
    ["aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb"];

/// A server's role in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Member {
    /// A standalone server.
    OfNone,
    /// The only node, which has all slots.
    Alone,
    /// A node that has no slots and knows no other node yet.
    New,
}

/// The options of a server. By default it has no password and no TLS, and uses an append-only file.
#[derive(Clone, Debug)]
pub struct RedisOptions {
    /// The password of the default user.
    pub password: Option<String>,
    /// Lines of an ACL file, such as `user app on >secret ~* +@all`.
    pub users: Vec<String>,
    /// Whether the server also listens for TLS, with a certificate for `localhost` and `127.0.0.1`.
    pub tls: bool,
    /// Whether the server also listens on a [Unix socket](RedisServer::socket).
    pub unix: bool,
    /// Whether writes are appended to a file, without which nothing survives a kill.
    pub append_only: bool,
    /// Whether the server uses a clock that the test may [step](super::Server::step_clock).
    pub own_clock: bool,
    /// The server's role in a cluster.
    pub member: Member,
    /// Additional arguments, such as `--maxmemory 1mb`.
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

/// The Redis-specific part of a [`RedisServer`].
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
        let options = &server.store.0;
        let folder = server.folder();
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
            std::fs::write(folder.join("nodes.conf"), server.lone_node_config())?;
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
        let info = server.demand(&["PING"]).map(|_| server.text(&["INFO", "server"])).unwrap_or_default();
        let id = info.lines().find_map(|line| line.strip_prefix("process_id:")?.parse().ok());
        let is_this_process = id.is_some() && id == server.process_id();
        is_this_process && (server.store.0.member != Member::Alone || server.take_over().is_ok())
    }
}

impl RedisServer {
    /// Returns the path of the server's program.
    #[must_use]
    pub fn program() -> PathBuf {
        std::env::var_os("TENURE_REDIS_SERVER").map_or_else(|| "redis-server".into(), PathBuf::from)
    }

    /// Returns the reason why no server can be started on this machine, if there is one.
    #[must_use]
    pub fn missing() -> Option<String> {
        match Command::new(RedisServer::program()).arg("--version").output() {
            Ok(output) if output.status.success() => None,
            Ok(output) => Some(format!("redis-server --version failed with {}", output.status)),
            Err(error) => Some(format!("redis-server cannot be started: {error}")),
        }
    }

    /// Starts a server and waits until it replies.
    ///
    /// # Errors
    /// If the server does not start or does not reply in time. The error includes the end of its log.
    pub fn start(options: RedisOptions) -> io::Result<RedisServer> {
        Server::started(|| Server::new(Redis(options.clone())))
    }

    /// Kills the server if it runs, and restarts it on the same port.
    ///
    /// # Errors
    /// If the server does not start, or if `data` is [`Data::Kept`] and the server has no append-only file.
    pub fn restart(&self, data: Data) -> io::Result<()> {
        if data == Data::Kept && !self.store.0.append_only {
            return Err(io::Error::other("the server must have an append-only file to keep its data"));
        }
        self.relaunch(data)
    }

    /// Returns the port of the cluster bus, if the server is a cluster node.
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

    /// Returns the path of the Unix socket, which exists only with [`RedisOptions::unix`].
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

    /// Sends one command on a new connection, and treats an error reply as an error.
    fn demand(&self, command: &[&str]) -> io::Result<Value> {
        self.raw(0)?.demand(command)
    }

    /// Returns the text of a command's reply, or an empty string if the command fails.
    fn text(&self, command: &[&str]) -> String {
        self.demand(command).ok().and_then(Value::text).unwrap_or_default()
    }

    fn is_primary(&self) -> bool {
        self.text(&REPLICATION).contains("role:master")
    }

    fn serves_its_slots(&self) -> bool {
        self.text(&["CLUSTER", "INFO"]).contains("cluster_state:ok")
    }

    /// Returns the `nodes.conf` of a cluster with one node. A primary serves no client for two seconds after
    /// its start, so the node starts as the replica of a fictitious primary and [takes
    /// over](RedisServer::take_over) immediately. It needs a shard ID, because Valkey otherwise crashes on a
    /// message.
    fn lone_node_config(&self) -> String {
        let [own, other] = LONE_NODE_IDS;
        let port = self.address().port();
        let bus = self.bus();
        format!(
            "{own} :{port}@{bus},,shard-id={own} myself,slave {other} 0 0 1 connected\n\
             {other} 127.0.0.1:1@1,,shard-id={own} master - 0 0 1 connected 0-16383\n\
             vars currentEpoch 1 lastVoteEpoch 0\n"
        )
    }

    fn take_over(&self) -> io::Result<()> {
        if !self.serves_its_slots() {
            return Err(io::Error::other("the node does not serve its slots"));
        }
        self.demand(&["CLUSTER", "FAILOVER", "TAKEOVER"])?;
        self.demand(&["CLUSTER", "FORGET", LONE_NODE_IDS[1]]).map(drop)
    }
}
