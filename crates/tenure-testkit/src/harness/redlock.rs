//! The independent Redis servers of a Redlock deployment, behind one proxy.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tenure::engine::Engine;
use tenure::internals::open_engine;
use tenure::{Guarantees, Key, Tenure};
use tenure_lab::proxy::{Proxy, Resp};
use tenure_lab::raw::redis::{Raw, Value};
use tenure_lab::server::{Data, RedisOptions, RedisServer};

use super::permissions::{self, Permission};
use super::{
    Faults, Harness, LoneClient, background, connect_client, connect_lone_client, guarantees_of,
    with_case_timeout,
};

/// Dedicated Redis servers behind one proxy.
#[derive(Debug)]
pub struct RedlockHarness {
    // Dropped before the servers, so that clients see their connections close and not servers that are gone.
    proxy: Proxy,
    servers: Vec<RedisServer>,
}

impl RedlockHarness {
    /// Starts `count` servers. They are marked as new, so they vote without the usual wait after a start.
    #[must_use]
    pub fn of(count: usize) -> RedlockHarness {
        RedlockHarness::with(count, &RedisOptions::default())
    }

    /// Like [`of`](RedlockHarness::of), but with the given server options.
    ///
    /// # Panics
    /// If a server does not start.
    #[must_use]
    pub fn with(count: usize, options: &RedisOptions) -> RedlockHarness {
        let start = |_| RedisServer::start(options.clone()).unwrap_or_else(|error| panic!("{error}"));
        let servers: Vec<RedisServer> = (0..count).map(start).collect();
        for server in &servers {
            server.declare_new().expect("the server replies");
        }
        RedlockHarness { proxy: proxy_to(&servers), servers }
    }

    /// The servers.
    #[must_use]
    pub fn servers(&self) -> &[RedisServer] {
        &self.servers
    }

    /// Stops the proxy, and returns the servers.
    #[must_use]
    pub fn into_servers(self) -> Vec<RedisServer> {
        self.servers
    }

    /// The URL by which clients connect through the proxy.
    #[must_use]
    pub fn url(&self) -> String {
        url(self.proxy.addresses())
    }

    /// The first servers that make up a majority.
    fn majority(&self) -> &[RedisServer] {
        &self.servers[..=self.servers.len() / 2]
    }

    /// Returns a server that can fail without the loss of a lock. If a competing request won on one server,
    /// the lock's majority may need all the others.
    fn redundant_server(&self) -> &RedisServer {
        let names = self.on_all(&["KEYS", "*"]).into_iter().flat_map(Value::texts);
        let lacking = names.filter(|name| is_a_lock(name)).find_map(|name| {
            let values: Vec<_> = self.on_all(&["GET", &name]).into_iter().map(Value::text).collect();
            let servers_with = |value| values.iter().filter(|other| *other == value).count();
            let held =
                values.iter().find(|value| value.is_some() && servers_with(*value) > values.len() / 2)?;
            values.iter().position(|value| value != held)
        });
        &self.servers[lacking.unwrap_or(0)]
    }

    fn on_all(&self, arguments: &[&str]) -> Vec<Value> {
        let ask =
            |server| raw(server).demand(arguments).unwrap_or_else(|error| panic!("{arguments:?}: {error}"));
        self.servers.iter().map(ask).collect()
    }
}

/// Returns whether a Redis key is a lock. A ballot record and a waiter's reservation of the next turn are not locks,
/// and outlive the lock.
fn is_a_lock(name: &str) -> bool {
    name != RedisServer::VOTER_KEY && !name.contains("}:ballot") && !name.contains("{turn}:reserved:")
}

fn url(addresses: &[SocketAddr]) -> String {
    let addresses: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    // The maximum TTL must cover the longest TTL that a case uses.
    format!("redlock://{}?max_ttl=3h", addresses.join(","))
}

fn proxy_to(servers: &[RedisServer]) -> Proxy {
    let servers: Vec<SocketAddr> = servers.iter().map(RedisServer::address).collect();
    Proxy::in_front_of(&servers, Resp).expect("a test can start a proxy")
}

fn raw(server: &RedisServer) -> Raw {
    server.raw(0).unwrap_or_else(|error| panic!("the ground truth cannot be read: {error}"))
}

#[async_trait]
impl Harness for RedlockHarness {
    fn name(&self) -> &'static str {
        "redlock"
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of("redlock")
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        open_engine(&with_case_timeout(&self.url()), &background())
            .await
            .unwrap_or_else(|error| panic!("{error}"))
    }

    async fn tenure(&self) -> Tenure {
        connect_client(&self.url()).await
    }

    fn client_url(&self) -> Option<String> {
        Some(self.url())
    }

    fn renewal_permissions(&self) -> Vec<Permission<'_>> {
        let permission = |command| Permission {
            is_needed_to_inspect: command == "pttl",
            ..permissions::redis(&self.servers, self.url(), command)
        };
        ["pexpire", "pttl", "mget"].map(permission).into()
    }

    /// Returns the owner that holds the key on a majority of the servers.
    async fn truth(&self, key: &Key) -> Vec<String> {
        let found: Vec<String> =
            self.on_all(&["GET", key.as_str()]).into_iter().filter_map(Value::text).collect();
        let owner = |value: &String| value.split(':').nth(1).unwrap_or(value).to_owned();
        let mut owners: Vec<String> = found.iter().map(owner).collect();
        owners.sort_unstable();
        owners
            .chunk_by(|one, other| one == other)
            .filter(|same| same.len() > self.servers.len() / 2)
            .map(|same| same[0].clone())
            .collect()
    }

    /// Returns the time until fewer than a majority of the servers have the lock.
    async fn remaining(&self, key: &Key) -> Option<Duration> {
        let left = self.on_all(&["PTTL", key.as_str()]);
        let mut left: Vec<u64> =
            left.iter().filter_map(Value::int).filter_map(|left| left.try_into().ok()).collect();
        left.sort_unstable_by(|one, other| other.cmp(one));
        left.get(self.servers.len() / 2).map(|left| Duration::from_millis(*left))
    }

    async fn spread(&self, key: &Key) {
        // A server on which a competing request won never gets the key, so the wait is bounded.
        let begun = Instant::now();
        let is_uneven = || self.on_all(&["EXISTS", key.as_str()]).windows(2).any(|pair| pair[0] != pair[1]);
        while is_uneven() && begun.elapsed() < Duration::from_secs(2) {
            tokio::time::sleep(tenure_lab::patience::pause(begun)).await;
        }
    }

    async fn evict(&self, key: &Key) {
        // A vote that is still in flight would write the key again.
        self.spread(key).await;
        self.on_all(&["DEL", key.as_str()]);
    }

    async fn usurp(&self, key: &Key, ttl: Duration) {
        self.on_all(&["SET", key.as_str(), "somebody-else", "PX", &ttl.as_millis().to_string()]);
    }

    async fn leftovers(&self) -> Vec<String> {
        let names = self.on_all(&["KEYS", "*"]).into_iter().flat_map(Value::texts);
        names.filter(|name| is_a_lock(name)).collect()
    }

    fn log(&self) -> String {
        self.servers.iter().map(RedisServer::log).collect()
    }

    fn faults(&self) -> Option<&dyn Faults> {
        Some(self)
    }
}

#[async_trait]
impl Faults for RedlockHarness {
    fn line(&self) -> &Proxy {
        &self.proxy
    }

    async fn pause(&self) {
        for server in self.majority() {
            server.pause().expect("the server runs");
        }
    }

    async fn resume(&self) {
        for server in self.majority() {
            server.resume().expect("the server runs");
        }
    }

    /// Restarts only one server, because Redlock tolerates the failure of a minority.
    async fn restart(&self, data: Data) {
        self.redundant_server().restart(data).unwrap_or_else(|error| panic!("{error}"));
    }

    async fn kill_connections(&self) {
        self.on_all(&["CLIENT", "KILL", "TYPE", "normal"]);
        self.on_all(&["CLIENT", "KILL", "TYPE", "pubsub"]);
    }

    fn is_readable(&self) -> bool {
        true
    }

    fn term_on_the_line(&self, ttl: Duration) -> Vec<u8> {
        // The delimiters match a whole argument, because the timestamp in the lock's value may contain the
        // same digits.
        format!("\n{}\r", ttl.as_millis()).into_bytes()
    }

    async fn lone_client(&self) -> LoneClient {
        connect_lone_client(proxy_to(&self.servers), |proxy| url(proxy.addresses())).await
    }
}
