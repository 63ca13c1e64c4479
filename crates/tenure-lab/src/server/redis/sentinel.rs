//! Sentinels, and a deployment in which they monitor a primary and its replicas.

use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use super::{REPLICATION, RedisOptions, RedisServer};
use crate::raw::redis::{Raw, Value};
use crate::server::ports::loopback;
use crate::server::wait::{until, wait_for};
use crate::server::{Server, Store};

/// The name under which the sentinels monitor the primary.
pub const PRIMARY: &str = "main";

/// How long a primary may be unresponsive before a sentinel marks it down: longer than a stall on a busy machine.
const DOWN_AFTER_MS: &str = "1000";
/// The timeout of a request to a sentinel.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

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
        let Watch { primary, settings, .. } = &server.store;
        let [port, tls_port, ..] = server.ports;
        let folder = server.folder().display();
        let primary_ip = primary.ip();
        let primary_port = primary.port();
        let mut settings = format!(
            "port {port}\nbind 127.0.0.1\ndir {folder}\n\
             sentinel monitor {PRIMARY} {primary_ip} {primary_port} 2\n\
             sentinel down-after-milliseconds {PRIMARY} {DOWN_AFTER_MS}\n\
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
    /// If the server does not start. The error includes the end of its log.
    pub fn start(primary: SocketAddr) -> io::Result<Sentinel> {
        let watch = Watch { primary, password: None, settings: String::new() };
        Server::started(|| Server::new(watch.clone()))
    }

    /// Like [`start`](Sentinel::start), with a password and TLS. The sentinel uses its primary's certificate.
    ///
    /// # Errors
    /// As `start`, and if the primary has no TLS.
    pub fn secured(primary: &RedisServer, password: &str) -> io::Result<Sentinel> {
        let address = primary.tls_address().ok_or_else(|| io::Error::other("the primary has no TLS"))?;
        let primary_password = primary.password().unwrap_or_default();
        let certificate = primary.certificate();
        let key = primary.key();
        let certificate = certificate.display();
        let key = key.display();
        let settings = format!(
            "requirepass {password}\nsentinel auth-pass {PRIMARY} {primary_password}\n\
             tls-replication yes\ntls-auth-clients no\n\
             tls-cert-file {certificate}\ntls-key-file {key}\ntls-ca-cert-file {certificate}\n"
        );
        let watch = Watch { primary: address, password: Some(password.to_owned()), settings };
        Server::started(|| Server::new(watch.clone()))
    }

    pub(super) fn ask(&self, command: &[&str]) -> io::Result<Value> {
        Raw::connect(self.address(), self.store.password.as_deref(), 0, REQUEST_TIMEOUT)?.demand(command)
    }

    /// The address for TLS clients, if the sentinel is [secured](Sentinel::secured).
    #[must_use]
    pub fn tls_address(&self) -> SocketAddr {
        loopback(self.ports[1])
    }

    /// The primary's address according to this sentinel, if it replies.
    #[must_use]
    pub fn names(&self) -> Option<SocketAddr> {
        let reply = self.ask(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", PRIMARY]).ok()?.texts();
        reply.join(":").parse().ok()
    }

    /// Whether the sentinel knows these numbers of replicas and other sentinels.
    fn knows(&self, replicas: &str, others: &str) -> bool {
        let fields = self.ask(&["SENTINEL", "MASTER", PRIMARY]).map(Value::texts).unwrap_or_default();
        let has_field = |name, value| fields.as_chunks::<2>().0.iter().any(|pair| *pair == [name, value]);
        has_field("num-slaves", replicas) && has_field("num-other-sentinels", others)
    }
}

/// Three servers and three sentinels. The first server is the initial primary.
#[derive(Debug)]
pub struct WatchedRedis {
    pub(super) sentinels: Vec<Sentinel>,
    pub(super) servers: Vec<RedisServer>,
}

impl WatchedRedis {
    /// Starts the servers and sentinels, and waits until they have discovered each other.
    ///
    /// # Errors
    /// If a process does not start, or discovery does not finish in time.
    pub fn start() -> io::Result<WatchedRedis> {
        let options = |extra: &[&str]| RedisOptions {
            extra: extra.iter().map(|word| (*word).to_owned()).collect(),
            ..RedisOptions::default()
        };
        let fast_replication = ["--repl-diskless-sync-delay", "0", "--repl-ping-replica-period", "1"];
        let mut servers = vec![RedisServer::start(options(&fast_replication))?];
        let primary = servers[0].address();
        let port = servers[0].address().port().to_string();
        let replica = [&fast_replication[..], &["--replicaof", "127.0.0.1", &port]].concat();
        servers.push(RedisServer::start(options(&replica))?);
        servers.push(RedisServer::start(options(&replica))?);
        let sentinels = (0..3).map(|_| Sentinel::start(primary)).collect::<io::Result<_>>()?;
        let watched = WatchedRedis { sentinels, servers };
        until("the sentinels find each other", || {
            watched.sentinels.iter().all(|sentinel| sentinel.knows("2", "2")) && watched.replicas_are_online()
        })?;
        Ok(watched)
    }

    /// Whether both replicas follow the primary.
    fn replicas_are_online(&self) -> bool {
        self.servers[0].text(&REPLICATION).matches("state=online").count() == 2
    }

    /// Transfers ownership of the servers and the sentinels to the caller.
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
        let addresses: Vec<String> =
            self.sentinels.iter().map(|sentinel| sentinel.address().to_string()).collect();
        format!("redis+sentinel://{}?restart_wait=0&master={PRIMARY}", addresses.join(","))
    }
}
