//! A ZooKeeper server behind a proxy.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use async_trait::async_trait;
use rustix::time::{ClockId, clock_gettime};
use tenure::engine::Engine;
use tenure::engine::zookeeper::Zookeeper;
use tenure::internals::open_engine;
use tenure::internals::unpoisoned::Mutex;
use tenure::{Guarantees, Key};
use tenure_lab::proxy::{Jute, Opaque, Proxy};
use tenure_lab::raw::zookeeper::{Lives, Zk};
use tenure_lab::server::pool::Pool;
use tenure_lab::server::{Data, ZookeeperOptions, ZookeeperServer, percent};

use super::permissions::{self, Permission};
use super::{
    Faults, Harness, LoneClient, OldJob, background, connect_lone_client, guarantees_of, with_case_timeout,
};

/// The name prefix of the foreign entry that [`Harness::usurp`] creates.
const USURPER: &str = "_c_00000000-0000-0000-0000-000000000001-lock-";

/// No test reads metrics, and each request would be measured a dozen times.
const NO_METRICS: &str = "metricsProvider.className=org.apache.zookeeper.metrics.impl.NullMetricsProvider";

/// Idle, empty servers for reuse, because starting one is slow.
static POOL: Pool<ZookeeperServer> = Pool::new();

/// A dedicated ZooKeeper server behind a proxy.
#[derive(Debug)]
pub struct ZookeeperHarness {
    // Dropped before the server, so that clients see their connections close and not a server that is gone.
    proxy: Proxy,
    raw: Mutex<Option<Zk>>,
    /// The latest known expiry of each session.
    sessions: Mutex<HashMap<i64, Duration>>,
    /// `Some` until the harness is dropped.
    server: Option<ZookeeperServer>,
    /// Whether the server has so much data that a new one is cheaper than emptying it.
    is_filled: AtomicBool,
}

/// Empties the server and returns it to the pool, if it still answers.
impl Drop for ZookeeperHarness {
    fn drop(&mut self) {
        // No client may write while the server is emptied, or afterwards.
        self.proxy.refuse(true);
        self.proxy.cut();
        if *self.is_filled.get_mut() {
            return;
        }
        let Some(server) = self.server.take() else { return };
        if server.raw().is_ok_and(|mut raw| empty(&mut raw, "").is_ok()) {
            POOL.give(server);
        }
    }
}

/// Deletes all nodes below a path, except ZooKeeper's own.
fn empty(raw: &mut Zk, path: &str) -> std::io::Result<()> {
    let top = if path.is_empty() { "/" } else { path };
    for name in raw.children(top)?.iter().filter(|name| !(path.is_empty() && *name == "zookeeper")) {
        let below = format!("{path}/{name}");
        empty(raw, &below)?;
        raw.delete(&below)?;
    }
    Ok(())
}

impl ZookeeperHarness {
    /// Starts a deployment with one server, no login, and a dedicated directory for locks.
    #[must_use]
    pub fn plain() -> ZookeeperHarness {
        ZookeeperHarness::start(false)
    }

    /// Like [`plain`](ZookeeperHarness::plain), but with TLS and a login.
    #[must_use]
    pub fn dressed() -> ZookeeperHarness {
        ZookeeperHarness::start(true)
    }

    fn start(tls: bool) -> ZookeeperHarness {
        let server = POOL.take(|server| server.has_tls() == tls).unwrap_or_else(|| {
            let mut options = ZookeeperOptions { tls, ..ZookeeperOptions::default() };
            if !tls {
                options.extra.push(NO_METRICS.to_owned());
            }
            ZookeeperServer::start(options).unwrap_or_else(|error| panic!("{error}"))
        });
        let proxy = proxy_to(&server);
        ZookeeperHarness {
            proxy,
            raw: Mutex::default(),
            sessions: Mutex::default(),
            server: Some(server),
            is_filled: AtomicBool::new(false),
        }
    }

    /// The URL by which clients connect through the proxy.
    #[must_use]
    pub fn url(&self) -> String {
        self.url_through(&self.proxy)
    }

    fn url_through(&self, proxy: &Proxy) -> String {
        if self.server().has_tls() {
            let login = format!("app:{}", percent("open:sesame/%"));
            format!("zks://{login}@{}/locks?ca={}", proxy.address(), self.server().ca())
        } else {
            format!("zk://{}/locks", proxy.address())
        }
    }

    /// The server.
    #[must_use]
    pub fn server(&self) -> &ZookeeperServer {
        self.server.as_ref().expect("the server exists until the harness is dropped")
    }

    /// The directory of a key of the suite.
    #[must_use]
    pub fn directory(&self, key: &Key) -> String {
        let engine = Zookeeper::options("zk://h/locks").expect("a valid URL");
        engine.directory(key)
    }

    /// Queries the server over a persistent connection.
    pub fn ask<T>(&self, ask: impl Fn(&mut Zk) -> std::io::Result<T>) -> T {
        let mut raw = self.raw.lock();
        if let Some(answer) = raw.as_mut().and_then(|raw| ask(raw).ok()) {
            return answer;
        }
        let mut connection = self.server().raw().expect("the server answers");
        let answer = ask(&mut connection).expect("the server answers");
        *raw = Some(connection);
        answer
    }

    /// The holders of a key: the first entries of its queue.
    fn holders(&self, key: &Key) -> Vec<String> {
        let mut names = self.ask(|raw| raw.children(&self.directory(key)));
        names.retain(|name| name.contains("-lock-"));
        names.sort_by_key(|name| name[name.len() - 10..].to_owned());
        let shared = names.iter().take_while(|name| name.contains("-s-lock-")).count();
        let mut free = None;
        let permits = names.iter().take_while(|name| {
            let Some((take, of)) = permits(name) else { return false };
            let left = free.get_or_insert(of);
            let fits = take <= *left;
            *left = left.saturating_sub(if fits { take } else { *left });
            fits
        });
        let count = shared.max(permits.count()).max(1);
        names.truncate(count);
        names
    }

    /// Returns the earliest time at which the server can expire a session, by the machine's monotonic clock.
    fn session_expiry(&self, session: i64) -> Option<Duration> {
        let reply = self.server().word("cons").unwrap_or_default();
        let mut sessions = self.sessions.lock();
        for line in reply.lines() {
            let field = |name: &str| Some(line.split_once(name)?.1.split([',', ')']).next()?.to_owned());
            let number = |name: &str| field(name)?.parse::<u64>().ok().map(Duration::from_millis);
            let id = field(",sid=0x").and_then(|id| u64::from_str_radix(&id, 16).ok());
            // A new connection has had no response yet, but opening it was a sign of life.
            let established = || Some(monotonic().saturating_sub(unix().saturating_sub(number(",est=")?)));
            let last_seen = number(",lresp=").filter(|last_seen| !last_seen.is_zero()).or_else(established);
            if let (Some(id), Some(last_seen), Some(timeout)) = (id, last_seen, number(",to=")) {
                let until = sessions.entry(id.cast_signed()).or_default();
                *until = (*until).max(last_seen + timeout);
            }
        }
        sessions.get(&session).copied()
    }
}

/// The clock by which the server stamps its responses.
fn monotonic() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    Duration::new(now.tv_sec.unsigned_abs(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

fn unix() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// Returns the number of permits that an entry takes, and their total.
fn permits(name: &str) -> Option<(u32, u32)> {
    let (take, of) = name.split("-lock-").next()?.rsplit('-').next()?.split_once("of")?;
    Some((take.parse().ok()?, of.parse().ok()?))
}

fn proxy_to(server: &ZookeeperServer) -> Proxy {
    let proxy = match server.tls_address() {
        Some(address) => Proxy::start(address, Opaque),
        None => Proxy::start(server.address(), Jute),
    };
    proxy.expect("a test can start a proxy")
}

/// Returns the owner ID in an entry's name. The name of a foreign entry is returned unchanged.
fn owner(name: &str) -> String {
    let id = name.strip_prefix("_c_").and_then(|rest| rest.get(..36)).map(|id| id.replace('-', ""));
    let is_ours = !name.starts_with(USURPER);
    id.filter(|_| is_ours).unwrap_or_else(|| name.to_owned())
}

#[async_trait]
impl Harness for ZookeeperHarness {
    forward_to_url_and_log!();

    fn name(&self) -> &'static str {
        if self.server().has_tls() { "zookeeper-tls" } else { "zookeeper" }
    }

    fn guarantees(&self) -> Guarantees {
        guarantees_of("zookeeper")
    }

    async fn engine(&self) -> Arc<dyn Engine> {
        open_engine(&with_case_timeout(&self.url()), &background())
            .await
            .unwrap_or_else(|error| panic!("{error}"))
    }

    fn renewal_permissions(&self) -> Vec<Permission<'_>> {
        vec![permissions::zookeeper(self, "/locks/_tenure")]
    }

    async fn truth(&self, key: &Key) -> Vec<String> {
        self.holders(key).iter().map(|name| owner(name)).collect()
    }

    /// The server keeps ephemeral nodes until their session has been silent for its timeout. Two ticks are
    /// subtracted, because a leader may learn of the session's activity that late.
    async fn remaining(&self, key: &Key) -> Option<Duration> {
        let holder = self.holders(key).into_iter().next()?;
        let node = self.ask(|raw| raw.node(&format!("{}/{holder}", self.directory(key))))?;
        let until = self.session_expiry(node.session)?.saturating_sub(ZookeeperOptions::default().tick * 2);
        Some(until.saturating_sub(monotonic()))
    }

    async fn evict(&self, key: &Key) {
        for holder in self.holders(key) {
            self.ask(|raw| raw.delete(&format!("{}/{holder}", self.directory(key))));
        }
    }

    async fn usurp(&self, key: &Key, _ttl: Duration) {
        let holders = self.holders(key);
        let entry = format!("{}/{USURPER}", self.directory(key));
        // The new entry is created first, because the server may remove an empty directory.
        self.ask(|raw| raw.create(&entry, b"127.0.0.1", Lives::WithSessionNumbered));
        for holder in holders {
            self.ask(|raw| raw.delete(&format!("{}/{holder}", self.directory(key))));
        }
    }

    fn store_in_bulk(&self, jobs: &[OldJob]) -> bool {
        const DIRECTORY: &str = "/locks/_tenure/notes";
        const NODES_PER_REQUEST: usize = 1_000;
        self.is_filled.store(jobs.len() > NODES_PER_REQUEST, Ordering::Relaxed);
        for path in ["/locks", "/locks/_tenure", DIRECTORY] {
            if self.ask(|raw| raw.node(path)).is_none() {
                self.ask(|raw| raw.create(path, &[], Lives::On));
            }
        }
        for jobs in jobs.chunks(NODES_PER_REQUEST) {
            let node = |job: &OldJob| (format!("{DIRECTORY}/{}", job.key), job.record().as_bytes());
            self.ask(|raw| raw.create_all(jobs.iter().map(node)));
        }
        true
    }

    /// Lists all ephemeral nodes.
    async fn leftovers(&self) -> Vec<String> {
        let reply = self.server().word("dump").expect("the server answers");
        let after = reply.split_once("Sessions with Ephemerals").map_or("", |(_, after)| after);
        let of_sessions = after.split("Connections dump").next().unwrap_or_default();
        of_sessions.lines().filter_map(|line| line.strip_prefix('\t')).map(str::to_owned).collect()
    }

    fn faults(&self) -> Option<&dyn Faults> {
        Some(self)
    }
}

#[async_trait]
impl Faults for ZookeeperHarness {
    forward_to_proxy_and_server!();

    async fn restart(&self, data: Data) {
        self.server().restart(data).unwrap_or_else(|error| panic!("{error}"));
    }

    /// ZooKeeper has no such command, so the proxy closes them on both sides.
    async fn kill_connections(&self) {
        self.proxy.cut();
    }

    fn is_readable(&self) -> bool {
        !self.server().has_tls()
    }

    fn term_on_the_line(&self, ttl: Duration) -> Vec<u8> {
        format!(":{}:", ttl.as_millis()).into_bytes()
    }

    async fn lone_client(&self) -> LoneClient {
        connect_lone_client(proxy_to(self.server()), |proxy| self.url_through(proxy)).await
    }
}
