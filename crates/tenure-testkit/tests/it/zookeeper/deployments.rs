//! Hosts that are down, restricted permissions, and settings that change while clients are connected.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tenure::{Begun, ErrorKind, Retry};
use tenure_lab::patience::{HANG, until};
use tenure_lab::proxy::{Direction, Jute, Proxy, Verdict};
use tenure_lab::raw::zookeeper::Lives;
use tenure_lab::server::{Data, ZookeeperOptions, ZookeeperServer};

use super::{client, server};
use crate::support::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_client_connects_as_long_as_one_host_is_up() {
    let server = server();
    let down = Proxy::start(server.address(), Jute).unwrap();
    down.refuse(true);
    let down = down.address();
    let up = server.address();
    // The first host is chosen at random.
    for _ in 0..8 {
        for hosts in [format!("{down},{up}"), format!("{down},{up},{down},{down}")] {
            let tenure = connect(format!("zk://{hosts}/locks?timeout=60s")).await;
            take_a_turn(tenure.mutex("k").ttl(Duration::from_secs(600))).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn permissions_on_the_path_of_the_url_are_enough() {
    let server = server();
    let mut raw = server.raw().unwrap();
    for path in ["/locks", "/teams", "/teams/shop"] {
        raw.create(path, &[], Lives::On).unwrap();
    }
    raw.set_permissions("/teams", "").unwrap();
    raw.set_permissions("/", "r").unwrap();
    for rest in ["/locks?", "/locks?prefix=app/&", "/teams/shop?", "/teams/shop/new/locks?"] {
        let url = format!("zk://{}{rest}timeout=60s", server.address());
        // A new client does not know yet which directories exist.
        for key in ["job", "orders/42", "a/b/c/d"] {
            take_a_turn(connect(&url).await.mutex(key)).await;
        }
        let tenure = connect(&url).await;
        let begun = tenure.once("nightly").every(LONG).begin().await.unwrap();
        assert!(matches!(begun, Begun::Now(_)), "{url}");
    }
    for path in ["/other", "/other/locks", "/teams/other/locks"] {
        let error =
            tenure::connect(format!("zk://{}{path}?timeout=60s", server.address())).await.expect_err(path);
        assert_refused(&error, ErrorKind::Denied, "cdrwa");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreadable_record_fails_a_listing_of_jobs() {
    let server = server();
    let tenure = connect(format!("zk://{}/locks?timeout=60s", server.address())).await;
    let run = tenure.once("nightly").every(LONG).begin().await.unwrap().into_run().unwrap();
    let _ = run.succeed().await.unwrap();
    server.raw().unwrap().set_permissions("/locks/_tenure/notes/nightly", "w").unwrap();
    assert_eq!(tenure.list_jobs("").next().await.unwrap_err().kind(), ErrorKind::Denied);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_that_is_resumed_with_a_shorter_timeout_loses_its_locks() {
    const SHORTER: Duration = Duration::from_secs(3);
    let extra = vec![format!("maxSessionTimeout={}", SHORTER.as_millis())];
    let after = ZookeeperServer::start(ZookeeperOptions { extra, ..ZookeeperOptions::default() }).unwrap();
    after.kill();
    let before = server();
    let proxy = Proxy::in_front_of(&[before.address(), after.address()], Jute).unwrap();
    let url = format!("zk://{},{}/locks", proxy.addresses()[0], proxy.addresses()[1]);
    let patient = Retry::new(100, Duration::from_millis(100));
    let holder =
        tenure::Tenure::builder().url(format!("{url}?ttl=1h")).retry(patient).connect().await.unwrap();
    let lease = holder.mutex("k").acquire_retrying(&patient).await.unwrap();

    before.kill();
    let is_resumed = Arc::new(AtomicBool::new(false));
    let flag = is_resumed.clone();
    let first_new = proxy.connections();
    proxy.rule(move |message| {
        let follows_handshake = message.direction == Direction::Request && message.index > 0;
        flag.fetch_or(follows_handshake && message.connection >= first_new, Ordering::Relaxed);
        Verdict::Pass
    });
    std::fs::remove_dir_all(after.folder().join("data")).unwrap();
    assert!(
        Command::new("cp")
            .arg("-R")
            .arg(before.folder().join("data"))
            .arg(after.folder())
            .status()
            .unwrap()
            .success()
    );
    after.restart(Data::Kept).unwrap();
    until("the session is resumed", HANG, async || is_resumed.load(Ordering::Relaxed)).await;

    // While it is connected, the holder keeps its entry, so that its work has time to stop.
    tokio::time::sleep(SHORTER + Duration::from_millis(500)).await;
    let rival = client(&after, "/locks").await;
    let lock = rival.mutex("k");
    assert!(lock.try_acquire().await.unwrap().is_none());

    proxy.refuse(true);
    proxy.cut();
    let _next = in_time(lock.acquire_retrying(&patient)).await.unwrap();
    assert!(!lease.is_held(), "there are two holders");
    proxy.refuse(false);
    until("the client can inspect locks again", HANG, async || holder.inspect("k").await.is_ok()).await;
}

/// An overloaded ensemble can send a reply that does not fit its request. The peer has already shown that it is
/// ZooKeeper, so that is a broken connection, which callers retry, and not an internal error.
#[tokio::test(flavor = "multi_thread")]
async fn a_reply_out_of_order_is_an_outage() {
    let server = server();
    let proxy = Proxy::start(server.address(), Jute).unwrap();
    let tenure = connect(format!("zk://{}/locks?timeout=60s", proxy.address())).await;
    let mut is_first = true;
    // A lookup sends a transaction and then its reads, so the second reply arrives in place of the first.
    proxy.rule(move |message| {
        let is_reply = message.direction == Direction::Reply && message.request.len() > 12;
        if is_reply && std::mem::take(&mut is_first) { Verdict::Drop } else { Verdict::Pass }
    });
    if let Err(error) = tenure.inspect("k").await {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
    until("the client has reconnected", HANG, async || tenure.inspect("k").await.is_ok()).await;
}

/// Connecting resumes a session with the shortest timeout, which can pass before a slow server has replied.
#[tokio::test(flavor = "multi_thread")]
async fn a_probe_session_that_expires_does_not_fail_connecting() {
    let server = server();
    let proxy = Proxy::start(server.address(), Jute).unwrap();
    let was_cut = Arc::new(AtomicBool::new(false));
    let flag = was_cut.clone();
    proxy.rule(move |message| {
        // The requested timeout follows the length, the protocol version and the last transaction ID.
        let is_handshake = message.direction == Direction::Request && message.index == 0;
        let is_probe = is_handshake && message.bytes.get(16..20) == Some(&[0; 4]);
        if is_probe && !flag.swap(true, Ordering::Relaxed) { Verdict::Cut } else { Verdict::Pass }
    });
    tenure::connect(format!("zk://{}/locks?timeout=60s", proxy.address())).await.unwrap();
    assert!(was_cut.load(Ordering::Relaxed));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_at_the_connection_limit_names_its_setting() {
    let mut options = ZookeeperOptions::default();
    options.extra.push("maxClientCnxns=1".to_owned());
    let server = ZookeeperServer::start(options).unwrap();
    // The server may still count the connection that checked whether it had started.
    let _only_connection = wait_for("a connection", HANG, || server.raw().ok());
    let error = tenure::connect(format!("zk://{}/locks?timeout=60s", server.address())).await.unwrap_err();
    assert_refused(&error, ErrorKind::Unavailable, "maxClientCnxns");
}
