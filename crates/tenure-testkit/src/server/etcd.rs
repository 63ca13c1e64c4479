//! An `etcd` process, alone or one of a cluster, and what an operator asks it.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::Data;
use super::process::{Server, Store, is_installed, loopback};
use crate::patience::HANG;

/// Where it serves clients: for those under test, and for the operator.
const LISTENERS: usize = 2;
/// The password of the operator.
const ROOT: &str = "root";

/// How a server is set up. The default: no users, no TLS, nothing waits for a disk, terms from one second.
#[derive(Clone, Debug, Default)]
pub struct EtcdOptions {
    /// A user `app` with this password, who may do everything with keys that begin with the prefix. Others may not.
    pub password: Option<String>,
    /// That prefix.
    pub prefix: String,
    /// Whether clients speak TLS, with a certificate made for `localhost` and `127.0.0.1`.
    pub tls: bool,
    /// Whether a commit waits for the disk. What the death of the server alone leaves is kept in any case.
    pub durable: bool,
    /// Further arguments, such as `--auth-token-ttl 2`.
    pub extra: Vec<String>,
}

/// A member of a cluster, which may be the only one.
#[derive(Debug)]
pub struct Etcd {
    options: EtcdOptions,
    /// What the operator's login gave, for as long as the server knows it.
    token: Mutex<String>,
    /// The members of its cluster, as `name=URL`, if it is not alone.
    members: Option<String>,
}

/// A running `etcd`, or the one named by `TENURE_ETCD`.
pub type EtcdServer = Server<Etcd>;

impl Store for Etcd {
    const NAME: &'static str = "etcd";

    fn tls(&self) -> bool {
        self.options.tls
    }

    /// It syncs each commit, which no option of 3.4 changes: in memory that takes no time.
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
        let clients = format!("{scheme}://{},http://{}", server.address(), server.of_operator());
        let (name, member) = server.member();
        set("name", &name);
        set("data-dir", &server.folder().join(Etcd::DATA).to_string_lossy());
        set("listen-client-urls", &clients);
        set("advertise-client-urls", &clients);
        set("listen-peer-urls", &member);
        set("initial-advertise-peer-urls", &member);
        set("initial-cluster", server.store.members.as_ref().unwrap_or(&format!("{name}={member}")));
        set("logger", "zap");
        // The shortest term follows from these: a second and a half of the time for an election, rounded up.
        set("heartbeat-interval", "50");
        set("election-timeout", "500");
        set("bcrypt-cost", "4");
        if options.tls {
            set("cert-file", &server.certificate().to_string_lossy());
            set("key-file", &server.key().to_string_lossy());
        }
        if !options.durable {
            // Threads of Go that find nothing to do spin.
            command.env("GOMAXPROCS", "1").env("GOGC", "400");
        }
        command.args(&options.extra);
        Ok(command)
    }

    /// Another one may have taken the port: this one says so in its log before it ends.
    fn serves(server: &EtcdServer) -> bool {
        let healthy = || server.send("GET", "/health", "", "").is_ok_and(|health| health["health"] == "true");
        server.log().matches("serving client traffic").count() == LISTENERS && healthy()
    }
}

impl Etcd {
    fn new(options: &EtcdOptions) -> Etcd {
        Etcd { options: options.clone(), token: Mutex::default(), members: None }
    }
}

impl EtcdServer {
    /// The program.
    #[must_use]
    pub fn program() -> PathBuf {
        std::env::var_os("TENURE_ETCD").map_or_else(|| "etcd".into(), PathBuf::from)
    }

    /// Why no server can be started here; `None` if one can.
    #[must_use]
    pub fn missing() -> Option<String> {
        let missing = !is_installed(EtcdServer::program(), "--version");
        missing.then(|| "etcd is not installed (package etcd-server)".to_owned())
    }

    /// Starts one and waits until it answers.
    ///
    /// # Errors
    /// If it does not start or does not answer in time; the message carries the end of its log.
    pub fn start(options: EtcdOptions) -> io::Result<EtcdServer> {
        let server = Server::started(|| Server::new(Etcd::new(&options)))?;
        server.make_users()?;
        Ok(server)
    }

    /// Starts a cluster and waits until it has a leader.
    ///
    /// # Errors
    /// As [`start`](EtcdServer::start).
    pub fn start_cluster(size: usize, options: &EtcdOptions) -> io::Result<Vec<EtcdServer>> {
        let members = (0..size).map(|_| Server::new(Etcd::new(options)));
        let mut members = members.collect::<io::Result<Vec<_>>>()?;
        let all: Vec<String> =
            members.iter().map(EtcdServer::member).map(|(name, at)| format!("{name}={at}")).collect();
        for server in &mut members {
            server.store.members = Some(all.join(","));
            server.spawn()?;
        }
        members.iter().try_for_each(EtcdServer::wait)?;
        Ok(members)
    }

    /// Its name, and where other members find it.
    fn member(&self) -> (String, String) {
        let port = self.ports[2];
        (format!("m{port}"), format!("http://{}", loopback(port)))
    }

    fn of_operator(&self) -> SocketAddr {
        loopback(self.ports[1])
    }

    fn make_users(&self) -> io::Result<()> {
        let Some(password) = &self.store.options.password else { return Ok(()) };
        let (key, end) = (bytes(&self.store.options.prefix), bytes(&end_of(&self.store.options.prefix)));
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

    /// Asks the server as its operator, over another way than clients come in: its JSON interface over HTTP, which no
    /// client of ours uses. Names and values are in base64, numbers are strings.
    ///
    /// # Errors
    /// If it does not answer, or refuses.
    pub fn try_ask(&self, path: &str, body: &Value) -> io::Result<Value> {
        let (body, has_users) = (body.to_string(), self.store.options.password.is_some());
        let token = self.token().clone();
        match self.send("POST", path, &body, &token) {
            Err(refused) if has_users && refused.to_string().contains("etcdserver") => {
                let login = json!({"name": ROOT, "password": ROOT}).to_string();
                let answer = self.send("POST", "/v3/auth/authenticate", &login, "")?;
                let token = answer["token"].as_str().unwrap_or_default().to_owned();
                self.token().clone_from(&token);
                self.send("POST", path, &body, &token)
            }
            answer => answer,
        }
    }

    /// As [`try_ask`](EtcdServer::try_ask), for what must work.
    ///
    /// # Panics
    /// If it does not answer, or refuses.
    pub fn ask(&self, path: &str, body: &Value) -> Value {
        self.try_ask(path, body).unwrap_or_else(|error| panic!("{path} {body}: {error}"))
    }

    fn token(&self) -> MutexGuard<'_, String> {
        self.store.token.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn send(&self, method: &str, path: &str, body: &str, token: &str) -> io::Result<Value> {
        let mut line = TcpStream::connect_timeout(&self.of_operator(), HANG)?;
        line.set_read_timeout(Some(HANG))?;
        let token = if token.is_empty() { String::new() } else { format!("Authorization: {token}\r\n") };
        let head = format!(
            "{method} {path} HTTP/1.0\r\nHost: etcd\r\n{token}Content-Length: {}\r\n\r\n",
            body.len()
        );
        line.write_all((head + body).as_bytes())?;
        let mut answer = BufReader::new(line);
        let mut status = String::new();
        answer.read_line(&mut status)?;
        let mut header = String::new();
        while answer.read_line(&mut header)? > 2 {
            header.clear();
        }
        let mut said = String::new();
        // To the end: in this version of HTTP an answer ends with its connection.
        answer.read_to_string(&mut said)?;
        match status.split(' ').nth(1) {
            Some("200") => serde_json::from_str(&said).map_err(io::Error::other),
            _ => Err(io::Error::other(format!("{} {said}", status.trim()))),
        }
    }

    /// Lets it end by itself (SIGTERM), as an operator does: a leader passes its office on first.
    pub fn stop(&self) {
        self.end_by(Signal::TERM);
    }

    /// Kills it if it runs, and starts it again on the same ports. Where the data is dropped, the revision goes on
    /// all the same: an operator who replaces a lost cluster has to ensure that.
    ///
    /// # Errors
    /// If it does not start.
    pub fn restart(&self, data: Data) -> io::Result<()> {
        if data == Data::Kept {
            return self.start_again(data);
        }
        let before = self.revision()?;
        // A cluster that is made anew lets a login of an earlier one wait until it is as old as that was.
        self.token().clear();
        self.start_again(data)?;
        self.make_users()?;
        while self.revision()? <= before {
            self.try_ask("/v3/kv/put", &json!({"key": bytes("revision"), "value": ""}))?;
            self.try_ask("/v3/kv/deleterange", &json!({"key": bytes("revision")}))?;
        }
        Ok(())
    }

    /// Takes away all that clients left, for the next test.
    ///
    /// # Errors
    /// If it does not answer, or is so much used that a cluster made anew would take long to come to its revision.
    pub(crate) fn empty(&self) -> io::Result<()> {
        const MOST: i64 = 1000;
        if self.revision()? > MOST {
            return Err(io::Error::other("it is worn out"));
        }
        let leases = self.try_ask("/v3/lease/leases", &json!({}))?;
        for lease in leases["leases"].as_array().into_iter().flatten() {
            self.try_ask("/v3/lease/revoke", &json!({"ID": lease["ID"]}))?;
        }
        let everything = json!({"key": bytes("\0"), "range_end": bytes("\0")});
        self.try_ask("/v3/kv/deleterange", &everything).map(drop)
    }

    fn revision(&self) -> io::Result<i64> {
        let answer = self.try_ask("/v3/kv/range", &json!({"key": bytes("revision")}))?;
        Ok(number(&answer["header"]["revision"]))
    }
}

/// The end of the range of names that begin with a text.
#[must_use]
pub fn end_of(start: &str) -> String {
    match start.strip_suffix(|_: char| true).zip(start.chars().last()) {
        // Texts of tests end with ASCII.
        Some((rest, last)) => format!("{rest}{}", char::from(last as u8 + 1)),
        None => "\0".to_owned(),
    }
}

/// A name or value as it is asked for.
#[must_use]
pub fn bytes(text: &str) -> String {
    STANDARD.encode(text)
}

/// A name or value as it is answered.
#[must_use]
pub fn text(value: &Value) -> String {
    let bytes = value.as_str().and_then(|text| STANDARD.decode(text).ok()).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A number as it is answered; one that is not there is 0.
#[must_use]
pub fn number(value: &Value) -> i64 {
    value.as_str().and_then(|text| text.parse().ok()).or(value.as_i64()).unwrap_or(0)
}
