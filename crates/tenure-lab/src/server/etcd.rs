//! An `etcd` process, alone or in a cluster, and the operator's requests to it.

mod cluster;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Arc, MutexGuard, OnceLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustix::process::Signal;
use serde_json::{Value, json};
use tenure::internals::unpoisoned::Mutex;

pub use self::cluster::EtcdCluster;
use super::Data;
use super::instance::{Server, Store};
use super::ports::loopback;
use super::process::is_installed;
use super::profile::is_tuned;
use crate::patience::HANG;
use crate::raw::dial;
use crate::raw::http::Request;

/// The number of client listeners: one for the clients under test, one for the operator.
const LISTENERS: usize = 2;
/// The password of the operator.
const ROOT: &str = "root";

/// The options of a server. By default it has no users and no TLS, and keeps its data in memory. Its minimum
/// TTL is one second.
#[derive(Clone, Debug, Default)]
pub struct EtcdOptions {
    /// Enables authentication, and creates the user `app` with this password.
    pub password: Option<String>,
    /// The prefix of the keys that `app` may read and write.
    pub prefix: String,
    /// Whether clients use TLS. The certificate is valid for `localhost` and `127.0.0.1`.
    pub tls: bool,
    /// Whether a commit waits for the disk. Commits survive a crash of the server process in either case.
    pub durable: bool,
    /// Additional arguments, such as `--auth-token-ttl 2`.
    pub extra: Vec<String>,
}

/// A member of a cluster, which may be the only one.
#[derive(Debug)]
pub struct Etcd {
    options: EtcdOptions,
    /// Created on first use, because the ports are not yet known when this struct is built.
    gateway: OnceLock<Gateway>,
    /// The members of its cluster, as `name=URL`, if it is not alone.
    members: Option<String>,
    /// The address at which the other members reach it, if that is a proxy.
    advertised: Option<SocketAddr>,
}

/// A running `etcd`, or the one named by `TENURE_ETCD`.
pub type EtcdServer = Server<Etcd>;

impl Store for Etcd {
    const NAME: &'static str = "etcd";

    fn tls(&self) -> bool {
        self.options.tls
    }

    /// etcd syncs each commit, and 3.4 has no option to disable that. In memory, a sync takes no time.
    fn in_memory(&self) -> bool {
        !self.options.durable
    }

    fn command(server: &EtcdServer) -> io::Result<Command> {
        let options = &server.store.options;
        let mut command = Command::new(EtcdServer::program());
        let mut set = |name: &str, value: &str| {
            command.arg(format!("--{name}={value}"));
        };
        let scheme = if options.tls { "https" } else { "http" };
        let clients = format!("{scheme}://{},http://{}", server.address(), server.operator_address());
        let (name, member) = server.member();
        set("name", &name);
        set("data-dir", &server.folder().join(Etcd::DATA).to_string_lossy());
        set("listen-client-urls", &clients);
        set("advertise-client-urls", &clients);
        set("listen-peer-urls", &format!("http://{}", loopback(server.ports[2])));
        set("initial-advertise-peer-urls", &member);
        set("initial-cluster", server.store.members.as_ref().unwrap_or(&format!("{name}={member}")));
        set("logger", "zap");
        if is_tuned() {
            // These settings determine the minimum TTL, which is 1.5 times the election timeout, rounded up.
            set("heartbeat-interval", "50");
            set("election-timeout", "500");
            set("bcrypt-cost", "4");
        }
        if options.tls {
            set("cert-file", &server.certificate().to_string_lossy());
            set("key-file", &server.key().to_string_lossy());
        }
        if !options.durable {
            // Idle threads of the Go runtime spin.
            command.env("GOMAXPROCS", "1").env("GOGC", "400");
        }
        command.args(&options.extra);
        Ok(command)
    }

    /// Another server may have taken the port and reply there, so the log must show this server's listeners.
    fn serves(server: &EtcdServer) -> bool {
        let healthy = || server.gateway().get("/health").is_ok_and(|health| health["health"] == "true");
        server.log().matches("serving client traffic").count() == LISTENERS && healthy()
    }
}

impl Etcd {
    fn new(options: &EtcdOptions) -> Etcd {
        Etcd { options: options.clone(), gateway: OnceLock::new(), members: None, advertised: None }
    }
}

impl EtcdServer {
    /// Returns the path of the server's program.
    #[must_use]
    pub fn program() -> PathBuf {
        std::env::var_os("TENURE_ETCD").map_or_else(|| "etcd".into(), PathBuf::from)
    }

    /// Returns the reason why no server can be started on this machine, if there is one.
    #[must_use]
    pub fn missing() -> Option<String> {
        let missing = !is_installed(EtcdServer::program(), "--version");
        missing.then(|| "etcd is not installed (package etcd-server)".to_owned())
    }

    /// Starts a server and waits until it replies.
    ///
    /// # Errors
    /// If the server does not start or does not reply in time. The error includes the end of its log.
    pub fn start(options: EtcdOptions) -> io::Result<EtcdServer> {
        let server = Server::started(|| Server::new(Etcd::new(&options)))?;
        server.create_users()?;
        Ok(server)
    }

    /// Starts a cluster and waits until it has a leader.
    ///
    /// # Errors
    /// As [`start`](EtcdServer::start).
    pub fn start_cluster(size: usize, options: &EtcdOptions) -> io::Result<Vec<EtcdServer>> {
        let members = (0..size).map(|_| Server::new(Etcd::new(options)));
        let mut members = members.collect::<io::Result<Vec<_>>>()?;
        EtcdServer::form_cluster(&mut members)?;
        Ok(members)
    }

    /// Starts servers that have never run as the members of one cluster.
    fn form_cluster(members: &mut [EtcdServer]) -> io::Result<()> {
        let all: Vec<String> =
            members.iter().map(EtcdServer::member).map(|(name, url)| format!("{name}={url}")).collect();
        for server in members.iter_mut() {
            server.store.members = Some(all.join(","));
            server.spawn()?;
        }
        members.iter().try_for_each(EtcdServer::wait)
    }

    /// The member's name and peer URL.
    fn member(&self) -> (String, String) {
        let port = self.ports[2];
        (format!("m{port}"), format!("http://{}", self.store.advertised.unwrap_or(loopback(port))))
    }

    fn operator_address(&self) -> SocketAddr {
        loopback(self.ports[1])
    }

    fn create_users(&self) -> io::Result<()> {
        let Some(password) = &self.store.options.password else { return Ok(()) };
        let key = bytes(&self.store.options.prefix);
        let end = bytes(&end_of(&self.store.options.prefix));
        for (path, body) in [
            ("user/add", json!({"name": ROOT, "password": ROOT})),
            ("role/add", json!({"name": ROOT})),
            ("user/grant", json!({"user": ROOT, "role": ROOT})),
            ("user/add", json!({"name": "app", "password": password})),
            ("role/add", json!({"name": "locks"})),
            (
                "role/grant",
                json!({"name": "locks", "perm": {"permType": "READWRITE", "key": key, "range_end": end}}),
            ),
            ("user/grant", json!({"user": "app", "role": "locks"})),
            ("enable", json!({})),
        ] {
            self.try_ask(&format!("/v3/auth/{path}"), &body)?;
        }
        Ok(())
    }

    /// Returns the operator's client. A clone can be moved to another thread.
    #[must_use]
    pub fn gateway(&self) -> &Gateway {
        self.store.gateway.get_or_init(|| Gateway {
            address: self.operator_address(),
            has_users: self.store.options.password.is_some(),
            token: Arc::default(),
        })
    }

    /// Sends a request as the operator, with [`Gateway::ask`].
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn try_ask(&self, path: &str, body: &Value) -> io::Result<Value> {
        self.gateway().ask(path, body)
    }

    /// As [`try_ask`](EtcdServer::try_ask), for requests that must succeed.
    ///
    /// # Panics
    /// If the server does not reply, or rejects the request.
    pub fn ask(&self, path: &str, body: &Value) -> Value {
        self.try_ask(path, body).unwrap_or_else(|error| panic!("{path} {body}: {error}"))
    }

    /// Shuts the server down (SIGTERM), as an operator does: a leader transfers leadership first.
    pub fn stop(&self) {
        self.stop_with(Signal::TERM);
    }

    /// Kills the server if it runs, and restarts it on the same ports. Even if the data is dropped, the revision keeps
    /// growing: an operator who replaces a lost cluster has to ensure that.
    ///
    /// # Errors
    /// If the server does not start.
    pub fn restart(&self, data: Data) -> io::Result<()> {
        if data == Data::Kept {
            return self.relaunch(data);
        }
        let before = self.revision()?;
        // A new cluster blocks a request with an earlier cluster's token until it has reached that token's index.
        self.gateway().token().clear();
        self.relaunch(data)?;
        self.create_users()?;
        while self.revision()? <= before {
            self.try_ask("/v3/kv/put", &json!({"key": bytes("revision"), "value": ""}))?;
            self.try_ask("/v3/kv/deleterange", &json!({"key": bytes("revision")}))?;
        }
        Ok(())
    }

    /// Removes all leases and keys, for the next test.
    ///
    /// # Errors
    /// If the server does not reply, or its revision is so high that a new cluster would take long to reach it.
    pub fn empty(&self) -> io::Result<()> {
        const MAX_REVISION: i64 = 1000;
        if self.revision()? > MAX_REVISION {
            return Err(io::Error::other("the revision is too high to reuse the server"));
        }
        let leases = self.try_ask("/v3/lease/leases", &json!({}))?;
        for lease in leases["leases"].as_array().into_iter().flatten() {
            self.try_ask("/v3/lease/revoke", &json!({"ID": lease["ID"]}))?;
        }
        let everything = json!({"key": bytes("\0"), "range_end": bytes("\0")});
        self.try_ask("/v3/kv/deleterange", &everything).map(drop)
    }

    fn revision(&self) -> io::Result<i64> {
        let reply = self.try_ask("/v3/kv/range", &json!({"key": bytes("revision")}))?;
        Ok(number(&reply["header"]["revision"]))
    }
}

/// Sends the operator's requests to one server. It uses a separate port and the JSON gateway, which the
/// engine does not use.
#[derive(Clone, Debug)]
pub struct Gateway {
    address: SocketAddr,
    has_users: bool,
    /// The operator's authentication token, reused until the server rejects it.
    token: Arc<Mutex<String>>,
}

impl Gateway {
    /// Sends a POST request. Keys and values are in base64, and numbers are strings.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn ask(&self, path: &str, body: &Value) -> io::Result<Value> {
        let body = body.to_string();
        let token = self.token().clone();
        match self.send("POST", path, &body, &token) {
            Err(error) if self.has_users && error.to_string().contains("etcdserver") => {
                let login = json!({"name": ROOT, "password": ROOT}).to_string();
                let reply = self.send("POST", "/v3/auth/authenticate", &login, "")?;
                let token = reply["token"].as_str().unwrap_or_default().to_owned();
                self.token().clone_from(&token);
                self.send("POST", path, &body, &token)
            }
            reply => reply,
        }
    }

    /// Sends a GET.
    ///
    /// # Errors
    /// If the server does not reply, or rejects the request.
    pub fn get(&self, path: &str) -> io::Result<Value> {
        self.send("GET", path, "", "")
    }

    fn token(&self) -> MutexGuard<'_, String> {
        self.token.lock()
    }

    fn send(&self, method: &str, path: &str, body: &str, token: &str) -> io::Result<Value> {
        let mut request = Request::new(method, path).header("Host", "etcd").body(body);
        if !token.is_empty() {
            request = request.header("Authorization", token);
        }
        let reply = request.send(dial(self.address, HANG)?)?;
        if reply.status != 200 {
            return Err(io::Error::other(format!("HTTP status {}: {}", reply.status, reply.body)));
        }
        serde_json::from_str(&reply.body).map_err(io::Error::other)
    }
}

/// Returns the exclusive end of the range of keys that begin with `start`.
#[must_use]
pub fn end_of(start: &str) -> String {
    match start.strip_suffix(|_: char| true).zip(start.chars().last()) {
        // The prefixes that tests use end with an ASCII character.
        Some((rest, last)) => format!("{rest}{}", char::from(last as u8 + 1)),
        None => "\0".to_owned(),
    }
}

/// Encodes a key or a value for a request.
#[must_use]
pub fn bytes(text: &str) -> String {
    STANDARD.encode(text)
}

/// Decodes a key or a value of a reply.
#[must_use]
pub fn text(value: &Value) -> String {
    let bytes = value.as_str().and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Decodes a number of a reply; a missing number is 0.
#[must_use]
pub fn number(value: &Value) -> i64 {
    value.as_str().and_then(|text| text.parse().ok()).or(value.as_i64()).unwrap_or(0)
}
