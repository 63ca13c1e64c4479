//! Redlock on five servers, some of which are down, paused, flushed or listed twice.

use std::time::{Duration, Instant};

use tenure::engine::Moment;
use tenure::{ErrorKind, Released, Retry, Tenure};
use tenure_lab::patience::HANG;
use tenure_lab::raw::redis::Value;
use tenure_lab::server::{Data, RedisOptions, RedisServer};
use tenure_testkit::harness::RedlockHarness;

use crate::cluster::{acquire, in_time};
use crate::support::*;
use crate::wrong_clock::{add_until, worker};

const TTL: Duration = Duration::from_secs(2);

/// The maximum TTL is three seconds, which is how long a restarted server is quarantined.
fn url(servers: &[RedisServer]) -> String {
    format!("redlock://{}?max_ttl=3s", hosts(servers))
}

/// Returns the duration of the slowest lock/unlock cycle.
async fn slowest_cycle(tenure: &Tenure, turns: usize) -> Duration {
    let mut slowest = Duration::ZERO;
    for _ in 0..turns {
        let begun = Instant::now();
        let lease = acquire(tenure, "turn", TTL).await;
        slowest = slowest.max(begun.elapsed());
        assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
    }
    slowest
}

/// While one or two servers are down or paused, locks stay held, and no request waits for those servers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_of_five_may_fail() {
    let servers = RedlockHarness::of(5);
    let servers = servers.servers();
    let tenure = connect(url(servers)).await;
    let lease = acquire(&tenure, "held", TTL).await;
    servers[0].pause().unwrap();
    let frozen = slowest_cycle(&tenure, 50).await;
    servers[4].kill();
    let frozen_and_dead = slowest_cycle(&tenure, 50).await;
    tokio::time::sleep(TTL).await;
    assert!(lease.is_held());
    // A new client finds a majority too.
    let late = connect(url(servers)).await;
    assert!(late.mutex("held").ttl(TTL).try_acquire().await.unwrap().is_none());
    assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
    let _ = acquire(&late, "held", TTL).await.release().await.unwrap();
    servers[0].resume().unwrap();
    servers[1].pause().unwrap();
    // The resumed server votes again. It may execute a buffered acquire request and never see the release. That lock
    // expires with its TTL.
    let thawed = slowest_cycle(&tenure, 20).await;
    servers[1].resume().unwrap();
    let soon = Duration::from_millis(500);
    assert!(frozen < soon && frozen_and_dead < soon, "{frozen:?} {frozen_and_dead:?}");
    assert!(thawed < TTL + soon, "{thawed:?}");
}

/// A server of the holder's majority loses its data. Together with those that the holder never reached, it could form a
/// majority for another client. It is therefore quarantined until the holder's TTL has passed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_lost_its_data_admits_no_second_holder() {
    let harness = RedlockHarness::of(5);
    let servers = harness.servers();
    let holder = connect(url(servers)).await;
    let other = connect(url(servers)).await;
    servers[3..].iter().for_each(|server| server.pause().unwrap());
    let lease = acquire(&holder, "k", TTL).await;
    servers[2].restart(Data::Dropped).unwrap();
    // Drops the requests that these servers received while they were paused.
    for server in &servers[3..] {
        server.kill();
        server.restart(Data::Dropped).unwrap();
        server.declare_new().unwrap();
    }
    // Three of five know nothing of the holder now.
    assert!(servers[2..].iter().all(|server| command(server, &["GET", "k"]) == Value::Nil));
    let next = other.mutex("k").ttl(TTL);
    let patient = Retry::new(400, Duration::from_millis(20));
    let next = tokio::spawn(async move { (next.acquire_retrying(&patient).await, Moment::now()) });
    lost_in_time(&lease, HANG).await;
    let told = Moment::now();
    let (next, entered) = in_time(next).await.unwrap();
    let next = next.unwrap_or_else(|error| panic!("{error}"));
    assert!(entered > told, "two leases overlapped");
    assert!(next.token() > lease.token());
    let _ = next.release().await.unwrap();
}

/// Another program overwrites a key: its holder is notified, and leases in the same batch of renewals are kept.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_overwritten_key_affects_no_other_lease() {
    let harness = RedlockHarness::of(3);
    let tenure = connect(url(harness.servers())).await;
    let spoilt = acquire(&tenure, "spoilt", TTL).await;
    let kept = acquire(&tenure, "kept", TTL).await;
    for server in harness.servers() {
        // The key is replaced atomically, because the last server's vote may still be in flight.
        command(server, &["HSET", "hash", "field", "value"]);
        command(server, &["RENAME", "hash", "spoilt"]);
    }
    in_time(spoilt.lost()).await;
    tokio::time::sleep(TTL).await;
    assert_eq!(in_time(kept.release()).await.unwrap(), Released::Released);
}

/// One server under two names would vote twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_is_named_twice_is_rejected() {
    let harness = RedlockHarness::with(2, &RedisOptions::default());
    let [one, other] = harness.servers() else { panic!("two servers") };
    let port = one.address().port();
    let url = format!("redlock://127.0.0.1:{port},{},localhost:{port}", other.address());
    let error = tenure::connect(url).await.expect_err("it would vote twice");
    assert_error(&error, ErrorKind::Invalid, "the same server");
}

/// A user with the documented permissions can use every feature.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_permissions_are_sufficient() {
    let page = include_str!("../../../../docs/engines/redlock.md");
    let rights = page.lines().find_map(|line| line.trim().strip_prefix("+hello")).expect("a line of rights");
    let user = format!("user app on >secret ~orders/* ~tenure:* +hello{rights}");
    let harness = RedlockHarness::with(3, &RedisOptions { users: vec![user], ..RedisOptions::default() });
    let tenure = connect(url(harness.servers()).replace("redlock://", "redlock://app:secret@")).await;
    let lease = acquire(&tenure, "orders/1", TTL).await;
    tokio::time::sleep(TTL).await;
    assert!(lease.is_held() && tenure.inspect("orders/1").await.unwrap().holders.len() == 1);
    assert_eq!(tenure.list_held("orders/", 10).await.unwrap().keys, [lease.key().clone()]);
    assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
    let error = tenure.mutex("other").ttl(TTL).acquire().await.expect_err("it is not theirs");
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
}

// The clocks of clients do not matter, and a minority of the servers' clocks may be wrong.

/// Clients whose clocks are an hour off, either way, exclude each other, and each gets its turn.
#[test]
fn clients_an_hour_off_exclude_each_other() {
    let harness = RedlockHarness::of(5);
    let folder = tempfile::tempdir().unwrap();
    let url = url(harness.servers());
    let workers = [0, 3600, -3600].map(|ahead| worker("counter", &url, folder.path(), ahead));
    let each_five = |done: &[usize]| done.len() == 3 && done.iter().all(|done| *done >= 5);
    add_until(each_five, workers.into(), folder.path());
}

/// A server whose clock is an hour ahead does not vote, and tokens do not follow its clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_server_an_hour_ahead_does_not_count() {
    let harness = RedlockHarness::with(3, &RedisOptions { own_clock: true, ..RedisOptions::default() });
    let servers = harness.servers();
    let tenure = connect(url(servers)).await;
    let first = in_time(take_a_turn(tenure.mutex("k").ttl(TTL))).await.raw();
    servers[0].step_clock(3600).unwrap();
    let mut last = first;
    for _ in 0..20 {
        let lease = acquire(&tenure, "k", TTL).await;
        assert!(lease.token().raw() > last);
        last = lease.token().raw();
        let _ = lease.release().await.unwrap();
    }
    assert!(last - first < 60_000_000, "tokens went {} s ahead", (last - first) / 1_000_000);
}
