//! The harness of every compare-and-swap engine. It reads and edits the stored JSON without the engine's code.
//!
//! The store expires nothing, so the harness judges expiry as a waiter would. An entry ends when its `until` has
//! passed, or when the harness has seen the same heartbeat for the entry's TTL. The server must run on this machine, so
//! that its clock is the test's.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_trait::async_trait;
use rand::RngExt;
use serde_json::{Value, json};
use tenure::engine::cas::cell_name;
use tenure::engine::{Connect, Engine};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Background, ErrorKind, Guarantees, Key, Tenure};
use tenure_lab::patience::{HANG, pause};
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::Data;

use super::{Faults, Harness, LoneClient, background, with_case_timeout};
use crate::late::{Report, Sweep};

/// The host of the holder that [`Harness::usurp`] writes.
const USURPER: &str = "somebody-else";

/// A running store for a [`CasHarness`], with raw access to its cells.
///
/// Raw requests must not use the engine's code or pass through a proxy. Every method may block, and panics if it fails.
/// A deployment must have its own cells, for example in a dedicated bucket or namespace.
pub trait CasDeployment: Send + Sync + 'static {
    /// Returns the name that reports use.
    fn name(&self) -> &'static str;

    /// Returns the engine's guarantees.
    fn guarantees(&self) -> Guarantees;

    /// Returns the server's address.
    fn address(&self) -> SocketAddr;

    /// Returns the URL of the store as it is reached at `address`, without the parameters `prefix` and `timeout`.
    fn url(&self, address: SocketAddr) -> String;

    /// Returns the function that opens such a URL. The engine must also be [registered](tenure::engine::register).
    fn open(&self) -> Connect;

    /// Reads a cell, or returns `None` if it does not exist.
    fn get(&self, name: &str) -> Option<RawCell>;

    /// Replaces a cell that has the expected version, or creates one if none is expected. Returns whether it did. A
    /// store with its own field for the holder also sets that field to `holder`.
    fn put(&self, name: &str, expected: Option<&str>, body: &str, holder: Option<RawHolder>) -> bool;

    /// Deletes a cell unconditionally.
    fn delete(&self, name: &str);

    /// Returns the names of all cells.
    fn list(&self) -> Vec<String>;

    /// Returns the bodies of all cells. The default reads them one by one.
    fn bodies(&self) -> Vec<String> {
        self.list().iter().filter_map(|name| self.get(name)?.body).collect()
    }

    /// Freezes the server.
    fn pause(&self);

    /// Resumes the server.
    fn resume(&self);

    /// Kills the server and starts it again at the same address.
    fn restart(&self, data: Data);

    /// Starts a proxy in front of the server. The default knows nothing about the protocol.
    fn proxy(&self) -> Proxy {
        Proxy::start(self.address(), Opaque).expect("a test can start a proxy")
    }

    /// Returns whether the proxy pairs replies with requests, and sees the names and bodies of cells unchanged.
    fn is_readable(&self) -> bool {
        false
    }

    /// Returns the server's log, which is shown if the case fails.
    fn log(&self) -> String {
        String::new()
    }

    /// Called after the case has passed, so that the next case can reuse the server.
    fn passed(&self) {}
}

/// A cell as a raw read returns it.
#[derive(Clone, Debug)]
pub struct RawCell {
    /// Whatever [`CasDeployment::put`] needs for a conditional write.
    pub version: String,
    /// The engine's JSON, or `None` if another program has created the cell.
    pub body: Option<String>,
}

impl RawCell {
    /// Creates a cell.
    #[must_use]
    pub fn new(version: String, body: Option<String>) -> RawCell {
        RawCell { version, body }
    }
}

/// The holder that a store's own field must show after a raw write.
#[derive(Clone, Debug)]
pub struct RawHolder {
    /// The holder's name.
    pub identity: String,
    /// The lock's TTL.
    pub ttl: Duration,
}

/// A compare-and-swap store behind a proxy.
#[derive(Debug)]
pub struct CasHarness<D> {
    // Dropped before the server, so that clients see their connections close and not a server that is gone.
    proxy: Proxy,
    deployment: D,
    /// When the harness first saw each heartbeat.
    sightings: Mutex<HashMap<String, Instant>>,
}

impl<D: CasDeployment> CasHarness<D> {
    /// Starts a proxy in front of a deployment.
    #[must_use]
    pub fn new(deployment: D) -> CasHarness<D> {
        CasHarness { proxy: deployment.proxy(), deployment, sightings: Mutex::default() }
    }

    /// Returns the deployment.
    pub fn deployment(&self) -> &D {
        &self.deployment
    }

    /// Returns the URL that leads through the shared proxy.
    pub fn url(&self) -> String {
        self.deployment.url(self.proxy.address())
    }

    /// Returns the stored JSON of a key, or `None` if it has none.
    pub fn body(&self, key: &Key) -> Option<Value> {
        self.deployment.get(&cell_name(key.as_str()))?.body.as_deref().map(parse)
    }

    /// Deletes a key's cell, together with its last token and its run record.
    pub fn delete(&self, key: &Key) {
        self.deployment.delete(&cell_name(key.as_str()));
    }

    /// Runs the [late-request sweep](crate::late) on the deployment.
    ///
    /// # Panics
    /// As for [`Sweep::through_proxy`].
    ///
    /// # Cancel safety
    /// Cases that have started run to their end.
    pub async fn sweep(self: Arc<Self>, sweep: Sweep) -> Report {
        let open = self.deployment.open();
        let harness = self.clone();
        let route = move || {
            let proxy = harness.deployment.proxy();
            let url = harness.deployment.url(proxy.address());
            (proxy, url)
        };
        sweep.through_proxy(self, route, open).await
    }

    /// Opens an engine. It retries, because a server that has just started on a busy machine may reply late.
    async fn open_over(&self, proxy: &Proxy, background: &Background) -> Arc<dyn Engine> {
        let url = with_case_timeout(&self.deployment.url(proxy.address()));
        let begun = Instant::now();
        loop {
            match self.deployment.open()(&url, background).await {
                Ok(engine) => return engine,
                Err(error) => {
                    assert!(error.kind() == ErrorKind::Unavailable && begun.elapsed() < HANG, "{error}")
                }
            }
            tokio::time::sleep(pause(begun)).await;
        }
    }

    async fn connect_over(&self, proxy: &Proxy) -> Tenure {
        let background = background();
        Tenure::with_background(self.open_over(proxy, &background).await, background)
    }

    /// Returns the owner and the remaining time of each entry that has not expired.
    fn holders(&self, body: &Value) -> Vec<(String, Duration)> {
        let mut sightings = self.sightings.lock();
        let entries = body["holders"].as_array().expect("a body lists its holders");
        let holder = |entry: &Value| {
            let seen_at = *sightings.entry(text(&entry["heartbeat"])).or_insert_with(Instant::now);
            let watched = duration(&entry["ttl"]).saturating_sub(seen_at.elapsed());
            let remaining = watched.min(duration(&entry["until"]).saturating_sub(wall_clock()));
            (!remaining.is_zero()).then(|| (text(&entry["owner"]), remaining))
        };
        entries.iter().filter_map(holder).collect()
    }

    fn holders_of(&self, key: &Key) -> Vec<(String, Duration)> {
        self.body(key).map(|body| self.holders(&body)).unwrap_or_default()
    }

    /// Replaces a key's holders by a usurper with this TTL, or by nobody. It keeps the rest of the body.
    fn replace_holders(&self, key: &Key, ttl: Option<Duration>) {
        let name = cell_name(key.as_str());
        loop {
            let cell = self.deployment.get(&name);
            let stored = cell.as_ref().and_then(|cell| cell.body.as_deref()).map(parse);
            if stored.is_none() && ttl.is_none() {
                return;
            }
            let mut body = stored.unwrap_or_else(|| empty_body(key));
            body["seq"] = json!(number(&body["seq"]) + 1);
            body["write"] = json!(random_id());
            body["holders"] = json!([]);
            let holder = ttl.map(|ttl| add_usurper(&mut body, ttl));
            let expected = cell.as_ref().map(|cell| cell.version.as_str());
            if self.deployment.put(&name, expected, &body.to_string(), holder) {
                return;
            }
        }
    }
}

fn empty_body(key: &Key) -> Value {
    let now = micros(wall_clock());
    json!({
        "format": 1, "key": key.as_str(), "born": random_id(), "seq": 0, "written_at": now, "last": now,
        "waiters": [], "record": null,
    })
}

fn add_usurper(body: &mut Value, ttl: Duration) -> RawHolder {
    let owner = random_id();
    let token = number(&body["last"]) + 1;
    let now = wall_clock();
    body["last"] = json!(token);
    body["holders"] = json!([{
        "owner": owner, "mode": "exclusive", "token": token, "host": format!("1@{USURPER}"), "since": micros(now),
        "value": "", "heartbeat": random_id(), "ttl": micros(ttl), "until": micros(now + ttl),
    }]);
    RawHolder { identity: format!("{USURPER}_{owner}"), ttl }
}

fn parse(body: &str) -> Value {
    serde_json::from_str(body).unwrap_or_else(|error| panic!("a body is not JSON ({error}): {body}"))
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("{value} is not text")).to_owned()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a number"))
}

fn duration(value: &Value) -> Duration {
    Duration::from_micros(number(value))
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).expect("the time fits")
}

fn wall_clock() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().expect("the clock is past 1970")
}

fn random_id() -> String {
    format!("{:032x}", rand::rng().random::<u128>())
}

#[async_trait]
impl<D: CasDeployment> Harness for CasHarness<D> {
    fn name(&self) -> &'static str {
        self.deployment.name()
    }

    fn guarantees(&self) -> Guarantees {
        self.deployment.guarantees()
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        self.open_over(&self.proxy, &background()).await
    }

    async fn tenure(&self) -> Tenure {
        self.connect_over(&self.proxy).await
    }

    fn client_url(&self) -> Option<String> {
        Some(self.url())
    }

    async fn connect_to(&self, url: &str) -> tenure::Result<Tenure> {
        let background = background();
        let engine = self.deployment.open()(url, &background).await?;
        Ok(Tenure::with_background(engine, background))
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        self.holders_of(key).into_iter().map(|(owner, _)| owner).collect()
    }

    async fn remaining(&self, key: &Key) -> Option<Duration> {
        self.holders_of(key).into_iter().map(|(_, remaining)| remaining).max()
    }

    async fn evict(&self, key: &Key) {
        self.replace_holders(key, None);
    }

    async fn usurp(&self, key: &Key, ttl: Duration) {
        self.replace_holders(key, Some(ttl));
    }

    /// A cell without a holder is meant to stay, because it has the last token.
    async fn leftovers(&self) -> Vec<String> {
        let mut left = Vec::new();
        for body in self.deployment.bodies().iter().map(|body| parse(body)) {
            let holders = self.holders(&body);
            left.extend(holders.iter().map(|(owner, _)| format!("{owner} holds {}", body["key"])));
        }
        left
    }

    fn log(&self) -> String {
        self.deployment.log()
    }

    fn passed(&self) {
        self.deployment.passed();
    }

    fn ttl(&self) -> Duration {
        self.guarantees().shortest_term
    }

    fn faults(&self) -> Option<&dyn Faults> {
        Some(self)
    }

    fn is_cas(&self) -> bool {
        true
    }
}

#[async_trait]
impl<D: CasDeployment> Faults for CasHarness<D> {
    fn line(&self) -> &Proxy {
        &self.proxy
    }

    async fn pause(&self) {
        self.deployment.pause();
    }

    async fn resume(&self) {
        self.deployment.resume();
    }

    async fn restart(&self, data: Data) {
        self.deployment.restart(data);
    }

    /// Such stores have no command for it, so the proxy cuts them.
    async fn kill_connections(&self) {
        self.proxy.cut();
    }

    fn is_readable(&self) -> bool {
        self.deployment.is_readable()
    }

    fn term_on_the_line(&self, ttl: Duration) -> Vec<u8> {
        format!("\"ttl\":{},", ttl.as_micros()).into_bytes()
    }

    async fn lone_client(&self) -> LoneClient {
        let line = self.deployment.proxy();
        let tenure = self.connect_over(&line).await;
        LoneClient { line, tenure }
    }
}
