//! One Redis server behind a proxy.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::{Engine, redis};
use tenure::{Key, Promises, Tenure};

use super::{Faults, Harness, LoneClient, alone_on, background, connected, patient, percent, promises};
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
    access: Access,
}

/// How clients get in.
#[derive(Clone, Debug, Default)]
struct Access {
    password: Option<String>,
    database: u8,
    prefix: String,
    tls: bool,
    /// Whether clients use the server's Unix socket, which bypasses the proxy.
    unix: bool,
    /// Whether clients treat the server as a cluster.
    cluster: bool,
}

impl RedisHarness {
    /// Plain TCP, no password, the first database, no prefix.
    #[must_use]
    pub fn plain() -> RedisHarness {
        RedisHarness::start("redis", RedisOptions::default(), Access::default())
    }

    /// TLS, a password, another database, and a prefix.
    #[must_use]
    pub fn dressed() -> RedisHarness {
        let access = Access {
            password: Some("open:sesame/%".to_owned()),
            database: 3,
            prefix: "app:".to_owned(),
            tls: true,
            ..Access::default()
        };
        let options =
            RedisOptions { password: access.password.clone(), tls: true, ..RedisOptions::default() };
        RedisHarness::start("redis-tls", options, access)
    }

    /// The server's Unix socket, no password, another database.
    #[must_use]
    pub fn local() -> RedisHarness {
        let access = Access { database: 2, unix: true, ..Access::default() };
        let options = RedisOptions { unix: true, ..RedisOptions::default() };
        RedisHarness::start("redis-unix", options, access)
    }

    /// A node that has all slots of its cluster.
    #[must_use]
    pub fn cluster() -> RedisHarness {
        let options = RedisOptions { member: Member::Alone, ..RedisOptions::default() };
        RedisHarness::start("cluster", options, Access { cluster: true, ..Access::default() })
    }

    fn start(name: &'static str, options: RedisOptions, access: Access) -> RedisHarness {
        let server = RedisServer::start(options).unwrap_or_else(|error| panic!("{error}"));
        let proxy = proxy_to(&server, &access);
        RedisHarness { name, proxy, server, access }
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
            .raw(self.access.database)
            .unwrap_or_else(|error| panic!("the truth cannot be asked: {error}"))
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
        format!("{}{}", self.access.prefix, key.as_str())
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
        if self.access.unix {
            let path = percent_path(&self.server.socket().to_string_lossy());
            return format!("redis+unix://{path}?db={}", self.access.database);
        }
        if self.access.cluster {
            return format!("redis+cluster://{}", proxy.address());
        }
        let scheme = if self.access.tls { "rediss" } else { "redis" };
        let login = match &self.access.password {
            Some(password) => format!(":{}@", percent(password)),
            None => String::new(),
        };
        let mut url = format!("{scheme}://{login}{}/{}", proxy.address(), self.access.database);
        url.push_str(&format!("?prefix={}", percent(&self.access.prefix)));
        if self.access.tls {
            url.push_str(&format!("&ca={}", percent(&self.server.certificate().to_string_lossy())));
        }
        url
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
        let in_slot = |name: &str| self.access.cluster && name.ends_with("}:token");
        name.strip_prefix(&self.access.prefix)
            .is_some_and(|name| ["tenure:token", "tenure:token:run"].contains(&name) || in_slot(name))
    }
}

fn proxy_to(server: &RedisServer, access: &Access) -> Proxy {
    let proxy = if access.tls {
        let address = server.tls_address().expect("it was started with TLS");
        Proxy::start(address, Opaque)
    } else if access.cluster {
        // A node that knows no other one reports its port and no host, so clients keep the host they connected to.
        Proxy::beside(server.address(), Resp)
    } else {
        Proxy::start(server.address(), Resp)
    };
    proxy.expect("a test can start a proxy")
}

/// Percent-encodes a path.
fn percent_path(path: &str) -> String {
    path.split('/').map(percent).collect::<Vec<_>>().join("/")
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

    fn promises(&self) -> Promises {
        promises(if self.access.cluster { "cluster" } else { "redis" })
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        let (url, background) = (self.url(), background());
        let engine = match self.access.cluster {
            true => redis::cluster::open(&patient(&url), &background).await,
            false => redis::open(&patient(&url), &background).await,
        };
        engine.unwrap_or_else(|error| panic!("{error}"))
    }

    async fn tenure(&self) -> Tenure {
        connected(&self.url()).await
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        let name = self.physical(key);
        match self.command(&["GET", &name]).text() {
            // Test keys have no braces.
            Some(value) if value.starts_with("t1:shared:") => {
                let holders = format!("{}tenure:{{{name}}}:holders", self.access.prefix);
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

    async fn leftovers(&self) -> Vec<String> {
        self.all_keys().into_iter().filter(|name| !self.is_counter(name)).collect()
    }

    fn log(&self) -> String {
        self.server.log()
    }

    fn faults(&self) -> Option<&dyn Faults> {
        (!self.access.unix).then_some(self as &dyn Faults)
    }

    fn redis(&self) -> Option<&RedisHarness> {
        (!self.access.cluster).then_some(self)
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
        !self.access.tls
    }

    fn term_on_the_line(&self, term: Duration) -> Vec<u8> {
        term.as_millis().to_string().into_bytes()
    }

    fn notices_the_dead(&self) -> bool {
        true
    }

    async fn lone_client(&self) -> LoneClient {
        alone_on(proxy_to(&self.server, &self.access), |proxy| self.url_over(proxy)).await
    }
}
