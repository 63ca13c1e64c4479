//! Runs workloads while multi-node deployments fail, and checks their histories.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::json;
use tempfile::TempDir;
use tenure::engine::refresh_interval;
use tenure::internals::open_engine;
use tenure::{Background, Tenure};
use tenure_lab::judge::{Event, Expectations, MachineClock, Recorder, Watched, What, judge};
use tenure_lab::proxy::{Direction, Jute, Opaque, Proxy, Resp};
use tenure_lab::register::Register;
use tenure_lab::server::etcd::{bytes, number};
use tenure_lab::server::{
    Data, EtcdServer, RedisServer, Server, Store, WatchedRedis, ZookeeperOptions, ZookeeperServer,
};
use tenure_lab::stalls;
use tenure_lab::work::{Pace, Protected, Worker, longest_term};
use tenure_testkit::harness::{Harness as _, RedlockHarness};
use tokio::task::JoinSet;

use crate::support::command;
use crate::verdicts::assert_sound;

/// The clients of a workload.
struct Clients {
    recorder: Recorder,
    ttl: Duration,
    over: Arc<AtomicBool>,
    /// The protected resources, with a folder for each key.
    protected: TempDir,
    clients: Vec<Tenure>,
    tasks: JoinSet<()>,
}

impl Clients {
    fn new(ttl: Duration) -> Clients {
        Clients {
            recorder: Recorder::new(Arc::new(MachineClock)),
            ttl,
            over: Arc::default(),
            protected: tempfile::tempdir().unwrap(),
            clients: Vec::new(),
            tasks: JoinSet::new(),
        }
    }

    /// Starts another client, with a task for each key.
    async fn begin(&mut self, url: &str, keys: &[&str]) {
        let number = self.count();
        tokio::spawn(stalls::record(self.recorder.clone(), number..number + 1));
        let background = Background::threads().unwrap();
        let engine = open_engine(url, &background).await;
        let engine = Arc::new(Watched::new(engine.unwrap(), &self.recorder, number));
        let tenure = Tenure::with_background(engine, background);
        for key in keys {
            let folder = self.protected.path().join(key.replace('/', "-"));
            std::fs::create_dir_all(&folder).unwrap();
            let protected = Protected::Fenced(Register::within(&folder));
            let longest_term = longest_term(self.ttl);
            let worker = Worker { client: number, longest_term, recorder: self.recorder.clone() };
            let lock = tenure.mutex(key).ttl(self.ttl);
            let over = self.over.clone();
            self.tasks.spawn(async move {
                worker
                    .work(Pace::Steady, || lock.clone(), &protected, || over.load(Ordering::Relaxed))
                    .await
                    .unwrap();
            });
        }
        self.clients.push(tenure);
    }

    fn count(&self) -> u32 {
        u32::try_from(self.clients.len()).unwrap()
    }

    /// Waits until the history has more than `count` events that match. A busy machine only takes longer.
    async fn until_more_than(&self, count: usize, what: &str, matches: impl Fn(&Event) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(120);
        loop {
            let found = self.recorder.history().events().iter().filter(|event| matches(event)).count();
            if found > count {
                return;
            }
            assert!(Instant::now() < deadline, "only {found} {what}");
            pause(100).await;
        }
    }

    /// Wakeups in vain are allowed in proportion to a key's releases, so the first fault must follow the first release.
    async fn until_each_was_released(&self, keys: &[&str]) {
        for key in keys {
            let is_release = |event: &Event| {
                matches!(event.what, What::GiveBegins { .. })
                    && event.key.as_ref().is_some_and(|one| one.as_str() == *key)
            };
            self.until_more_than(0, "releases", is_release).await;
        }
    }

    /// Nothing is broken any more: that shows for as long as `settles`. Then all work in peace for a while, and end
    /// when they have taken more than `turns` turns in all.
    async fn end(&mut self, settles: Duration, peace: Duration, turns: usize) {
        tokio::time::sleep(settles).await;
        self.recorder.record_plain(self.count(), What::Calm);
        tokio::time::sleep(peace).await;
        self.until_more_than(turns, "turns", |event| matches!(event.what, What::Acquired { .. })).await;
        self.over.store(true, Ordering::Relaxed);
        while let Some(ended) = self.tasks.join_next().await {
            ended.unwrap();
        }
        for tenure in &self.clients {
            tenure.clone().close().await.unwrap();
        }
    }

    /// Returns the guarantees for clients that wait in a queue.
    fn expectations(&self) -> Expectations {
        Expectations {
            fifo: true,
            term: longest_term(self.ttl),
            refresh: refresh_interval(longest_term(self.ttl)),
            request_limit: Duration::from_secs(2),
            slack: Duration::from_millis(500),
            // The longest wait when nothing is broken: all clients are queued, and each holds for some milliseconds.
            patience: Duration::from_secs(3),
            woken_in_vain: 0,
        }
    }

    /// Judges what was seen. `holders`: how many are left at the servers.
    fn is_sound(&self, holders: usize, expectations: &Expectations) {
        self.recorder.record_plain(self.count(), What::End { holders, waiters: 0, listeners: 0 });
        let history = self.recorder.history();
        assert_sound(&judge(&history, expectations), history, expectations);
    }
}

async fn pause(millis: u64) {
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

/// Cuts a client off from all servers for a while.
async fn cut_off(proxies: &[Proxy], millis: u64) {
    for held in [true, false] {
        for proxy in proxies {
            proxy.hold(Direction::Request, held);
            proxy.hold(Direction::Reply, held);
        }
        pause(if held { millis } else { 0 }).await;
    }
}

/// Servers that elect a leader.
struct Ensemble<S: Store> {
    servers: Vec<Server<S>>,
    ttl: Duration,
    leader: fn(&[Server<S>]) -> usize,
    start: fn(&Server<S>),
    /// Stops a server gracefully.
    stop: fn(&Server<S>),
    /// The number of holders and waiters.
    left: fn(&Server<S>) -> usize,
    proxy: fn(&Server<S>) -> Proxy,
    /// The URL of servers at these addresses.
    url: fn(&str) -> String,
    woken_in_vain: usize,
}

impl<S: Store> Ensemble<S> {
    /// Each client has its own proxies, so that it can be partitioned from all servers.
    async fn assert_sound_under_faults(&self) {
        let mut at_work = Clients::new(self.ttl);
        let mut cut = Vec::new();
        for number in 0..4 {
            let proxies: Vec<Proxy> = self.servers.iter().map(self.proxy).collect();
            let mut hosts: Vec<String> = proxies.iter().map(|proxy| proxy.address().to_string()).collect();
            // The clients start at different servers.
            hosts.rotate_left(number % self.servers.len());
            at_work.begin(&(self.url)(&hosts.join(",")), &["one", "two"]).await;
            cut.push(proxies);
        }
        self.inject_faults(&cut[0]).await;
        // The TTLs of abandoned locks restart with each new leader.
        at_work.end(self.ttl + Duration::from_secs(1), Duration::from_secs(3), 500).await;
        let begun = Instant::now();
        let left = || (self.left)(&self.servers[0]);
        while left() > 0 && begun.elapsed() < self.ttl {
            pause(50).await;
        }
        let expectations = Expectations { woken_in_vain: self.woken_in_vain, ..at_work.expectations() };
        at_work.is_sound(left(), &expectations);
    }

    async fn inject_faults(&self, proxies: &[Proxy]) {
        let servers = &self.servers;
        let leader = || (self.leader)(&self.servers);
        // The leader dies, and comes back.
        let leads = leader();
        servers[leads].kill();
        pause(1500).await;
        (self.start)(&servers[leads]);
        // A follower is paused.
        let follows = (leader() + 1) % servers.len();
        servers[follows].pause().unwrap();
        pause(1500).await;
        servers[follows].resume().unwrap();
        // One client is partitioned from all servers for longer than its TTL.
        cut_off(proxies, u64::try_from(self.ttl.as_millis()).unwrap() + 500).await;
        // A rolling restart follows.
        for server in servers {
            (self.stop)(server);
            (self.start)(server);
            leader();
        }
        // The disk of the leader is slow.
        let leads = leader();
        for burst in [100, 300, 50, 200, 400, 150] {
            servers[leads].pause().unwrap();
            pause(burst).await;
            servers[leads].resume().unwrap();
            pause(100).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_cluster_is_sound_under_faults() {
    let Some(servers) = crate::etcd::cluster() else { return };
    let left = |member: &EtcdServer| {
        let found = member.ask("/v3/kv/range", &json!({"key": bytes("\0"), "range_end": bytes("\0")}));
        usize::try_from(number(&found["count"])).unwrap()
    };
    let ensemble = Ensemble {
        servers,
        ttl: Duration::from_secs(6),
        leader: crate::etcd::leader,
        start: |member| member.restart(Data::Kept).unwrap(),
        stop: EtcdServer::stop,
        left,
        proxy: |member| Proxy::start(member.address(), Opaque).unwrap(),
        url: |hosts| format!("etcd://{hosts}?accept=lease-revocation"),
        woken_in_vain: 0,
    };
    ensemble.assert_sound_under_faults().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_zookeeper_ensemble_is_sound_under_faults() {
    let left = |server: &ZookeeperServer| {
        let mut raw = server.raw().unwrap();
        ["one", "two"].iter().map(|key| raw.children(&format!("/locks/{key}")).unwrap().len()).sum()
    };
    let ensemble = Ensemble {
        servers: ZookeeperServer::ensemble(&ZookeeperOptions::default(), 3).unwrap(),
        ttl: Duration::from_secs(3),
        leader: crate::zookeeper::leader,
        start: |server| server.restart(Data::Kept).unwrap(),
        stop: ZookeeperServer::kill,
        left,
        proxy: |server| Proxy::start(server.address(), Jute).unwrap(),
        url: |hosts| format!("zk://{hosts}/locks"),
        // A lock that gets a longer TTL is recreated, which wakes the next waiter.
        woken_in_vain: 1,
    };
    ensemble.assert_sound_under_faults().await;
}

/// Slots migrate, and replicas replace their primaries in switchovers and failovers. No grant is lost, because each
/// waits for a replica's acknowledgment.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_sound_while_its_slots_migrate() {
    const KEYS: [&str; 3] = ["a", "b", "c"];
    let cluster = crate::cluster::cluster();
    let mut at_work = Clients::new(Duration::from_secs(2));
    for _ in 0..3 {
        at_work.begin(&format!("{}&min_replicas=1", cluster.url()), &KEYS).await;
    }
    at_work.until_each_was_released(&KEYS).await;
    for key in KEYS {
        let (from, replica) = cluster.pair(key);
        let slot = cluster.slot(key);
        // The slot migrates, and then returns.
        let to = cluster.pair(if key == "a" { "b" } else { "a" }).0;
        for (from, to) in [(from, to), (to, from)] {
            cluster.open_slot(&slot, from, to).unwrap();
            cluster.move_slot(&slot, from, to).unwrap();
            pause(300).await;
        }
        for node in [replica, from] {
            cluster.promote(node).unwrap();
            pause(300).await;
        }
    }
    let (primary, replica) = cluster.pair(KEYS[0]);
    cluster.nodes()[primary].kill();
    assert_eq!(cluster.pair(KEYS[0]).0, replica);
    cluster.nodes()[primary].restart(Data::Kept).unwrap();
    cluster.agree().unwrap();
    at_work.end(Duration::from_secs(2), Duration::from_secs(2), 100).await;
    // A migration and a reconnect make all waiters repeat their requests.
    let expectations = Expectations { fifo: false, woken_in_vain: 100, ..at_work.expectations() };
    let is_held =
        |key: &&str| command(&cluster.nodes()[cluster.pair(key).0], &["EXISTS", key]).int() != Some(0);
    at_work.is_sound(KEYS.into_iter().filter(is_held).count(), &expectations);
}

async fn inject_redlock_faults(servers: &[RedisServer], proxy: &Proxy) {
    // Each loses its data, one after another.
    for server in servers {
        server.restart(Data::Dropped).unwrap();
        pause(400).await;
    }
    // A majority is paused, once for longer than the TTL and once briefly.
    for span in [1300, 200, 600] {
        servers[1..4].iter().for_each(|server| server.pause().unwrap());
        pause(span).await;
        servers[1..4].iter().for_each(|server| server.resume().unwrap());
        pause(300).await;
    }
    // One client is partitioned from all servers for longer than its TTL.
    cut_off(std::slice::from_ref(proxy), 1300).await;
    pause(1300).await;
    // Two servers are killed.
    servers[0].kill();
    servers[4].kill();
    pause(500).await;
    for server in [&servers[0], &servers[4]] {
        server.restart(Data::Dropped).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redlock_is_sound_under_faults() {
    const TTL: Duration = Duration::from_secs(1);
    let harness = RedlockHarness::of(5);
    let addresses: Vec<_> = harness.servers().iter().map(RedisServer::address).collect();
    let mut at_work = Clients::new(TTL);
    let mut proxies = Vec::new();
    for _ in 0..3 {
        let proxy = Proxy::in_front_of(&addresses, Resp).unwrap();
        let hosts: Vec<String> = proxy.addresses().iter().map(ToString::to_string).collect();
        at_work.begin(&format!("redlock://{}?max_ttl=1s", hosts.join(",")), &["k"]).await;
        proxies.push(proxy);
    }
    inject_redlock_faults(harness.servers(), &proxies[0]).await;
    // This covers the quarantine and late undos.
    at_work.end(Duration::from_secs(6), Duration::from_secs(2), 100).await;
    tokio::time::sleep(TTL).await;
    let expectations =
        Expectations { fifo: false, patience: Duration::from_secs(5), ..at_work.expectations() };
    at_work.is_sound(harness.leftovers().await.len(), &expectations);
}

/// A grant counts only when both replicas have it, so the promoted one knows of it, and no two leases overlap. The old
/// primary returns empty.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sentinels_lose_no_replicated_grant() {
    const TTL: Duration = Duration::from_secs(2);
    let watched = WatchedRedis::start().unwrap();
    let url = format!("{}&min_replicas=2&ack_timeout=500ms", watched.url());
    let mut at_work = Clients::new(TTL);
    for _ in 0..3 {
        at_work.begin(&url, &["a", "b"]).await;
    }
    at_work.until_each_was_released(&["a", "b"]).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    watched.servers()[0].kill();
    let successor = watched.successor_of(0).unwrap();
    tokio::time::sleep(TTL).await;
    watched.servers()[0].restart(Data::Dropped).unwrap();
    at_work.end(Duration::from_secs(5), Duration::from_secs(1), 100).await;
    tokio::time::sleep(TTL).await;
    let is_held = |key: &&str| command(&watched.servers()[successor], &["EXISTS", key]).int() == Some(1);
    // After a reconnect all waiters repeat their requests.
    let expectations = Expectations { fifo: false, woken_in_vain: 2, ..at_work.expectations() };
    at_work.is_sound(["a", "b"].into_iter().filter(is_held).count(), &expectations);
}
