//! Servers that are replaced or go down behind a client, and databases whose routines are older than the client.

use std::net::SocketAddr;
use std::time::Duration;

use tenure::{Outage, Policy, Released};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Opaque, Proxy};
use tenure_lab::server::{
    Data, MariadbOptions, MariadbServer, PostgresOptions, PostgresServer, RedisOptions, RedisServer,
};

use crate::support::connect;

const LONG: Duration = Duration::from_secs(3600);

async fn postgres() -> PostgresServer {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    tenure::init(server.url()).await.unwrap();
    server
}

async fn mariadb() -> MariadbServer {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    tenure::init(server.url()).await.unwrap();
    server
}

/// The holder's connection is half-open while `replace` loses its lock. Its release first meets the broken connection.
async fn release_reports_the_loss(
    server: SocketAddr,
    url_at: impl Fn(SocketAddr) -> String,
    replace: impl FnOnce(),
) {
    let proxy = Proxy::start(server, Opaque).unwrap();
    let lease = connect(url_at(proxy.address())).await.mutex("k").ttl(LONG).acquire().await.unwrap();
    proxy.half_open();
    replace();
    let _rival = connect(url_at(server)).await.mutex("k").try_acquire().await.unwrap().unwrap();
    let releasing = tokio::spawn(lease.release());
    tokio::time::sleep(Duration::from_millis(100)).await;
    proxy.cut();
    // A release that takes too long is not repeated, and fails instead.
    match releasing.await.unwrap() {
        Ok(released) => assert_eq!(released, Released::WasLost),
        Err(error) => assert!(error.is_unavailable(), "{error}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_reports_a_lock_that_a_restart_of_redis_has_lost() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let url_at = |address| format!("redis://{address}?restart_wait=0&timeout=60s");
    release_reports_the_loss(server.address(), url_at, || server.restart(Data::Dropped).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_reports_a_lock_that_a_restart_of_postgres_has_lost() {
    let server = postgres().await;
    let url_at = |address| server.url_at(address) + "?connections=1&timeout=60s";
    let replace = || {
        server.sql("update tenure.keys set owner = null");
        server.restart(Data::Kept).unwrap();
    };
    release_reports_the_loss(server.address(), url_at, replace).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_reports_a_lock_that_has_ended_with_its_postgres_session() {
    let server = postgres().await;
    let url_at = |address| server.url_at(address) + "?hold=session&timeout=60s";
    release_reports_the_loss(server.address(), url_at, || server.restart(Data::Kept).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_reports_a_lock_that_another_mariadb_server_lacks() {
    let server = mariadb().await;
    server.spoil();
    let url_at = |address| server.url_at(address) + "?connections=1&timeout=60s";
    let replace = || {
        server.sql("update tenure_keys set owner = null");
        server.sql("set global server_id = 77");
    };
    release_reports_the_loss(server.address(), url_at, replace).await;
}

/// Redis requests wait for a new connection, so only the failed attempts to connect show the outage within a short
/// wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_wait_degrades_if_redis_is_down_but_not_if_it_is_slow() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let tenure = connect(format!("redis://{}?restart_wait=0&timeout=600s", proxy.address())).await;
    let lock = tenure.mutex("k").policy(Policy::new().outage(Outage::RunWithoutLock(LONG)));
    let wait = Duration::from_millis(200);
    proxy.hold(Direction::Reply, true);
    assert!(lock.acquire_within(wait).await.unwrap_err().is_unavailable());
    proxy.refuse(true);
    proxy.cut();
    let is_degraded = async || lock.acquire_within(wait).await.is_ok_and(|lease| lease.is_degraded());
    until("the lease is degraded", HANG, is_degraded).await;
}

/// With the routine, a lost reply costs no leadership. Without it, only a reply can show that no lock was created.
async fn proclaims_with_and_without_the_routine(
    server: SocketAddr,
    url_at: impl Fn(SocketAddr) -> String,
    drop_routine: impl FnOnce(),
) {
    let observer = connect(url_at(server)).await.election("k");
    let proxy = Proxy::start(server, Opaque).unwrap();
    let leadership =
        connect(url_at(proxy.address())).await.election("k").ttl(LONG).campaign("a").await.unwrap();
    let proclaim_without_reply = async |value: &str| {
        // The cut follows the write, but the driver's preparation of the statement must pass.
        proxy.delay(Direction::Reply, Duration::from_millis(300));
        let (proclaimed, ()) = tokio::join!(leadership.proclaim(value), async {
            let is_written = async || observer.leader().await.unwrap().unwrap().value == value.as_bytes();
            until("the value is written", HANG, is_written).await;
            proxy.cut();
        });
        proxy.heal();
        proclaimed
    };
    // On a busy machine the reply may arrive before the cut.
    for round in 0.. {
        if let Err(error) = proclaim_without_reply(&format!("new {round}")).await {
            assert!(error.is_unavailable() && leadership.is_leader(), "{error}");
            break;
        }
    }
    drop_routine();
    leadership.proclaim("b").await.unwrap();
    assert_eq!(observer.leader().await.unwrap().unwrap().value, b"b");
    for round in 0.. {
        if let Err(error) = proclaim_without_reply(&format!("old {round}")).await {
            assert!(error.is_lost() && !leadership.is_leader(), "{error}");
            break;
        }
    }
    assert!(observer.leader().await.unwrap().is_some(), "the holder may still rely on the lock");
    drop(leadership);
    until("the lock is released", HANG, async || observer.leader().await.unwrap().is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_reply_costs_the_leadership_only_with_old_postgres_functions() {
    let server = postgres().await;
    let url_at = |address| server.url_at(address) + "?connections=1&timeout=60s";
    let drop_routine = || drop(server.sql("drop function tenure.update_lock"));
    proclaims_with_and_without_the_routine(server.address(), url_at, drop_routine).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_reply_costs_the_leadership_only_with_old_mariadb_procedures() {
    let server = mariadb().await;
    let url_at = |address| server.url_at(address) + "?connections=1&timeout=60s";
    let drop_routine = || drop(server.sql("drop procedure tenure_update_lock"));
    proclaims_with_and_without_the_routine(server.address(), url_at, drop_routine).await;
}
