//! Slow replies on the deployments that the suite's cases of that name do not cover: those with several servers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure::engine::redis::Redis;
use tenure::engine::redis::cluster::Cluster;
use tenure::{Background, Lease, Released, Tenure};
use tenure_lab::patience::{HANG, check_bound, until};
use tenure_lab::proxy::{Direction, Opaque, Proxy, through};
use tenure_lab::server::{RedisCluster, RedisOptions, RedisServer, Sentinel};
use tenure_testkit::harness::{EtcdHarness, PostgresHarness, RedlockHarness, ZookeeperHarness};

const SLOW_REPLY: Duration = Duration::from_millis(700);

fn slow(proxy: std::io::Result<Proxy>) -> Proxy {
    let proxy = proxy.unwrap();
    proxy.delay(Direction::Reply, SLOW_REPLY);
    proxy
}

/// Returns a proxy with three ports for one server, and a list of those ports for a URL.
fn as_three_servers(server: SocketAddr) -> (Proxy, String) {
    let proxy = slow(Proxy::in_front_of(&[server; 3], Opaque));
    let hosts: Vec<String> = proxy.addresses().iter().map(SocketAddr::to_string).collect();
    (proxy, hosts.join(","))
}

/// Acquires keys that a cluster has on different nodes, and keeps them through a cut of all connections.
async fn keeps_its_locks(tenure: Tenure, proxy: &Proxy) {
    let mut leases = Vec::new();
    for key in ["a", "b", "c"] {
        leases.push(tenure.mutex(key).acquire().await.unwrap());
    }
    let run = tenure.once("job").every(Duration::from_secs(3600)).begin().await.unwrap().into_run().unwrap();
    assert_eq!(run.succeed().await.unwrap(), Released::Released);
    proxy.cut();
    let is_renewed = async |lease: &Lease| {
        let before = lease.valid_until();
        until("a renewal or a loss", HANG, async || lease.valid_until() > before || !lease.is_held()).await;
        assert!(lease.is_held(), "{:?}", lease.renewal_error());
    };
    join_all(leases.iter().map(is_renewed)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_is_found_through_a_slow_sentinel() {
    let password = Some("secret".to_owned());
    let server = RedisServer::start(RedisOptions { tls: true, password, ..RedisOptions::default() }).unwrap();
    let sentinel = Sentinel::secured(&server, "watch").unwrap();
    let proxy = slow(Proxy::to_anywhere(Opaque));
    let gateway = proxy.address();
    let address = sentinel.tls_address();
    let ca = server.certificate();
    let url = format!(
        "rediss+sentinel://:secret@{address}?restart_wait=0&master=main&sentinel_password=watch&ca={}",
        ca.display()
    );
    let dial = move |host: String, port| async move { through(gateway, &host, port).await };
    let background = Background::threads().unwrap();
    let engine = Redis::options(&url).unwrap().dialer(dial).connect(&background).await.unwrap();
    keeps_its_locks(Tenure::with_background(Arc::new(engine), background), &proxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_connects_to_each_slow_node_when_it_is_needed() {
    let cluster = RedisCluster::secured(3).unwrap();
    let proxy = slow(Proxy::to_anywhere(Opaque));
    let gateway = proxy.address();
    let dial = move |host: String, port| async move { through(gateway, &host, port).await };
    let background = Background::threads().unwrap();
    let engine = Cluster::options(&cluster.url()).unwrap().dialer(dial).connect(&background).await.unwrap();
    keeps_its_locks(Tenure::with_background(Arc::new(engine), background), &proxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_waits_longer_than_the_share_of_one_member() {
    let harness = EtcdHarness::plain();
    let (proxy, hosts) = as_three_servers(harness.server().address());
    keeps_its_locks(tenure::connect(format!("etcd://{hosts}")).await.unwrap(), &proxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zookeeper_connects_to_one_of_several_slow_servers() {
    let harness = ZookeeperHarness::plain();
    let (proxy, hosts) = as_three_servers(harness.server().address());
    keeps_its_locks(tenure::connect(format!("zk://{hosts}")).await.unwrap(), &proxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_connects_to_one_of_several_slow_hosts() {
    let harness = PostgresHarness::plain();
    let address = harness.server().address();
    let (proxy, hosts) = as_three_servers(address);
    let url = harness.server().url().replace(&address.to_string(), &hosts);
    keeps_its_locks(tenure::connect(url).await.unwrap(), &proxy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redlock_does_not_wait_for_the_logins_of_a_slow_minority() {
    let harness = RedlockHarness::of(3);
    let [first, second, third] = [0, 1, 2].map(|index| harness.servers()[index].address());
    let proxy = Proxy::start(third, Opaque).unwrap();
    proxy.delay(Direction::Reply, Duration::from_millis(1900));
    let began = Instant::now();
    let tenure = tenure::connect(format!("redlock://{first},{second},{}", proxy.address())).await.unwrap();
    check_bound(began.elapsed(), Duration::from_secs(4));
    assert!(tenure.mutex("k").try_acquire().await.unwrap().is_some());
}

/// Each step is answered in time, but there are more than ten of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connecting_ends_after_ten_timeouts() {
    let harness = PostgresHarness::dressed();
    let proxy = slow(Proxy::start(harness.server().address(), Opaque));
    let url = harness.server().url_at(proxy.address()) + "?schema=locks&timeout=1s&sslmode=require&verify=no";
    let began = Instant::now();
    let error = tenure::connect(url).await.unwrap_err();
    assert!(error.is_unavailable() && error.to_string().contains("took more than 10s"), "{error}");
    assert!(began.elapsed() >= Duration::from_secs(10));
}
