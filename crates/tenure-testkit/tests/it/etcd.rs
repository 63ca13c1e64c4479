//! What can go wrong with etcd, and what becomes of it; the page on the engine has the same as a table.

mod front;
mod full_or_shared;
mod late_requests;
mod logins;
mod many_waiters;
mod relay;
mod run_once;
mod uncontended;
mod unfinished_claims;

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;
use tenure::engine::{Claim, Mode};
use tenure::{ErrorKind, Key, LossCause, Owner, Released, Tenure};
use tenure_testkit::patience::{HANG, promised, until};
use tenure_testkit::proxy::{Direction, Opaque, Proxy, Verdict};
use tenure_testkit::server::etcd::{bytes, number, text};
use tenure_testkit::server::{EtcdOptions, EtcdServer, free_port};

use crate::support::etcd::*;
use crate::support::*;

/// A client that waits for its replies, however long the server takes to sync.
async fn client(server: &EtcdServer) -> Tenure {
    connect(format!("etcd://{}?timeout=60s", server.address())).await
}

/// A server with default options, and two clients of it.
async fn two_clients() -> Option<(EtcdServer, Tenure, Tenure)> {
    let server = server(EtcdOptions::default())?;
    let (one, two) = (client(&server).await, client(&server).await);
    Some((server, one, two))
}

/// Waits until a waiter is queued behind the holder of `k`.
async fn until_queued(server: &EtcdServer) {
    until("the waiter is queued", HANG, async || leases(server, "k").len() == 2).await;
}

/// A login that has run out, while the client was idle and while it holds, is renewed without an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_that_has_run_out_is_renewed() {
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

    let (tenure, other) = (connect(url("secret")).await, connect(url("secret")).await);
    let lease = acquire(&tenure, "held", Duration::from_secs(3)).await;
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_millis(2500)).await;
        assert_eq!(acquire(&tenure, "k", LONG).await.release().await.unwrap(), Released::Released);
        assert!(lease.is_held());
        // Watches use a stream that was opened with the old login.
        let first = acquire(&tenure, "w", LONG).await;
        let next = acquiring(other.mutex("w").ttl(LONG));
        let is_queued = async || !tenure.look("w").await.unwrap().waiters.is_empty();
        until("the waiter is queued", HANG, is_queued).await;
        settle().await;
        release_all([pass_on(first, next).await]).await;
    }
    assert_eq!(lease.release().await.unwrap(), Released::Released);
}

/// A gRPC proxy merges the calls of its clients: leases are kept, and each waiter receives its own notification.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_are_kept_and_handed_over_behind_a_proxy() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let folder = tempfile::TempDir::new().unwrap();
    let port = free_port().unwrap();
    let mut proxy = Command::new("etcd");
    proxy.args(["grpc-proxy", "start", "--endpoints", &server.address().to_string()]);
    proxy.args(["--listen-addr", &format!("127.0.0.1:{port}")]).current_dir(folder.path());
    let _proxy = Killed(proxy.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    let url = format!("etcd://127.0.0.1:{port}?timeout=60s");
    let patient = tenure::Retry::new(600, Duration::from_millis(100));
    let one = tenure::connect_retrying(&url, &patient).await.unwrap();
    let two = tenure::connect(&url).await.unwrap();
    let term = Duration::from_secs(3);
    let (kept, other) = (acquire(&one, "kept", term).await, acquire(&two, "other", term).await);
    for round in 0..4 {
        let (a, b) = (format!("a/{round}"), format!("b/{round}"));
        let held = (acquire(&one, &a, LONG).await, acquire(&two, &b, LONG).await);
        let waits = (acquiring(two.mutex(&a).ttl(LONG)), acquiring(one.mutex(&b).ttl(LONG)));
        tokio::time::sleep(Duration::from_secs(1)).await;
        release_all([held.1, held.0]).await;
        let _ = in_time(waits.0).await.unwrap().release().await.unwrap();
        let _ = in_time(waits.1).await.unwrap().release().await.unwrap();
    }
    assert!(kept.is_held() && other.is_held());
}

/// Revoking an etcd lease ends all holds on it, and each holder is notified before its validity ends.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_that_is_revoked_is_told_to_all_who_had_it() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let tenure = client(&server).await;
    let term = Duration::from_secs(3);
    let held = [acquire(&tenure, "a", term).await, acquire(&tenure, "b", term).await];
    let other = acquire(&tenure, "c", LONG).await;
    let lease = leases(&server, "a");
    assert_eq!(lease, leases(&server, "b"), "one term, one lease");
    let begun = Instant::now();
    server.ask("/v3/lease/revoke", &json!({"ID": lease[0].to_string()}));
    for lease in &held {
        assert_eq!(lost_in_time(lease, HANG).await, LossCause::Taken);
    }
    assert!(begun.elapsed() < promised(term / 3 + Duration::from_millis(500)), "{:?}", begun.elapsed());
    assert!(other.is_held());
    // The next acquisition gets a new lease.
    assert!(acquire(&tenure, "a", term).await.token() > held[0].token());
}

/// Compaction drops old revisions: waiters read none of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_costs_no_waiter_its_turn() {
    let Some((server, one, two)) = two_clients().await else { return };
    for _ in 0..5 {
        let lease = acquire(&one, "k", LONG).await;
        let next = acquiring(two.mutex("k").ttl(LONG));
        until_queued(&server).await;
        let revision = number(&server.ask("/v3/kv/range", &json!({"key": bytes("k")}))["header"]["revision"]);
        server.ask("/v3/kv/compaction", &json!({"revision": revision.to_string(), "physical": true}));
        let begun = Instant::now();
        release_all([pass_on(lease, next).await]).await;
        assert!(begun.elapsed() < promised(Duration::from_millis(500)), "{:?}", begun.elapsed());
    }
}

/// A full store refuses new claims and says why; existing holds are renewed, released and handed over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_keeps_what_is_held() {
    let extra = vec!["--quota-backend-bytes=2000000".to_owned()];
    let Some(server) = server(EtcdOptions { extra, ..EtcdOptions::default() }) else { return };
    let (one, two) = (client(&server).await, client(&server).await);
    let term = Duration::from_secs(4);
    let held = [acquire(&one, "a", term).await, acquire(&one, "b", term).await];
    let next = acquiring(two.mutex("a").ttl(term));
    until("the waiter is queued", HANG, async || leases(&server, "a").len() == 2).await;
    let block = bytes(&"x".repeat(100_000));
    let fill =
        |number| server.try_ask("/v3/kv/put", &json!({"key": bytes(&format!("{number}")), "value": block}));
    assert!((0..100).any(|number| fill(number).is_err()), "it is not full");
    // etcd 3.4 accepts a claim whose lease exists already. A refusal must not harm other holds on that lease.
    let _ = one.mutex("other").ttl(term).try_acquire().await;
    let error = one.mutex("new").ttl(LONG).acquire().await.expect_err("it is full");
    assert_error(&error, ErrorKind::Unavailable, "compact and defragment");
    tokio::time::sleep(term + Duration::from_secs(1)).await;
    let [a, b] = held;
    assert!(a.is_held() && b.is_held());
    assert_eq!(a.release().await.unwrap(), Released::Released);
    let a = in_time(next).await.unwrap();
    tokio::time::sleep(term + Duration::from_secs(1)).await;
    assert!(a.is_held() && b.is_held());
    assert_eq!([a.release().await.unwrap(), b.release().await.unwrap()], [Released::Released; 2]);
}

/// The error for a wrong scheme or login names the right one, and does not say that the request may have taken effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_wrong_start_says_what_to_do() {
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
            // Not a claim: 3.4 lets any user write in a nested transaction.
            Ok(tenure) => tenure.look("k").await.expect_err(&url),
            Err(error) => error,
        };
        assert_refused(&error, kind, advice);
        assert!(error.to_string().matches("TLS failed").count() < 2, "{url}: {error}");
    }
}

/// A key that is a prefix of others is a key of its own, also while it is taken and released repeatedly. Keys that are no lock
/// entries are ignored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r9_what_is_below_a_key_does_not_hold_it() {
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
    let listed = tenure.held("", 10).await.unwrap().keys;
    assert_eq!(listed, [below.key().clone()]);
    let _ = below.release().await.unwrap();
    let left = server.ask("/v3/kv/range", &json!({"key": bytes("\0"), "range_end": bytes("\0")}));
    assert_eq!(text(&left["kvs"][0]["key"]), "orders/port");
    assert_eq!(left["count"], "1");
}

/// A claim that arrives after its undo, over a slow connection, creates an entry that the client does not know of. The entry
/// expires although the client lives and renews other locks of the same term.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r3_a_claim_that_arrives_after_its_undo_ends_with_its_term() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let tenure = tenure::connect(format!("etcd://{}", proxy.address())).await.unwrap();
    let term = Duration::from_secs(6);
    let held = acquire(&tenure, "held", term).await;
    // The first connection carries claims; later connections are not delayed.
    proxy.rule(|message| match (message.connection, message.direction) {
        (0, Direction::Request) => Verdict::Delay(Duration::from_secs(5)),
        _ => Verdict::Pass,
    });
    let begun = Instant::now();
    let error = tenure.mutex("late").ttl(term).acquire().await.expect_err("it is not answered");
    assert!(error.may_have_taken_effect(), "{error}");
    let left = |span| promised(Duration::from_secs(span)).saturating_sub(begun.elapsed());
    until("it arrives", left(8), async || !leases(&server, "late").is_empty()).await;
    assert!(begun.elapsed() > Duration::from_secs(4), "it was not late");
    until("it goes", left(16), async || leases(&server, "late").is_empty()).await;
    assert!(held.is_held());
    let _ = held.release().await.unwrap();
}

/// The client names an entry before it sends it, so the repeated claim finds that of the first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r3_a_claim_that_is_repeated_after_a_lost_reply_has_one_entry() {
    let Some(server) = server(EtcdOptions::default()) else { return };
    let proxy = Proxy::start(server.address(), Opaque).unwrap();
    let tenure = connect(format!("etcd://{}?timeout=60s", proxy.address())).await;
    let (key, owner, term) = (Key::new("twice").unwrap(), Owner::from_id(1), Duration::from_secs(3600));
    let claim = Claim { key, owner, mode: Mode::Exclusive, term, value: Vec::new(), join: true };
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
    let (first, ()) = tokio::join!(tenure.engine().claim(&claim), cut);
    assert!(first.unwrap_err().may_have_taken_effect());
    let grant = grant_of(tenure.engine().claim(&claim).await);
    let there = entries(&server, "twice");
    assert_eq!(there["count"], "1");
    assert_eq!(number(&there["kvs"][0]["create_revision"]).unsigned_abs(), grant.raw);
    assert_eq!(tenure.engine().release(&claim.stake()).await.unwrap(), Released::Released);
    assert!(leases(&server, "twice").is_empty());
}

// False grants: what etcd's own locks get wrong.

/// Once a waiter is queued behind the holder of `k`, revokes the lease of its entry.
async fn revoke_the_waiter(server: &EtcdServer, of_holder: &[i64]) {
    until_queued(server).await;
    let waits = leases(server, "k").into_iter().find(|lease| !of_holder.contains(lease));
    server.ask("/v3/lease/revoke", &json!({"ID": waits.expect("the waiter is queued").to_string()}));
}

/// A waiter whose lease is revoked is queued again within a refresh, and its grant has an entry. (etcd's own lock reports success
/// without an entry.)
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_who_waits_and_loses_its_lease_is_let_in_with_an_entry_only() {
    let Some((server, one, two)) = two_clients().await else { return };
    let held = acquire(&one, "k", LONG).await;
    let holds = leases(&server, "k");
    let next = acquiring(two.mutex("k").ttl(LONG));
    revoke_the_waiter(&server, &holds).await;
    let soon = promised(Duration::from_millis(1500));
    until("the waiter is queued again", soon, async || leases(&server, "k").len() == 2).await;
    assert!(!next.is_finished() && held.is_held());
    let next = pass_on(held, next).await;
    let there = entries(&server, "k");
    assert_eq!(there["count"], "1");
    // The number can be checked in the holder's own transactions.
    assert_eq!(u64::try_from(number(&there["kvs"][0]["create_revision"])).unwrap(), next.raw_token());
    let _ = next.release().await.unwrap();
}

/// The same for a candidate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_is_elected_without_an_entry() {
    let Some((server, one, two)) = two_clients().await else { return };
    let office = one.election("k").ttl(LONG).campaign("one").await.unwrap();
    let leads = leases(&server, "k");
    let election = two.election("k").ttl(LONG);
    let next = tokio::spawn(async move { election.campaign("two").await.unwrap() });
    revoke_the_waiter(&server, &leads).await;
    settle().await;
    let _ = office.resign().await.unwrap();
    let next = in_time(next).await.unwrap();
    assert_eq!(entries(&server, "k")["kvs"][0]["value"], bytes("two"));
    assert!(next.is_leader());
    let _ = next.resign().await.unwrap();
}

/// A try that finds a holder writes nothing, so it blocks no other client, whatever becomes of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_try_that_fails_writes_nothing() {
    let Some((server, one, two)) = two_clients().await else { return };
    let held = acquire(&one, "k", LONG).await;
    // Its lease is there from now on.
    let _ = acquire(&two, "other", LONG).await.release().await.unwrap();
    let revision = || number(&entries(&server, "k")["header"]["revision"]);
    let before = revision();
    for _ in 0..10 {
        assert!(two.mutex("k").ttl(LONG).try_acquire().await.unwrap().is_none());
    }
    assert_eq!(revision(), before);
    let _ = held.release().await.unwrap();
}

/// The server remembers every name that a queue ever had until compaction, and each read of the queue pays for them: a lock that
/// is taken repeatedly must not leave a new name each time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_busy_lock_has_the_same_name_each_time() {
    let Some((server, one, two)) = two_clients().await else { return };
    let name = || entries(&server, "k")["kvs"][0]["key"].as_str().expect("a name").to_owned();
    let mut names = std::collections::BTreeSet::new();
    for round in 0..20 {
        // A hold that is not renewed is removed: its name is free after that, and not before.
        let lock = one.mutex("k").ttl(Duration::from_secs(6)).renewal(round != 10);
        let held = in_time(lock.acquire()).await.unwrap();
        names.insert(name());
        let next = acquiring(two.mutex("k").ttl(LONG));
        settle().await;
        match round {
            10 => drop(in_time(held.lost()).await),
            _ => drop(held.release().await.unwrap()),
        }
        let next = in_time(next).await.unwrap();
        names.insert(name());
        let _ = next.release().await.unwrap();
    }
    // Two clients, each with one lease for waiting and one for holding.
    assert!(names.len() <= 4, "{names:?}");
}
