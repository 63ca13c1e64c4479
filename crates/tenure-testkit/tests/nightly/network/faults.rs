//! Each fault of the network, on Redis, PostgreSQL and etcd.

use std::time::{Duration, Instant};

use tenure::engine::Moment;
use tenure_lab::patience::{HANG, check_bound, until};
use tenure_lab::server::{
    EtcdOptions, EtcdServer, PostgresOptions, PostgresServer, RedisOptions, RedisServer,
};
use tokio::time::sleep;

use super::hosts::{ADDRESSES, CLIENTS, Hosts, NAME, NAME_SERVERS, PORT, isolated};
use super::workload::{RECOVERY, TTL, Workload};

/// How long the system's resolver waits for a silent name server.
const SLOW_LOOKUP: Duration = Duration::from_secs(5);

/// Longer than a TTL, and than the time for which any engine keeps a silent connection.
async fn silent_store(hosts: &Hosts, url: &str) {
    let workload = Workload::start(hosts, url).await;
    hosts.drop_incoming(&format!("tcp dport {PORT}"));
    hosts.drop_outgoing(&format!("tcp sport {PORT}"));
    sleep(TTL).await;
    let silent_since = Moment::now();
    sleep(Duration::from_secs(18)).await;
    assert_eq!(workload.grants(0, silent_since) + workload.grants(1, silent_since), 0);
    hosts.heal();
    workload.all_are_served(RECOVERY).await;
    workload.finish().await;
}

async fn lost_replies(hosts: &Hosts, url: &str) {
    let workload = Workload::start(hosts, url).await;
    hosts.drop_outgoing(&format!("ip daddr {} tcp sport {PORT}", CLIENTS[0]));
    sleep(TTL * 2).await;
    workload.is_served(1, RECOVERY).await;
    hosts.heal();
    workload.all_are_served(RECOVERY).await;
    workload.finish().await;
}

/// TCP retransmits the acquire request about 13 s after it was sent, when its undo has long been answered.
async fn lost_requests(hosts: &Hosts, url: &str) {
    let workload = Workload::start(hosts, url).await;
    let lock = hosts.connect(0, url).await.unwrap().mutex("late").ttl(Duration::from_secs(600));
    let _ = lock.acquire().await.unwrap().release().await.unwrap();
    hosts.drop_incoming(&format!("ip saddr {} tcp dport {PORT}", CLIENTS[0]));
    let (failed, ()) = tokio::join!(lock.try_acquire(), sleep(Duration::from_secs(7)));
    assert!(failed.unwrap_err().may_have_taken_effect());
    hosts.heal();
    let healed = Instant::now();
    tokio::join!(workload.all_are_served(RECOVERY), sleep(Duration::from_secs(10)));
    let rival = workload.clients[1].mutex("late");
    until("the key is free", HANG, async || rival.try_acquire().await.unwrap().is_some()).await;
    check_bound(healed.elapsed(), Duration::from_secs(30));
    workload.finish().await;
}

async fn silent_name_server(hosts: &Hosts, url: &str) {
    hosts.drop_incoming(&format!("ip daddr {}", NAME_SERVERS[0]));
    let workload = Workload::start(hosts, url).await;
    let lease = workload.clients[0].mutex("kept").acquire().await.unwrap();
    // The first answer has expired by then.
    sleep(SLOW_LOOKUP * 2).await;
    hosts.cut();
    let lock = workload.clients[0].mutex("other");
    let names_the_lookup = async || {
        let error = lock.try_acquire().await.expect_err("the lookup takes longer than the attempts");
        error.to_string().contains("lookup of a host name")
    };
    until("an error names the lookup", HANG, names_the_lookup).await;
    workload.all_are_served(RECOVERY).await;
    let before = lease.valid_until();
    until("a renewal or a loss", HANG, async || lease.valid_until() > before || !lease.is_held()).await;
    assert!(lease.is_held(), "{:?}", lease.renewal_error());
    workload.finish().await;
}

async fn moved_name(hosts: &Hosts, url: &str) {
    let workload = Workload::start(hosts, url).await;
    hosts.names.answer_with(&ADDRESSES[1..2]);
    hosts.drop_incoming(&format!("ip daddr {}", ADDRESSES[0]));
    workload.all_are_served(RECOVERY).await;
    workload.finish().await;
}

macro_rules! on_each_store {
    ($($test:ident => $scene:ident,)*) => {$(
        mod $test {
            use super::*;

            #[test]
            fn redis() {
                on_redis($scene);
            }

            #[test]
            fn postgres() {
                on_postgres($scene);
            }

            #[test]
            fn etcd() {
                on_etcd($scene);
            }
        }
    )*};
}

on_each_store! {
    clients_recover_from_a_silent_store => silent_store,
    a_client_without_replies_blocks_no_other => lost_replies,
    a_failed_acquire_leaves_nothing_behind => lost_requests,
    a_silent_name_server_costs_no_lease => silent_name_server,
    a_name_that_moves_is_followed => moved_name,
}

fn on_redis(scene: impl AsyncFnOnce(&Hosts, &str)) {
    isolated(async |hosts| {
        let server = RedisServer::start(RedisOptions::default()).unwrap();
        serve(&hosts, server.address()).await;
        scene(&hosts, &format!("redis://{NAME}:{PORT}?restart_wait=0")).await;
    });
}

fn on_postgres(scene: impl AsyncFnOnce(&Hosts, &str)) {
    isolated(async |hosts| {
        let server = PostgresServer::start(PostgresOptions::default()).unwrap();
        tenure::init(server.url()).await.unwrap();
        serve(&hosts, server.address()).await;
        let url = server.url().replace(&server.address().to_string(), &format!("{NAME}:{PORT}"));
        scene(&hosts, &format!("{url}?sslmode=disable")).await;
    });
}

fn on_etcd(scene: impl AsyncFnOnce(&Hosts, &str)) {
    isolated(async |hosts| {
        let server = EtcdServer::start(EtcdOptions::default()).unwrap();
        serve(&hosts, server.address()).await;
        scene(&hosts, &format!("etcd://{NAME}:{PORT}")).await;
    });
}

async fn serve(hosts: &Hosts, server: std::net::SocketAddr) {
    for address in ADDRESSES {
        hosts.serve(address, server).await;
    }
}

#[test]
fn connecting_gives_up_on_a_lookup_after_15_s() {
    isolated(async |hosts| {
        hosts.drop_incoming("udp dport 53");
        let began = Instant::now();
        let error = hosts.connect(0, &format!("redis://{NAME}?restart_wait=0")).await.unwrap_err();
        assert!(error.is_unavailable() && error.to_string().contains("not resolved within 15s"), "{error}");
        check_bound(began.elapsed(), Duration::from_secs(17));
    });
}
