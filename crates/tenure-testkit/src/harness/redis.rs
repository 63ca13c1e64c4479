//! One Redis server behind a proxy.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::{Engine, redis};
use tenure::{Guarantees, Key, Tenure};

use super::permissions::{self, Permission};
use super::{
    Faults, Harness, LoneClient, OldJob, alone_on, background, connected, patient, percent, promises,
};
use crate::proxy::{Opaque, Proxy, Resp};
use crate::raw::{Raw, Value};
use crate::server::{Data, Member, RedisOptions, RedisServer};

/// A server of its own, and a proxy to it.
#[derive(Debug)]
pub struct RedisHarness {
    name: &'static str,
    // Dropped before the server, so that clients see their connections close and not a server that is gone.
    proxy: Proxy,
    server: RedisServer,
    /// Clients get in by what the server was set up for. Its Unix socket bypasses the proxy.
    options: RedisOptions,
    database: u8,
    prefix: &'static str,
}

impl RedisHarness {
    /// Plain TCP, no password, the first database, no prefix.
    #[must_use]
    pub fn plain() -> RedisHarness {
        RedisHarness::start("redis", RedisOptions::default(), 0, "")
    }

    /// TLS, a password, another database, and a prefix.
    #[must_use]
    pub fn dressed() -> RedisHarness {
        let password = Some("open:sesame/%".to_owned());
        let options = RedisOptions { password, tls: true, ..RedisOptions::default() };
        RedisHarness::start("redis-tls", options, 3, "app:")
    }

    /// The server's Unix socket, no password, another database.
    #[must_use]
    pub fn local() -> RedisHarness {
        let options = RedisOptions { unix: true, ..RedisOptions::default() };
        RedisHarness::start("redis-unix", options, 2, "")
    }

    /// A node that has all slots of its cluster.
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
        self.server.raw(self.database).unwrap_or_else(|error| panic!("the truth cannot be asked: {error}"))
    }

    /// Sends one raw command that must not be refused.
    ///
    /// # Panics
    /// If the server does not answer, or refuses.
    pub fn command(&self, words: &[&str]) -> Value {
        self.raw().demand(words).unwrap_or_else(|error| panic!("{words:?}: {error}"))
    }

    /// The name of a key's lock in the database: prefix and key, nothing else.
    #[must_use]
    pub fn physical(&self, key: &Key) -> String {
        format!("{}{}", self.prefix, key.as_str())
    }

    /// How many requests have passed the proxy. With TLS, how many reads.
    #[must_use]
    pub fn line_requests(&self) -> u64 {
        self.proxy.requests()
    }

    /// The URL by which clients connect through the proxy.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_over(&self.proxy)
    }

    fn url_over(&self, proxy: &Proxy) -> String {
        let (address, database, prefix) = (proxy.address(), self.database, percent(self.prefix));
        let login =
            self.server.password().map(|password| format!(":{}@", percent(password))).unwrap_or_default();
        if self.options.unix {
            let path = percent(&self.server.socket().to_string_lossy()).replace("%2F", "/");
            format!("redis+unix://{path}?db={database}")
        } else if self.is_cluster() {
            format!("redis+cluster://{address}")
        } else if self.options.tls {
            format!("rediss://{login}{address}/{database}?prefix={prefix}&ca={}", self.server.ca())
        } else {
            format!("redis://{login}{address}/{database}?prefix={prefix}")
        }
    }

    /// Everything in the database, counters included.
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

    /// Whether a name is that of the counter of tokens or what belongs to it, meant to stay for ever.
    fn is_counter(&self, name: &str) -> bool {
        let in_slot = |name: &str| self.is_cluster() && name.ends_with("}:token");
        name.strip_prefix(self.prefix).is_some_and(|name| {
            ["tenure:token", "tenure:token:run", "tenure:{token}:promotion"].contains(&name) || in_slot(name)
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
    fn name(&self) -> &'static str {
        self.name
    }

    fn promises(&self) -> Guarantees {
        promises(if self.is_cluster() { "cluster" } else { "redis" })
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        let (url, background) = (self.url(), background());
        let engine = match self.is_cluster() {
            true => redis::cluster::open(&patient(&url), &background).await,
            false => redis::open(&patient(&url), &background).await,
        };
        engine.unwrap_or_else(|error| panic!("{error}"))
    }

    async fn tenure(&self) -> Tenure {
        connected(&self.url()).await
    }

    fn client_url(&self) -> Option<String> {
        Some(self.url())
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

    async fn usurp(&self, key: &Key, term: Duration) {
        let term = term.as_millis().to_string();
        self.command(&["SET", &self.physical(key), "somebody-else", "PX", &term]);
    }

    fn store_in_bulk(&self, jobs: &[OldJob]) -> bool {
        // Unlike `MSET`, a script may write to several slots of a cluster's node.
        const SET_ALL: &str = "for i = 1, #ARGV, 2 do redis.call('SET', ARGV[i], '1:' .. ARGV[i + 1]) end";
        let prefix = self.prefix;
        for jobs in jobs.chunks(5_000) {
            let names: Vec<_> =
                jobs.iter().map(|job| format!("{prefix}tenure:{{{prefix}{}}}:note", job.key)).collect();
            let mut words = vec!["EVAL", SET_ALL, "0"];
            words.extend(names.iter().zip(jobs).flat_map(|(name, job)| [name.as_str(), job.record()]));
            self.command(&words);
        }
        true
    }

    async fn leftovers(&self) -> Vec<String> {
        self.all_keys().into_iter().filter(|name| !self.is_counter(name)).collect()
    }

    fn log(&self) -> String {
        self.server.log()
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
    fn line(&self) -> &Proxy {
        &self.proxy
    }

    async fn pause(&self) {
        self.server.pause().expect("the server runs");
    }

    async fn resume(&self) {
        self.server.resume().expect("the server runs");
    }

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

    fn term_on_the_line(&self, term: Duration) -> Vec<u8> {
        // A whole word: the time of day, which is in the value, may contain the digits.
        format!("\n{}\r", term.as_millis()).into_bytes()
    }

    fn notices_the_dead(&self) -> bool {
        true
    }

    async fn lone_client(&self) -> LoneClient {
        alone_on(proxy_to(&self.server, self.options.member), |proxy| self.url_over(proxy)).await
    }
}
