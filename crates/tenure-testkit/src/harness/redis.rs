//! One Redis server behind a proxy.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::Engine;
use tenure::internals::open_engine;
use tenure::{Guarantees, Key};
use tenure_lab::proxy::{Opaque, Proxy, Resp};
use tenure_lab::raw::redis::{Raw, Value};
use tenure_lab::server::{Data, Member, RedisOptions, RedisServer, percent};

use super::permissions::{self, Permission};
use super::{
    Faults, Harness, LoneClient, OldJob, background, connect_lone_client, guarantees_of, with_case_timeout,
};

/// A dedicated Redis server behind a proxy.
#[derive(Debug)]
pub struct RedisHarness {
    name: &'static str,
    // Dropped before the server, so that clients see their connections close and not a server that is gone.
    proxy: Proxy,
    server: RedisServer,
    /// The server's options, which determine the clients' transport. A Unix socket bypasses the proxy.
    options: RedisOptions,
    database: u8,
    prefix: &'static str,
}

impl RedisHarness {
    /// Starts a deployment with plain TCP and database 0, and without a password or a prefix.
    #[must_use]
    pub fn plain() -> RedisHarness {
        RedisHarness::start("redis", RedisOptions::default(), 0, "")
    }

    /// Starts a deployment with TLS, a password, database 3 and a prefix.
    #[must_use]
    pub fn dressed() -> RedisHarness {
        let password = Some("open:sesame/%".to_owned());
        let options = RedisOptions { password, tls: true, ..RedisOptions::default() };
        RedisHarness::start("redis-tls", options, 3, "app:")
    }

    /// Starts a deployment with a Unix socket and database 2, and without a password.
    #[must_use]
    pub fn local() -> RedisHarness {
        let options = RedisOptions { unix: true, ..RedisOptions::default() };
        RedisHarness::start("redis-unix", options, 2, "")
    }

    /// Starts a cluster whose only node has all slots.
    #[must_use]
    pub fn cluster() -> RedisHarness {
        let options = RedisOptions { member: Member::Alone, ..RedisOptions::default() };
        RedisHarness::start("cluster", options, 0, "")
    }

    fn start(name: &'static str, options: RedisOptions, database: u8, prefix: &'static str) -> RedisHarness {
        let server = RedisServer::start(options.clone()).unwrap_or_else(|error| panic!("{error}"));
        RedisHarness { name, proxy: proxy_to(&server, options.member), server, options, database, prefix }
    }

    fn is_cluster(&self) -> bool {
        self.options.member == Member::Alone
    }

    /// The server.
    #[must_use]
    pub fn server(&self) -> &RedisServer {
        &self.server
    }

    /// A raw connection to the database the clients use.
    ///
    /// # Panics
    /// If the server does not answer.
    #[must_use]
    pub fn raw(&self) -> Raw {
        self.server
            .raw(self.database)
            .unwrap_or_else(|error| panic!("the ground truth cannot be read: {error}"))
    }

    /// Sends one raw command that must succeed.
    ///
    /// # Panics
    /// If the server does not reply, or rejects the command.
    pub fn command(&self, arguments: &[&str]) -> Value {
        self.raw().demand(arguments).unwrap_or_else(|error| panic!("{arguments:?}: {error}"))
    }

    /// Returns the Redis key of a lock, which is the prefix followed by the key.
    #[must_use]
    pub fn physical(&self, key: &Key) -> String {
        format!("{}{}", self.prefix, key.as_str())
    }

    /// Returns how many requests have passed the proxy. With TLS, the proxy counts socket reads instead.
    #[must_use]
    pub fn line_requests(&self) -> u64 {
        self.proxy.requests()
    }

    /// The URL by which clients connect through the proxy.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_through(&self.proxy)
    }

    fn url_through(&self, proxy: &Proxy) -> String {
        let address = proxy.address();
        let database = self.database;
        let prefix = percent(self.prefix);
        let login =
            self.server.password().map(|password| format!(":{}@", percent(password))).unwrap_or_default();
        if self.options.unix {
            let path = percent(&self.server.socket().to_string_lossy()).replace("%2F", "/");
            format!("redis+unix://{path}?restart_wait=0&db={database}")
        } else if self.is_cluster() {
            format!("redis+cluster://{address}?restart_wait=0")
        } else if self.options.tls {
            let ca = self.server.ca();
            format!("rediss://{login}{address}/{database}?restart_wait=0&prefix={prefix}&ca={ca}")
        } else {
            format!("redis://{login}{address}/{database}?restart_wait=0&prefix={prefix}")
        }
    }

    /// Returns all Redis keys in the database, including the token counters.
    #[must_use]
    pub fn all_keys(&self) -> Vec<String> {
        let mut names = self.command(&["KEYS", "*"]).texts();
        names.sort_unstable();
        names
    }

    /// The names of the counters.
    #[must_use]
    pub fn counters(&self) -> Vec<String> {
        self.all_keys().into_iter().filter(|name| self.is_counter(name)).collect()
    }

    /// Returns whether a Redis key is a token counter, its metadata, or the server's start. These never expire.
    fn is_counter(&self, name: &str) -> bool {
        let in_slot = |name: &str| self.is_cluster() && name.ends_with("}:token");
        name.strip_prefix(self.prefix).is_some_and(|name| {
            ["tenure:token", "tenure:token:run", "tenure:{token}:promotion"].contains(&name)
                || in_slot(name)
                || name.ends_with("}:start")
        })
    }
}

fn proxy_to(server: &RedisServer, member: Member) -> Proxy {
    let proxy = match server.tls_address() {
        Some(address) => Proxy::start(address, Opaque),
        // A node that knows no other one reports its port and no host, so clients keep the host they connected to.
        None if member == Member::Alone => Proxy::beside(server.address(), Resp),
        None => Proxy::start(server.address(), Resp),
    };
    proxy.expect("a test can start a proxy")
}

/// The owner in a lock's value, or the whole value if it is not one of Tenure's.
fn owner_in(value: String) -> String {
    let owner = value.strip_prefix("t1:").and_then(|rest| rest.split(':').next());
    owner.map(str::to_owned).unwrap_or(value)
}

#[async_trait]
impl Harness for RedisHarness {
    forward_to_url_and_log!();

    fn name(&self) -> &'static str {
        self.name
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of(if self.is_cluster() { "cluster" } else { "redis" })
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        let engine = open_engine(&with_case_timeout(&self.url()), &background()).await;
        engine.unwrap_or_else(|error| panic!("{error}"))
    }

    fn renewal_permissions(&self) -> Vec<Permission<'_>> {
        let servers = std::slice::from_ref(&self.server);
        ["pexpire", "pttl"].map(|command| permissions::redis(servers, self.url(), command)).into()
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        let name = self.physical(key);
        match self.command(&["GET", &name]).text() {
            // Test keys have no braces.
            Some(value) if value.starts_with("t1:shared:") => {
                let holders = format!("{}tenure:{{{name}}}:holders", self.prefix);
                self.command(&["ZRANGE", &holders, "0", "-1"]).texts()
            }
            value => value.map(owner_in).into_iter().collect(),
        }
    }

    async fn remaining(&self, key: &Key) -> Option<Duration> {
        let left = self.command(&["PTTL", &self.physical(key)]).int();
        left.and_then(|millis| u64::try_from(millis).ok()).map(Duration::from_millis)
    }

    async fn evict(&self, key: &Key) {
        self.command(&["DEL", &self.physical(key)]);
    }

    async fn usurp(&self, key: &Key, ttl: Duration) {
        let ttl = ttl.as_millis().to_string();
        self.command(&["SET", &self.physical(key), "somebody-else", "PX", &ttl]);
    }

    fn store_in_bulk(&self, jobs: &[OldJob]) -> bool {
        // Unlike `MSET`, a script may write to several slots of a cluster's node.
        const SET_ALL: &str = "for i = 1, #ARGV, 2 do redis.call('SET', ARGV[i], '1:' .. ARGV[i + 1]) end";
        let prefix = self.prefix;
        for jobs in jobs.chunks(5_000) {
            let names: Vec<_> =
                jobs.iter().map(|job| format!("{prefix}tenure:{{{prefix}{}}}:note", job.key)).collect();
            let mut arguments = vec!["EVAL", SET_ALL, "0"];
            arguments.extend(names.iter().zip(jobs).flat_map(|(name, job)| [name.as_str(), job.record()]));
            self.command(&arguments);
        }
        true
    }

    async fn leftovers(&self) -> Vec<String> {
        self.all_keys().into_iter().filter(|name| !self.is_counter(name)).collect()
    }

    fn faults(&self) -> Option<&dyn Faults> {
        (!self.options.unix).then_some(self as &dyn Faults)
    }

    fn redis(&self) -> Option<&RedisHarness> {
        (!self.is_cluster()).then_some(self)
    }
}

#[async_trait]
impl Faults for RedisHarness {
    forward_to_proxy_and_server!();

    async fn restart(&self, data: Data) {
        self.server.restart(data).unwrap_or_else(|error| panic!("{error}"));
    }

    async fn kill_connections(&self) {
        for kind in ["normal", "pubsub"] {
            self.command(&["CLIENT", "KILL", "TYPE", kind]);
        }
    }

    fn is_readable(&self) -> bool {
        !self.options.tls
    }

    fn term_on_the_line(&self, ttl: Duration) -> Vec<u8> {
        // The delimiters match a whole argument, because the timestamp in the lock's value may contain the
        // same digits.
        format!("\n{}\r", ttl.as_millis()).into_bytes()
    }

    fn notices_the_dead(&self) -> bool {
        true
    }

    async fn lone_client(&self) -> LoneClient {
        connect_lone_client(proxy_to(&self.server, self.options.member), |proxy| self.url_through(proxy))
            .await
    }
}
