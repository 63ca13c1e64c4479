//! The sweep over pairs of messages on each engine, for the quick and the nightly tests.

use std::net::SocketAddr;
use std::sync::Arc;

use tenure::internals::open_engine;
use tenure_lab::proxy::{Http2, Jute, Opaque, Protocol, Proxy};
use tenure_testkit::harness::{EtcdHarness, Harness, MysqlHarness, ZookeeperHarness};
use tenure_testkit::late::{Open, PairReport, Sweep};

/// Sweeps a single server. `url_at` returns the URL for the address of a proxy.
pub(crate) fn sweep(
    sweep: Sweep,
    count: usize,
    harness: Arc<dyn Harness>,
    (server, protocol): (SocketAddr, impl Protocol + Copy),
    url_at: impl Fn(SocketAddr) -> String + Send + Sync + 'static,
    open: Open,
) -> PairReport {
    let route = move || {
        let proxy = Proxy::start(server, protocol).unwrap();
        let url = url_at(proxy.address());
        (proxy, url)
    };
    // Harnesses block a thread while they ask the store.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(6).enable_all().build().unwrap();
    let report = runtime.block_on(sweep.pairs(count, harness, route, open));
    println!("{report}");
    report
}

pub(crate) fn etcd(count: usize) -> PairReport {
    let harness = Arc::new(EtcdHarness::plain());
    let server = (harness.server().address(), Http2::new());
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    sweep(Sweep::from_env(), count, harness, server, |proxy| format!("etcd://{proxy}"), open)
}

pub(crate) fn zookeeper(count: usize) -> PairReport {
    let harness = Arc::new(ZookeeperHarness::plain());
    let server = (harness.server().address(), Jute);
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    sweep(Sweep::from_env(), count, harness, server, |proxy| format!("zk://{proxy}/locks"), open)
}

pub(crate) fn mysql(count: usize) -> PairReport {
    let harness = Arc::new(MysqlHarness::plain());
    let server = (harness.server().address(), Opaque);
    let open: Open = |url, background| Box::pin(open_engine(url, background));
    sweep(
        Sweep::from_env(),
        count,
        harness.clone(),
        server,
        move |proxy| harness.server().url_at(proxy),
        open,
    )
}
