//! A client that has been idle uses its connection as it is, even if the server has become slow meanwhile.

use tenure_lab::proxy::Direction;
use tenure_testkit::harness::{Harness, RedisHarness};

use super::*;

/// Moves the clock of this runtime, on which the engine must run.
async fn stay_idle() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(60)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn an_idle_client_acquires_on_a_server_that_has_become_slow() {
    let harness = RedisHarness::plain();
    let engine =
        Redis::options(&harness.url()).unwrap().connect(&Background::on_this_runtime(1)).await.unwrap();
    let proxy = harness.faults().unwrap().line();
    engine.granted(&acquire_request("a", 1, ALONE)).await;
    let connections = proxy.connections();
    stay_idle().await;
    proxy.delay(Direction::Reply, Duration::from_millis(800));
    engine.granted(&acquire_request("b", 2, ALONE)).await;
    assert_eq!(proxy.connections(), connections);
}

#[tokio::test]
async fn the_release_of_an_idle_client_reaches_a_stalled_server() {
    let server = server(&[]);
    let engine =
        Redis::options(&url(&server)).unwrap().connect(&Background::on_this_runtime(1)).await.unwrap();
    // The server caches the script of this release, so the next one needs a single request.
    let first = acquire_request("a", 1, ALONE);
    engine.granted(&first).await;
    engine.released(&first).await;
    let request = acquire_request("a", 2, ALONE);
    engine.granted(&request).await;
    assert_eq!(number(&server, "EXISTS a"), 1);
    stay_idle().await;
    server.pause().unwrap();
    let release = engine.release(&request.lock_entry()).await;
    server.resume().unwrap();
    assert!(release.unwrap_err().may_have_taken_effect());
    until("the lock is released", HANG, async || number(&server, "EXISTS a") == 0).await;
}
