//! ZooKeeper ensembles, and the limits of a session.

mod expiry;

use std::time::Duration;

use tenure::engine::Moment;
use tenure::{ErrorKind, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Opaque, Proxy};
use tenure_lab::server::{Data, ZookeeperEnsemble, ZookeeperOptions, ZookeeperServer};

use crate::support::*;

async fn client(servers: &[ZookeeperServer]) -> Tenure {
    connect(format!("zk://{}/locks", hosts(servers))).await
}

/// Returns the index of the leader.
pub(crate) fn leader(servers: &[ZookeeperServer]) -> usize {
    wait_for("a leader", HANG, || servers.iter().position(ZookeeperServer::is_leader))
}

/// The death of the leader costs neither a lease nor a position in the queue.
#[tokio::test(flavor = "multi_thread")]
async fn leases_and_waiters_survive_a_killed_leader() {
    let servers = ZookeeperServer::ensemble(&ZookeeperOptions::default(), 3).unwrap();
    let holder = client(&servers).await;
    let waiter = client(&servers).await;
    let ttl = Duration::from_secs(10);
    let mut last = None;
    for _ in 0..2 {
        let lease = holder.mutex("a").ttl(ttl).acquire().await.unwrap();
        grows(&mut last, &lease);
        let waiting = acquiring(waiter.mutex("a").ttl(ttl));
        let waits = async || !holder.engine().inspect(lease.key()).await.unwrap().waiters.is_empty();
        until("it waits", Duration::from_secs(10), waits).await;
        let leader = &servers[leader(&servers)];
        leader.kill();
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(lease.is_held() && !waiting.is_finished());
        leader.restart(Data::Kept).unwrap();
        let next = pass_on(lease, within(ttl, "the lock", waiting)).await;
        grows(&mut last, &next);
        let _ = next.release().await.unwrap();
    }
}

/// A server without its quorum still replies to reads and pings for a while. Those prove nothing, and the loss of the
/// lease is reported in time.
#[tokio::test(flavor = "multi_thread")]
async fn r1_only_a_quorum_renews() {
    let servers = ZookeeperServer::ensemble(&ZookeeperOptions::default(), 3).unwrap();
    let leader = &servers[leader(&servers)];
    let tenure = client(std::slice::from_ref(leader)).await;
    let ttl = Duration::from_secs(2);
    let lease = tenure.mutex("a").ttl(ttl).acquire().await.unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(lease.is_held(), "it is renewed");
    let others = || servers.iter().filter(|server| server.address() != leader.address());
    others().for_each(|server| server.pause().unwrap());
    let paused = Moment::now();
    lost_in_time(&lease, HANG).await;
    let validity = lease.valid_until().since(paused);
    assert!(validity < ttl, "renewed without a quorum: it was valid for another {validity:?}");
    assert!(leader.is_leader(), "it has noticed already, and this test proves nothing");
    others().for_each(|server| server.resume().unwrap());
}

/// A server may keep a session local until it owns a node, provided that it may upgrade the session then.
#[tokio::test(flavor = "multi_thread")]
async fn a_local_session_is_upgraded_when_it_holds_a_lock() {
    for shares in [true, false] {
        let mut options = ZookeeperOptions::default();
        options.extra.push("localSessionsEnabled=true".to_owned());
        options.extra.push(format!("localSessionsUpgradingEnabled={shares}"));
        let servers = ZookeeperServer::ensemble(&options, 3).unwrap();
        if !shares {
            // Only the leader names the cause; a follower passes on that the leader knows no such session.
            for server in &servers {
                let tenure = client(std::slice::from_ref(server)).await;
                let error = tenure.mutex("a").ttl(Duration::from_secs(60)).acquire().await.unwrap_err();
                let kind = if server.is_leader() { ErrorKind::Unsupported } else { ErrorKind::Unavailable };
                assert_error(&error, kind, "localSessionsUpgradingEnabled=true");
            }
            continue;
        }
        let tenure = client(&servers).await;
        let ttl = Duration::from_secs(6);
        let lease = tenure.mutex("a").ttl(ttl).acquire().await.unwrap();
        tokio::time::sleep(ttl * 2).await;
        assert!(lease.is_held());
        let _ = lease.release().await.unwrap();
    }
}

async fn slow_commits_cost_no_lease(has_local_sessions: bool) {
    let mut options = ZookeeperOptions::default();
    options.extra.push(format!("localSessionsEnabled={has_local_sessions}"));
    options.extra.push(format!("localSessionsUpgradingEnabled={has_local_sessions}"));
    let ensemble = ZookeeperEnsemble::start(2, &options).unwrap();
    let follower = 1 - ensemble.leader().unwrap();
    let tenure = client(&ensemble.members()[follower..=follower]).await;
    let ttl = Duration::from_secs(30);
    let lease = tenure.mutex("a").ttl(ttl).acquire().await.unwrap();
    ensemble.delay_member(follower, Duration::from_secs(3));
    tokio::time::sleep(ttl * 5 / 4).await;
    assert!(lease.is_held(), "{:?}", lease.renewal_error());
}

#[tokio::test(flavor = "multi_thread")]
async fn r22_slow_commits_cost_no_lease() {
    slow_commits_cost_no_lease(false).await;
}

/// A follower opens a local session without its leader, however slow the link between them is.
#[tokio::test(flavor = "multi_thread")]
async fn r22_slow_commits_cost_no_lease_with_local_sessions() {
    slow_commits_cost_no_lease(true).await;
}

/// Starts a server with TLS behind two proxies, and returns a URL that lists both.
fn two_hosts_with_tls() -> (ZookeeperServer, [Proxy; 2], String) {
    let server = ZookeeperServer::start(ZookeeperOptions { tls: true, ..Default::default() }).unwrap();
    let proxies = [(); 2].map(|()| Proxy::start(server.tls_address().unwrap(), Opaque).unwrap());
    let [first, second] = proxies.each_ref().map(Proxy::address);
    let url = format!("zks://{first},{second}/locks?ca={}", server.certificate().display());
    (server, proxies, url)
}

#[tokio::test(flavor = "multi_thread")]
async fn r22_a_new_client_leaves_a_slow_server() {
    let (_server, [slow, _fast], url) = two_hosts_with_tls();
    slow.delay(Direction::Reply, Duration::from_millis(1800));
    // A client begins with a random host.
    while slow.connections() == 0 {
        let lease = connect(url.clone()).await.mutex("a").acquire().await.unwrap();
        until("it has left the slow server", Duration::from_secs(10), async || slow.open() == 0).await;
        let _ = lease.release().await.unwrap();
    }
}

/// The slow server answers each step of a login in time, but the lease would end before its first renewal there.
#[tokio::test(flavor = "multi_thread")]
async fn r22_a_session_is_resumed_on_the_faster_server() {
    let (_server, [first, second], url) = two_hosts_with_tls();
    let tenure = connect(url).await;
    let ttl = Duration::from_secs(6);
    let lease = tenure.mutex("a").ttl(ttl).acquire().await.unwrap();
    tokio::time::sleep(ttl / 6).await;
    let (current, next) = if first.open() > 0 { (&first, &second) } else { (&second, &first) };
    next.delay(Direction::Reply, Duration::from_millis(1800));
    current.cut();
    tokio::time::sleep(ttl).await;
    assert!(next.connections() > 0);
    assert!(lease.is_held(), "{:?}", lease.renewal_error());
}

/// The server's tick determines the minimum TTL.
#[tokio::test(flavor = "multi_thread")]
async fn r5_the_server_determines_the_ttl_bounds() {
    let tick = Duration::from_secs(2);
    let server = ZookeeperServer::start(ZookeeperOptions { tick, tls: false, extra: Vec::new() }).unwrap();
    let tenure = connect(format!("zk://{}", server.address())).await;
    assert_eq!((tenure.guarantees().shortest_term, tenure.guarantees().longest_term), (tick * 2, tick * 18));
    let error = tenure.mutex("a").ttl(Duration::from_secs(3)).acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    let lease = tenure.mutex("a").ttl(tick * 2).acquire().await.unwrap();
    tokio::time::sleep(tick * 3).await;
    assert!(lease.is_held());
    let _ = lease.release().await.unwrap();
}

/// Returns the total length of the ephemeral paths of each session that has any, in ascending order.
fn path_bytes_per_session(server: &ZookeeperServer) -> Vec<usize> {
    let dump = server.word("dump").unwrap();
    let mut totals: Vec<usize> = dump
        .split("\n0x")
        .map(|session| session.lines().filter(|line| line.starts_with("\t/")).map(str::len).sum())
        .filter(|bytes| *bytes > 0)
        .collect();
    totals.sort_unstable();
    totals
}

/// Locks are spread over several sessions, because closing a larger one would make the server's log unreadable.
#[tokio::test(flavor = "multi_thread")]
async fn r14_a_session_carries_half_a_megabyte() {
    let server = ZookeeperServer::start(ZookeeperOptions::default()).unwrap();
    let tenure = connect(format!("zk://{}", server.address())).await;
    let locks = (0..1200).map(|number| tenure.mutex(format!("{number}/{}", "x".repeat(1000))));
    let leases = futures_util::future::try_join_all(locks.map(acquiring)).await.unwrap();
    let carried = path_bytes_per_session(&server);
    assert!(carried.len() >= 3 && carried.iter().all(|bytes| *bytes < 800 << 10), "{carried:?}");
    // The server must be able to restart from its log.
    server.restart(Data::Kept).unwrap();
    assert_eq!(path_bytes_per_session(&server), carried);
    assert!(leases.iter().all(tenure::Lease::is_held));
}
