//! One etcd server behind a proxy. The harness reads the ground truth directly from the server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use rand::RngExt;
use serde_json::{Value, json};
use tenure::engine::Engine;
use tenure::internals::open_engine;
use tenure::{Guarantees, Key};
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::etcd::{bytes, end_of, number, text};
use tenure_lab::server::pool::Pool;
use tenure_lab::server::{Data, EtcdOptions, EtcdServer, percent};

use super::permissions::{self, Permission};
use super::{
    Faults, Harness, LoneClient, OldJob, background, connect_lone_client, guarantees_of, with_case_timeout,
};

/// Idle, empty servers for reuse. Only servers without TLS and users are pooled.
static POOL: Pool<EtcdServer> = Pool::new();

/// A dedicated etcd server behind a proxy.
#[derive(Debug)]
pub struct EtcdHarness {
    name: &'static str,
    // Dropped before the server, so that clients see their connections close and not a server that is gone.
    proxy: Proxy,
    /// `Some` until the harness is dropped.
    server: Option<EtcdServer>,
    /// Whether the server has so much data that a new one is cheaper than emptying it.
    is_filled: AtomicBool,
    options: EtcdOptions,
}

/// Empties the server and returns it to the pool, if it still answers.
impl Drop for EtcdHarness {
    fn drop(&mut self) {
        // No client may write while the server is emptied, or afterwards.
        self.proxy.refuse(true);
        self.proxy.cut();
        if *self.is_filled.get_mut() {
            return;
        }
        if let Some(server) = self.server.take().filter(|server| !server.has_tls() && server.empty().is_ok())
        {
            POOL.give(server);
        }
    }
}

/// A holder or a waiter.
#[derive(Clone, Debug)]
struct Entry {
    name: String,
    lease: i64,
    /// How many entries of this mode can hold the key together.
    capacity: u32,
    owner: String,
}

impl EtcdHarness {
    /// Starts a deployment with plain TCP, and without users or a prefix.
    #[must_use]
    pub fn plain() -> EtcdHarness {
        EtcdHarness::start("etcd", EtcdOptions::default())
    }

    /// Starts a deployment with TLS, a prefix, and a user who is restricted to that prefix.
    #[must_use]
    pub fn dressed() -> EtcdHarness {
        let password = Some("open:sesame/%".to_owned());
        let options =
            EtcdOptions { password, prefix: "app/".to_owned(), tls: true, ..EtcdOptions::default() };
        EtcdHarness::start("etcd-tls", options)
    }

    fn start(name: &'static str, options: EtcdOptions) -> EtcdHarness {
        let server = POOL
            .take(|_| !options.tls)
            .unwrap_or_else(|| EtcdServer::start(options.clone()).unwrap_or_else(|error| panic!("{error}")));
        let proxy = proxy_to(&server);
        EtcdHarness { name, proxy, server: Some(server), is_filled: AtomicBool::new(false), options }
    }

    /// The server.
    #[must_use]
    pub fn server(&self) -> &EtcdServer {
        self.server.as_ref().expect("the server exists until the harness is dropped")
    }

    /// The URL by which clients connect through the proxy.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_through(&self.proxy)
    }

    fn url_through(&self, proxy: &Proxy) -> String {
        let EtcdOptions { password, prefix, tls, .. } = &self.options;
        let login =
            password.as_ref().map(|password| format!("app:{}@", percent(password))).unwrap_or_default();
        let rest = format!("{login}{}?prefix={}", proxy.address(), percent(prefix));
        if *tls { format!("etcds://{rest}&ca={}", self.server().ca()) } else { format!("etcd://{rest}") }
    }

    /// The prefix of the entries of a key's holders and waiters.
    #[must_use]
    pub fn physical(&self, key: &Key) -> String {
        format!("{}{key}/", self.options.prefix)
    }

    /// Returns the holders of a key: the oldest entry, and the following ones that are compatible with it.
    fn holders(&self, key: &Key) -> Vec<Entry> {
        let prefix = self.physical(key);
        let range = json!({"key": bytes(&prefix), "range_end": bytes(&end_of(&prefix)), "sort_target": "CREATE", "sort_order": "ASCEND"});
        let found = self.server().ask("/v3/kv/range", &range);
        let entries = found["kvs"].as_array().into_iter().flatten().filter_map(|kv| entry(&prefix, kv));
        let mut holders: Vec<Entry> = Vec::new();
        for entry in entries {
            if entry.capacity as usize <= holders.len() || holders.iter().any(|holder| holder.capacity == 1) {
                break;
            }
            holders.push(entry);
        }
        holders
    }
}

fn entry(prefix: &str, kv: &Value) -> Option<Entry> {
    let name = text(&kv["key"]);
    let rest = name.strip_prefix(prefix)?.to_owned();
    // An entry of a longer key does not count.
    let mut parts = (!rest.contains('/')).then(|| rest.split('.'))?;
    let first = parts.next()?;
    let value = text(&kv["value"]);
    let owner = match parts.next() {
        None => first,
        Some(number) if number.len() < 32 => value.split('.').next()?,
        Some(owner) => owner,
    };
    let owner = owner.to_owned();
    let capacity = match parts.next() {
        None | Some("x") => 1,
        Some("s") => u32::MAX,
        // This assumes that each holder takes one permit.
        Some(permits) => permits.split_once("of")?.1.parse().ok()?,
    };
    Some(Entry { lease: number(&kv["lease"]), name, capacity, owner })
}

fn proxy_to(server: &EtcdServer) -> Proxy {
    Proxy::start(server.address(), Opaque).expect("a test can start a proxy")
}

#[async_trait]
impl Harness for EtcdHarness {
    forward_to_url_and_log!();

    fn name(&self) -> &'static str {
        self.name
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of("etcd")
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        open_engine(&with_case_timeout(&self.url()), &background())
            .await
            .unwrap_or_else(|error| panic!("{error}"))
    }

    fn renewal_permissions(&self) -> Vec<Permission<'_>> {
        if self.options.password.is_none() {
            return Vec::new();
        }
        permissions::etcd(self.server(), &self.url(), &self.options.prefix)
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        self.holders(key).into_iter().map(|holder| holder.owner).collect()
    }

    /// The server reports whole seconds, rounded down.
    async fn remaining(&self, key: &Key) -> Option<Duration> {
        let lease = self.holders(key).first()?.lease;
        let left = self.server().ask("/v3/lease/timetolive", &json!({"ID": lease.to_string()}));
        let seconds = u64::try_from(number(&left["TTL"])).ok()?;
        Some(Duration::from_secs(seconds) + Duration::from_millis(999))
    }

    async fn evict(&self, key: &Key) {
        for Entry { name, .. } in self.holders(key) {
            self.server().ask("/v3/kv/deleterange", &json!({"key": bytes(&name)}));
        }
    }

    /// Writes the entry that the mutex of etcd's Go client would write.
    async fn usurp(&self, key: &Key, ttl: Duration) {
        self.evict(key).await;
        let lease = rand::rng().random_range(1..i64::MAX);
        self.server()
            .ask("/v3/lease/grant", &json!({"ID": lease.to_string(), "TTL": ttl.as_secs().to_string()}));
        let name = format!("{}{lease:x}", self.physical(key));
        self.server().ask("/v3/kv/put", &json!({"key": bytes(&name), "lease": lease.to_string()}));
    }

    fn store_in_bulk(&self, jobs: &[OldJob]) -> bool {
        const MAX_TXN_OPERATIONS: usize = 128;
        let put = |job: &OldJob| {
            let name = format!("{}tenure.run.{}", self.options.prefix, job.key);
            json!({"request_put": {"key": bytes(&name), "value": bytes(&format!("1\n{}", job.record()))}})
        };
        self.is_filled.store(jobs.len() > MAX_TXN_OPERATIONS, Ordering::Relaxed);
        for jobs in jobs.chunks(MAX_TXN_OPERATIONS) {
            self.server().ask("/v3/kv/txn", &json!({"success": jobs.iter().map(put).collect::<Vec<_>>()}));
        }
        true
    }

    async fn leftovers(&self) -> Vec<String> {
        let everything = json!({"key": bytes("\0"), "range_end": bytes("\0"), "keys_only": true});
        let found = self.server().ask("/v3/kv/range", &everything);
        found["kvs"].as_array().into_iter().flatten().map(|kv| text(&kv["key"])).collect()
    }

    fn ttl(&self) -> Duration {
        Duration::from_secs(2)
    }

    fn faults(&self) -> Option<&dyn Faults> {
        Some(self)
    }
}

#[async_trait]
impl Faults for EtcdHarness {
    forward_to_proxy_and_server!();

    async fn restart(&self, data: Data) {
        self.server().restart(data).unwrap_or_else(|error| panic!("{error}"));
    }

    /// etcd has no such command, so the proxy cuts them.
    async fn kill_connections(&self) {
        self.proxy.cut();
    }

    /// Concurrent requests are multiplexed on one connection.
    fn is_readable(&self) -> bool {
        false
    }

    fn term_on_the_line(&self, ttl: Duration) -> Vec<u8> {
        ttl.as_secs().to_string().into_bytes()
    }

    async fn lone_client(&self) -> LoneClient {
        connect_lone_client(proxy_to(self.server()), |proxy| self.url_through(proxy)).await
    }
}
