//! A client acquires no lock on a server that reports that it evicts keys.

use tenure_lab::server::Member;
use tenure_testkit::harness::RedlockHarness;

use super::*;
use crate::support::{LONG, connect, hosts, take_a_turn};

async fn assert_rejected_until_fixed(servers: &[RedisServer], url: &str) {
    let set_policy = |policy: &str| {
        for server in servers {
            run(server, "CONFIG SET maxmemory 100mb");
            run(server, &format!("CONFIG SET maxmemory-policy {policy}"));
        }
    };
    set_policy("volatile-lru");
    let tenure = connect(url).await;
    let degrading = tenure::Policy::new().outage(tenure::Outage::RunWithoutLock(HANG));
    for lock in [tenure.mutex("k"), tenure.mutex("k").policy(degrading)] {
        let error = in_time(lock.acquire()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
        for part in ["maxmemory-policy volatile-lru", "noeviction", "accept=eviction"] {
            assert!(error.to_string().contains(part), "{error}");
        }
    }
    assert!(tenure.inspect("k").await.unwrap().holders.is_empty());
    take_a_turn(connect(format!("{url}&accept=eviction")).await.mutex("accepted")).await;

    set_policy("noeviction");
    let lease = in_time(tenure.mutex("k").acquire()).await.unwrap();
    // A client that has passed keeps working, even on new connections.
    set_policy("allkeys-lru");
    for server in servers {
        run(server, "CLIENT KILL TYPE normal");
        run(server, "CLIENT KILL TYPE pubsub");
    }
    until("the lease is renewed", HANG, async || lease.extend(LONG).await.is_ok()).await;
    until("another lock is granted", HANG, async || match tenure.mutex("other").try_acquire().await {
        Err(error) if !error.is_unavailable() => panic!("{error}"),
        result => result.is_ok_and(|lease| lease.is_some()),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_or_a_cluster_that_evicts_is_rejected() {
    for (scheme, member) in [("redis", Member::OfNone), ("redis+cluster", Member::Alone)] {
        let servers = [RedisServer::start(RedisOptions { member, ..RedisOptions::default() }).unwrap()];
        let url = format!("{scheme}://{}?timeout=60s&restart_wait=0", hosts(&servers));
        assert_rejected_until_fixed(&servers, &url).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redlock_servers_that_evict_are_rejected() {
    let servers = RedlockHarness::of(3).into_servers();
    assert_rejected_until_fixed(&servers, &format!("redlock://{}?timeout=60s", hosts(&servers))).await;
}
