//! The late-request sweep on every engine. Each test has the name that the suite gives to its engine.

use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard};

use tenure::internals::open_engine;
use tenure::internals::unpoisoned::Mutex;
use tenure_lab::broken::Broken;
use tenure_lab::proxy::{Http2, Jute, Opaque, Pg, Protocol, Proxy, Resp};
use tenure_testkit::cas::CellServer;
use tenure_testkit::harness::{
    CasHarness, EtcdHarness, Harness, MemoryHarness, MysqlHarness, PostgresHarness, PostgresSessionHarness,
    RedisHarness, RedlockHarness, SqliteHarness, ZookeeperHarness,
};
use tenure_testkit::late::{Open, PairReport, Report, Sweep};

use crate::pairs;

const PAIR_CASES: usize = 120;

/// Runs one sweep at a time: each has dozens of clients, and sweeps that starve each other mostly test timeouts.
fn one_at_a_time() -> MutexGuard<'static, ()> {
    static RUNNING: Mutex<()> = Mutex::new(());
    RUNNING.lock()
}

fn check_pairs(sweep: impl FnOnce(usize) -> PairReport) {
    let _running = one_at_a_time();
    assert!(sweep(PAIR_CASES).passed(), "the report is above");
}

fn check(sweep: impl Future<Output = Report>) {
    let _running = one_at_a_time();
    // Harnesses block a thread while they ask the store.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(6).enable_all().build().unwrap();
    let report = runtime.block_on(sweep);
    println!("{report}");
    assert!(report.passed(), "the report is above");
}

/// Sweeps a single server. `url_at` returns the URL for the address of a proxy.
fn check_server(
    harness: Arc<dyn Harness>,
    server: SocketAddr,
    protocol: impl Protocol + Copy,
    url_at: impl Fn(SocketAddr) -> String + Send + Sync + 'static,
    open: Open,
) {
    let route = move || {
        let proxy = Proxy::start(server, protocol).unwrap();
        let url = url_at(proxy.address());
        (proxy, url)
    };
    check(Sweep::from_env().through_proxy(harness, route, open));
}

#[test]
fn memory() {
    check(Sweep::from_env().without_proxy(Arc::new(MemoryHarness::default())));
}

#[test]
fn sqlite() {
    check(Sweep::from_env().without_proxy(Arc::new(SqliteHarness::default())));
}

#[test]
fn cas() {
    check(Arc::new(CasHarness::new(CellServer::start().unwrap())).sweep(Sweep::from_env()));
}

#[test]
fn redis() {
    let harness = Arc::new(RedisHarness::plain());
    let server = harness.server().address();
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    check_server(harness, server, Resp, |proxy| format!("redis://{proxy}?restart_wait=0"), open);
}

#[test]
fn cluster() {
    let harness = Arc::new(RedisHarness::cluster());
    let server = harness.server().address();
    let route = move || {
        // The client learns the port from the node, and keeps the host of its URL.
        let proxy = Proxy::beside(server, Resp).unwrap();
        let url = format!("redis+cluster://{}?restart_wait=0", proxy.address());
        (proxy, url)
    };
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    check(Sweep::from_env().through_proxy(harness, route, open));
}

#[test]
fn redlock() {
    let harness = Arc::new(RedlockHarness::of(3));
    let servers: Vec<SocketAddr> = harness.servers().iter().map(|server| server.address()).collect();
    let route = move || {
        let proxy = Proxy::in_front_of(&servers, Resp).unwrap();
        let hosts: Vec<String> = proxy.addresses().iter().map(SocketAddr::to_string).collect();
        // All clients must agree on `max_ttl`, so this is the harness's value.
        (proxy, format!("redlock://{}?max_ttl=3h", hosts.join(",")))
    };
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    check(Sweep::from_env().through_proxy(harness, route, open));
}

#[test]
fn postgres() {
    let harness = Arc::new(PostgresHarness::plain());
    let server = harness.server().address();
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    check_server(harness.clone(), server, Pg, move |proxy| harness.server().url_at(proxy), open);
}

#[test]
fn postgres_session() {
    let harness = Arc::new(PostgresSessionHarness::plain());
    let server = harness.server().address();
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    check_server(
        harness.clone(),
        server,
        Pg,
        move |proxy| harness.server().url_at(proxy) + "?hold=session",
        open,
    );
}

#[test]
fn mysql() {
    let harness = Arc::new(MysqlHarness::plain());
    let server = harness.server().address();
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    check_server(harness.clone(), server, Opaque, move |proxy| harness.server().url_at(proxy), open);
}

#[test]
fn etcd() {
    let harness = Arc::new(EtcdHarness::plain());
    let server = harness.server().address();
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    check_server(harness, server, Http2::new(), |proxy| format!("etcd://{proxy}"), open);
}

#[test]
fn zookeeper() {
    let harness = Arc::new(ZookeeperHarness::plain());
    let server = harness.server().address();
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    check_server(harness, server, Jute, |proxy| format!("zk://{proxy}/locks"), open);
}

#[test]
fn etcd_pairs() {
    check_pairs(pairs::etcd);
}

#[test]
fn zookeeper_pairs() {
    check_pairs(pairs::zookeeper);
}

#[test]
fn mysql_pairs() {
    check_pairs(pairs::mysql);
}

#[test]
fn postgres_pairs() {
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    check_pairs(|count| sweep_postgres_pairs(Sweep::from_env(), count, open));
}

/// The lock expires while its grant is held, and the rival acquires it. A busy machine can miss that order.
#[test]
fn postgres_pairs_catch_a_client_that_believes_a_stale_grant() {
    let _running = one_at_a_time();
    let open: Open = |url, background| {
        Box::pin(
            async move { Ok(Broken::ValidityAfterReply.plot().wrap(open_engine(url, background).await?)) },
        )
    };
    let is_caught = |_| {
        let sweep = Sweep::from_env().only("Acquire/Mutex/Reply0/Request0/Long/InOrder");
        let violated = sweep_postgres_pairs(sweep, 1, open).violated();
        violated.iter().any(|name| Broken::ValidityAfterReply.invariants().contains(name))
    };
    assert!((0..10).any(is_caught), "the reports are above");
}

fn sweep_postgres_pairs(sweep: Sweep, count: usize, open: Open) -> PairReport {
    let harness = Arc::new(PostgresHarness::plain());
    let server = (harness.server().address(), Pg);
    pairs::sweep(sweep, count, harness.clone(), server, move |proxy| harness.server().url_at(proxy), open)
}
