//! Idle connections that a proxy has silently forgotten, on every Redis engine.

use tenure::engine::redis::{self, cluster, redlock};
use tenure_testkit::harness::{Harness, RedisHarness, RedlockHarness};
use tenure_testkit::proxy::{Direction, Verdict};

use super::*;

/// Longer than the time after which the engine probes a socket.
const IDLE_TIME: Duration = Duration::from_secs(11);

/// Moves the clock of this runtime, on which the engine must run.
async fn stay_idle() {
    tokio::time::pause();
    tokio::time::advance(IDLE_TIME).await;
    tokio::time::resume();
}

async fn the_first_acquire_succeeds(
    harness: &dyn Harness,
    engine: Arc<dyn Engine>,
    idle: impl Future<Output = ()>,
) {
    let first = acquire_request("a", 1, ALONE);
    engine.granted(&first).await;
    harness.spread(&first.key).await;
    engine.released(&first).await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    harness.faults().unwrap().line().half_open();
    idle.await;
    assert!(engine.granted(&acquire_request("b", 2, ALONE)).await.made);
}

#[tokio::test]
async fn a_forgotten_socket_fails_no_acquire_on_one_server() {
    let harness = RedisHarness::plain();
    let engine = redis::open(&harness.url(), &Background::on_this_runtime(1)).await.unwrap();
    the_first_acquire_succeeds(&harness, engine, stay_idle()).await;
}

#[tokio::test]
async fn a_forgotten_socket_fails_no_acquire_on_a_cluster() {
    let harness = RedisHarness::cluster();
    let engine = cluster::open(&harness.url(), &Background::on_this_runtime(1)).await.unwrap();
    the_first_acquire_succeeds(&harness, engine, stay_idle()).await;
}

#[tokio::test]
async fn a_forgotten_socket_fails_no_acquire_on_redlock() {
    let harness = RedlockHarness::of(3);
    let engine = redlock::open(&harness.url(), &Background::on_this_runtime(1)).await.unwrap();
    // A ballot follows the client's clock, so moving that would put it too far ahead of the servers.
    let idle = async { tokio::time::sleep(IDLE_TIME).await };
    the_first_acquire_succeeds(&harness, engine, idle).await;
}

#[tokio::test]
async fn only_an_idle_socket_is_probed_and_the_request_behind_the_probe_is_sent_once() {
    let harness = RedisHarness::plain();
    let engine = patient(&harness.url()).connect(&Background::on_this_runtime(1)).await.unwrap();
    let proxy = harness.faults().unwrap().line();
    let connections = proxy.connections();
    let (pinged, pings) = std::sync::mpsc::channel();
    proxy.rule(move |message| {
        if message.direction == Direction::Request && message.bytes.ends_with(b"PING\r\n") {
            let _ = pinged.send(());
        }
        if message.answers("{lost}") { Verdict::Cut } else { Verdict::Pass }
    });
    engine.granted(&acquire_request("a", 1, ALONE)).await;
    assert_eq!(pings.try_iter().count(), 0);

    stay_idle().await;
    // These are more than a full batch, which a caller would write itself.
    let requests: Vec<_> =
        (2..100).map(|owner| acquire_request(&format!("k{owner}"), owner, ALONE)).collect();
    futures_util::future::join_all(requests.iter().map(|request| engine.granted(request))).await;
    assert_eq!(pings.try_iter().count(), 1);

    stay_idle().await;
    assert!(engine.fails(&acquire_request("lost", 100, ALONE)).await.may_have_taken_effect());
    assert_eq!(proxy.connections(), connections);
}

#[tokio::test]
async fn a_slow_link_keeps_its_idle_socket() {
    let harness = RedisHarness::plain();
    let engine = redis::open(&harness.url(), &Background::on_this_runtime(1)).await.unwrap();
    let proxy = harness.faults().unwrap().line();
    engine.granted(&acquire_request("a", 1, ALONE)).await;
    // This is more than a probe may take.
    proxy.delay(Direction::Reply, Duration::from_millis(600));
    engine.granted(&acquire_request("b", 2, ALONE)).await;
    let connections = proxy.connections();
    stay_idle().await;
    engine.granted(&acquire_request("c", 3, ALONE)).await;
    assert_eq!(proxy.connections(), connections);
}
