//! Inspecting and releasing locks when a hard quota is reached, or among the nodes of other applications.

use std::time::Duration;

use tenure::{ErrorKind, Key, Released};
use tenure_lab::patience::{HANG, until};
use tenure_lab::raw::zookeeper::{Lives, Zk};
use tenure_lab::server::{ZookeeperOptions, ZookeeperServer};

use super::{client, server};
use crate::support::*;

const HOUR: Duration = Duration::from_secs(3600);

fn server_with_quotas() -> ZookeeperServer {
    let mut options = ZookeeperOptions::default();
    options.extra.push("enforceQuota=true".to_owned());
    ZookeeperServer::start(options).unwrap()
}

/// Sets a hard limit of one node on a top-level path, as `setquota -N 1` does.
fn use_up_quota(raw: &mut Zk, path: &str) {
    let quota = format!("/zookeeper/quota{path}");
    raw.create(&quota, &[], Lives::On).unwrap();
    raw.create(&format!("{quota}/zookeeper_limits"), b"count=-1,bytes=-1=;countHardLimit=1", Lives::On)
        .unwrap();
    raw.create(&format!("{quota}/zookeeper_stats"), b"count=0,bytes=0", Lives::On).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_inspected_released_and_handed_off_at_a_hard_quota() {
    let server = server_with_quotas();
    let holder = client(&server, "/locks").await;
    let waiter = client(&server, "/locks").await;
    let lease = holder.mutex("a").ttl(HOUR).acquire().await.unwrap();
    let _stuck = holder.mutex("b").ttl(HOUR).acquire().await.unwrap();
    let waiting = acquiring(waiter.mutex("a").ttl(HOUR));
    let mut raw = server.raw().unwrap();
    let is_on_a_short_session = async || {
        let names = raw.children("/locks/a").unwrap();
        let mut nodes = names.iter().filter_map(|name| raw.node(&format!("/locks/a/{name}")).unwrap());
        nodes.any(|node| String::from_utf8_lossy(&node.data).contains(":3000:"))
    };
    until("the waiter has moved to a short session", HANG, is_on_a_short_session).await;
    use_up_quota(&mut raw, "/locks");

    let operator = client(&server, "/locks").await;
    let error = operator.mutex("c").acquire().await.unwrap_err();
    assert_refused(&error, ErrorKind::Full, "quota");
    assert!(error.is_quota_exceeded(), "a candidate would take it for a full queue");
    assert_eq!(operator.list_held("", 10).await.unwrap().keys, ["a", "b"].map(|key| Key::new(key).unwrap()));
    let holders = operator.inspect("b").await.unwrap().holders;
    assert_eq!(operator.force_release("b", &holders).await.unwrap().len(), 1);

    // The entry cannot move back to a long session, because a move creates a node.
    let next = pass_on(lease, waiting).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    assert!(next.is_held());
    assert_eq!(next.release().await.unwrap(), Released::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_that_was_full_before_its_first_use_can_be_inspected() {
    let server = server_with_quotas();
    let mut raw = server.raw().unwrap();
    for path in ["/locks", "/locks/k", "/locks/k/lock-0000000000"] {
        raw.create(path, &[], Lives::On).unwrap();
    }
    use_up_quota(&mut raw, "/locks");
    let operator = client(&server, "/locks").await;
    assert_eq!(operator.list_held("", 10).await.unwrap().keys, [Key::new("k").unwrap()]);
    assert_eq!(operator.inspect("k").await.unwrap().holders.len(), 1);
    assert_refused(&operator.mutex("k2").acquire().await.unwrap_err(), ErrorKind::Full, "quota");
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_found_among_the_nodes_of_other_applications() {
    let server = server();
    let mut raw = server.raw().unwrap();
    let mut create = |path: &str| raw.create(path, &[], Lives::On).unwrap();
    for path in ["/private", "/private/k", "/tickets", "/tickets/request-9999999999", "/blobs"] {
        create(path);
    }
    // Together these paths exceed the size of a request.
    for number in 0..20 {
        create(&format!("/blobs/{number}{}", "x".repeat(100_000)));
    }
    raw.set_permissions("/private", "").unwrap();
    let holder = client(&server, "").await;
    let _lease = holder.mutex("orders/1").acquire().await.unwrap();
    let operator = client(&server, "").await;
    assert_eq!(operator.list_held("", 10).await.unwrap().keys, [Key::new("orders/1").unwrap()]);
    let holders = operator.inspect("orders/1").await.unwrap().holders;
    assert_eq!(operator.force_release("orders/1", &holders).await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_whose_node_is_unreadable_is_shown() {
    let server = server();
    let mut raw = server.raw().unwrap();
    for path in ["/k", "/k/lock-0000000000"] {
        raw.create(path, &[], Lives::On).unwrap();
    }
    raw.set_permissions("/k/lock-0000000000", "").unwrap();
    assert_eq!(client(&server, "").await.inspect("k").await.unwrap().holders.len(), 1);
}
