//! The failure modes of etcd, which the engine's page lists.

mod false_grants;
mod front;
mod full_or_shared;
mod late_requests;
mod logins;
mod many_waiters;
mod relay;
mod run_once;
mod uncontended;
mod unfinished_claims;
mod versions;

use std::collections::BTreeMap;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use serde_json::json;
use tenure::engine::{AcquireRequest, Mode, Owner};
use tenure::{ErrorKind, Key, LossCause, Released, Tenure};
use tenure_lab::patience::{HANG, check_bound, until};
use tenure_lab::proxy::{Direction, Opaque, Proxy, Verdict};
use tenure_lab::server::etcd::{bytes, number, text};
use tenure_lab::server::{EtcdOptions, EtcdServer, free_port};

use crate::support::etcd::*;
use crate::support::*;

/// A client that waits for its replies, however long the server takes to sync.
async fn client(server: &EtcdServer) -> Tenure {
    connect(format!("etcd://{}?timeout=60s", server.address())).await
}

/// A server with default options, and two clients of it.
async fn two_clients() -> Option<(EtcdServer, Tenure, Tenure)> {
    let server = server(EtcdOptions::default())?;
    let one = client(&server).await;
    let two = client(&server).await;
    Some((server, one, two))
}

/// Waits until a waiter is queued behind the holder of `k`.
async fn until_queued(server: &EtcdServer) {
    until("the waiter is queued", HANG, async || leases(server, "k").len() == 2).await;
}

/// An expired auth token is renewed without an error, whether the client is idle or holds a lock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_auth_token_is_renewed() {
    let options = EtcdOptions {
        password: Some("secret".to_owned()),
        prefix: "app/".to_owned(),
        extra: vec!["--auth-token-ttl=1".to_owned()],
        ..EtcdOptions::default()
    };
    let Some(server) = server(options) else { return };
    let url = |password| format!("etcd://app:{password}@{}?prefix=app/&timeout=60s", server.address());
    let error = tenure::connect(url("wrong")).await.expect_err("a wrong password");
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    assert!(!error.to_string().contains("wrong"), "{error}");
    let astray = tenure::connect(url("secret").replace("=app/", "=other/")).await.unwrap();
    assert_eq!(astray.mutex("k").acquire().await.expect_err("outside of its role").kind(), ErrorKind::Denied);

    let tenure = connect(url("secret")).await;
    let other = connect(url("secret")).await;
    let lease = acquire(&tenure, "held", Duration::from_secs(3)).await;
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(2500)).await;
        assert_eq!(acquire(&tenure, "k", LONG).await.release().await.unwrap(), Released::Released);
        assert!(lease.is_held());
        // Watches use a stream that was opened with the old login.
        let first = acquire(&tenure, "w", LONG).await;
        let next = acquiring(other.mutex("w").ttl(LONG));
        let is_queued = async || !tenure.inspect("w").await.unwrap().waiters.is_empty();
        until("the waiter is queued", HANG, is_queued).await;
        settle().await;
        release_all([pass_on(first, next).await]).await;
    }
    assert_eq!(lease.release().await.unwrap(), Released::Released);
}

/// A gRPC proxy merges the calls of its clients: leases are kept, and each waiter receives its own notification.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_are_renewed_and_handed_off_behind_a_proxy() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let folder = tempfile::TempDir::new().unwrap();
    let port = free_port().unwrap();
    let mut proxy = Command::new("etcd");
    proxy.args(["grpc-proxy", "start", "--endpoints", &server.address().to_string()]);
    proxy.args(["--listen-addr", &format!("127.0.0.1:{port}")]).current_dir(folder.path());
    let _proxy = Killed(proxy.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let url = format!("etcd://127.0.0.1:{port}?timeout=60s");
    let patient = tenure::Retry::new(600, Duration::from_millis(100));
    let one = Tenure::builder().url(&url).retry(patient).connect().await.unwrap();
    let two = tenure::connect(&url).await.unwrap();
    let ttl = Duration::from_secs(3);
    let kept = acquire(&one, "kept", ttl).await;
    let other = acquire(&two, "other", ttl).await;
    for round in 0..4 {
        let a = format!("a/{round}");
        let b = format!("b/{round}");
        let held = (acquire(&one, &a, LONG).await, acquire(&two, &b, LONG).await);
        let waits = (acquiring(two.mutex(&a).ttl(LONG)), acquiring(one.mutex(&b).ttl(LONG)));
        tokio::time::sleep(Duration::from_secs(1)).await;
        release_all([held.1, held.0]).await;
        let _ = in_time(waits.0).await.unwrap().release().await.unwrap();
        let _ = in_time(waits.1).await.unwrap().release().await.unwrap();
    }
    assert!(kept.is_held() && other.is_held());
}

/// Revoking an etcd lease ends all locks on it, and each holder is notified before its validity ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoking_a_lease_notifies_all_its_holders() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let tenure = client(&server).await;
    let ttl = Duration::from_secs(3);
    let held = [acquire(&tenure, "a", ttl).await, acquire(&tenure, "b", ttl).await];
    let other = acquire(&tenure, "c", LONG).await;
    let lease = leases(&server, "a");
    assert_eq!(lease, leases(&server, "b"), "locks with one TTL share a lease");
    let begun = Instant::now();
    server.ask("/v3/lease/revoke", &json!({"ID": lease[0].to_string()}));
    for lease in &held {
        assert_eq!(lost_in_time(lease, HANG).await, LossCause::Taken);
    }
    check_bound(begun.elapsed(), ttl / 3 + Duration::from_millis(500));
    assert!(other.is_held());
    // The next acquisition gets a new lease.
    assert!(acquire(&tenure, "a", ttl).await.token() > held[0].token());
}

/// The server checks every key of a lease for each put. A longer TTL moves the entries, which is a put too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_has_at_most_a_hundred_entries() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let tenure = client(&server).await;
    let entries_per_lease = || {
        let mut counts = BTreeMap::<i64, usize>::new();
        for lease in leases(&server, "orders") {
            *counts.entry(lease).or_default() += 1;
        }
        counts
    };
    let acquire_all =
        || join_all((0..250).map(async |n| acquire(&tenure, &format!("orders/{n}"), LONG).await));

    let held = acquire_all().await;
    let first = entries_per_lease();
    assert_eq!((first.values().sum::<usize>(), first.values().max()), (250, Some(&100)), "{first:?}");
    for released in join_all(held.into_iter().map(tenure::Lease::release)).await {
        assert_eq!(released.unwrap(), Released::Released);
    }

    let held = acquire_all().await;
    let second = entries_per_lease();
    assert!(second.keys().any(|lease| first.contains_key(lease)), "no lease was used again: {second:?}");

    try_join_all(held.iter().map(|lease| lease.extend(LONG * 2))).await.unwrap();
    let moved = entries_per_lease();
    assert!(moved.iter().all(|(lease, count)| !second.contains_key(lease) && *count <= 100), "{moved:?}");
}

/// Compaction drops old revisions: waiters read none of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiters_keep_their_position_across_a_compaction() {
    let Some((server, one, two)) = two_clients().await else { return };
    for _ in 0..5 {
        let lease = acquire(&one, "k", LONG).await;
        let next = acquiring(two.mutex("k").ttl(LONG));
        until_queued(&server).await;
        let revision = number(&server.ask("/v3/kv/range", &json!({"key": bytes("k")}))["header"]["revision"]);
        server.ask("/v3/kv/compaction", &json!({"revision": revision.to_string(), "physical": true}));
        let begun = Instant::now();
        release_all([pass_on(lease, next).await]).await;
        check_bound(begun.elapsed(), Duration::from_millis(500));
    }
}

/// A full store rejects acquire requests with the reason. Existing locks are renewed, released and handed off.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_keeps_existing_locks() {
    let extra = vec!["--quota-backend-bytes=2000000".to_owned()];
    let Some(server) = server(EtcdOptions { extra, ..EtcdOptions::default() }) else { return };
    let one = client(&server).await;
    let two = client(&server).await;
    let ttl = Duration::from_secs(4);
    let held = [acquire(&one, "a", ttl).await, acquire(&one, "b", ttl).await];
    let next = acquiring(two.mutex("a").ttl(ttl));
    until("the waiter is queued", HANG, async || leases(&server, "a").len() == 2).await;
    let block = bytes(&"x".repeat(100_000));
    let fill =
        |number| server.try_ask("/v3/kv/put", &json!({"key": bytes(&format!("{number}")), "value": block}));
    assert!((0..100).any(|number| fill(number).is_err()), "it is not full");
    // etcd 3.4 accepts an acquire request whose lease already exists. A rejection must not affect other locks on that
    // lease.
    let _ = one.mutex("other").ttl(ttl).try_acquire().await;
    let error = one.mutex("new").ttl(LONG).acquire().await.expect_err("it is full");
    assert_error(&error, ErrorKind::Unavailable, "compact and defragment");
    tokio::time::sleep(ttl + Duration::from_secs(1)).await;
    let [a, b] = held;
    assert!(a.is_held() && b.is_held());
    assert_eq!(a.release().await.unwrap(), Released::Released);
    let a = in_time(next).await.unwrap();
    tokio::time::sleep(ttl + Duration::from_secs(1)).await;
    assert!(a.is_held() && b.is_held());
    assert_eq!([a.release().await.unwrap(), b.release().await.unwrap()], [Released::Released; 2]);
}

/// The error for a wrong scheme or login names the right one, and does not say that the request may have taken effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_scheme_or_login_is_reported_with_advice() {
    let Some(plain) = server(EtcdOptions::default()) else { return };
    let secure = server(EtcdOptions { tls: true, ..EtcdOptions::default() }).unwrap();
    let password = Some("secret".to_owned());
    let prefix = "app/".to_owned();
    let users = server(EtcdOptions { password, prefix, ..EtcdOptions::default() }).unwrap();
    for (url, kind, advice) in [
        (format!("etcd://{}", secure.address()), ErrorKind::Denied, "such as etcds://"),
        (format!("etcds://{}", plain.address()), ErrorKind::Unavailable, "write etcd://"),
        (format!("etcds://{}", secure.address()), ErrorKind::Denied, "ca=PATH"),
        (format!("etcd://{}", users.address()), ErrorKind::Denied, "write user:password@"),
        (format!("etcd://app:wrong@{}", users.address()), ErrorKind::Denied, "check user and password"),
        (format!("etcd://app:secret@{}", users.address()), ErrorKind::Denied, "read and write on the keys"),
    ] {
        let error = match tenure::connect(format!("{url}?timeout=60s")).await {
            // An acquire request would not do, because etcd 3.4 lets any user write in a nested transaction.
            Ok(tenure) => tenure.inspect("k").await.expect_err(&url),
            Err(error) => error,
        };
        assert_refused(&error, kind, advice);
        assert!(error.to_string().matches("TLS failed").count() < 2, "{url}: {error}");
    }
}

/// A key is independent of the keys that it is a prefix of, even while it is acquired and released repeatedly. Keys
/// that are not lock entries are ignored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r9_nested_keys_do_not_block_their_prefix() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let tenure = client(&server).await;
    server.ask("/v3/kv/put", &json!({"key": bytes("orders/port"), "value": bytes("80")}));
    let below = acquire(&tenure, "orders/1", LONG).await;
    for _ in 0..3 {
        let lease = tenure.mutex("orders").ttl(LONG).try_acquire().await.unwrap().expect("it is free");
        assert!(tenure.mutex("orders").ttl(LONG).try_acquire().await.unwrap().is_none());
        let _ = lease.release().await.unwrap();
        let _ = acquire(&tenure, "orders", LONG).await.release().await.unwrap();
    }
    let listed = tenure.list_held("", 10).await.unwrap().keys;
    assert_eq!(listed, [below.key().clone()]);
    let _ = below.release().await.unwrap();
    let left = server.ask("/v3/kv/range", &json!({"key": bytes("\0"), "range_end": bytes("\0")}));
    assert_eq!(text(&left["kvs"][0]["key"]), "orders/port");
    assert_eq!(left["count"], "1");
}

/// An acquire request that arrives after its undo creates an entry that the client does not know of. The entry expires
/// although the client keeps renewing other locks with the same TTL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r3_an_acquire_that_arrives_after_its_undo_expires() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let tenure = tenure::connect(format!("etcd://{}", proxy.address())).await.unwrap();
    let ttl = Duration::from_secs(6);
    let held = acquire(&tenure, "held", ttl).await;
    // The first connection carries the acquire requests. Later connections are not delayed.
    proxy.rule(|message| match (message.connection, message.direction) {
        (0, Direction::Request) => Verdict::Delay(Duration::from_secs(5)),
        _ => Verdict::Pass,
    });
    let begun = Instant::now();
    let error = tenure.mutex("late").ttl(ttl).acquire().await.expect_err("it is not answered");
    assert!(error.may_have_taken_effect(), "{error}");
    until("it arrives", HANG, async || !leases(&server, "late").is_empty()).await;
    check_bound(begun.elapsed(), Duration::from_secs(8));
    assert!(begun.elapsed() > Duration::from_secs(4), "it was not late");
    until("it goes", HANG, async || leases(&server, "late").is_empty()).await;
    check_bound(begun.elapsed(), Duration::from_secs(16));
    assert!(held.is_held());
    let _ = held.release().await.unwrap();
}

/// The client names an entry before it sends it, so the repeated request finds the first one's entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r3_an_acquire_that_is_repeated_after_a_lost_reply_has_one_entry() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let tenure = connect(format!("etcd://{}?timeout=60s", proxy.address())).await;
    let key = Key::new("twice").unwrap();
    let owner = Owner::from_id(1);
    let ttl = Duration::from_secs(3600);
    let request = AcquireRequest::new(key, owner, Mode::Exclusive, ttl).with_join(true);
    let mut is_sent = false;
    proxy.rule(move |message| {
        is_sent |= message.holds("twice/");
        if is_sent && message.direction == Direction::Reply { Verdict::Mute } else { Verdict::Pass }
    });
    let cut = async {
        until("it arrives", HANG, async || !leases(&server, "twice").is_empty()).await;
        proxy.clear_rule();
        proxy.cut();
    };
    let (first, ()) = tokio::join!(tenure.engine().acquire(&request), cut);
    assert!(first.unwrap_err().may_have_taken_effect());
    let grant = grant_of(tenure.engine().acquire(&request).await);
    let there = entries(&server, "twice");
    assert_eq!(there["count"], "1");
    assert_eq!(number(&there["kvs"][0]["create_revision"]).unsigned_abs(), grant.raw);
    assert_eq!(tenure.engine().release(&request.lock_entry()).await.unwrap(), Released::Released);
    assert!(leases(&server, "twice").is_empty());
}
