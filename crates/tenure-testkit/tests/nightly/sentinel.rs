//! A primary that dies, is paused or comes back, while sentinels replace it.

use std::time::{Duration, Instant};

use tenure::{ErrorKind, Lease, Released, Retry, Tenure};
use tenure_lab::patience::until;
use tenure_lab::raw::redis::Value;
use tenure_lab::server::{RedisOptions, RedisServer, Sentinel, WatchedRedis};

use crate::support::*;

/// Two thirds of this TTL outlast a failover on a busy machine.
const TTL: Duration = Duration::from_secs(20);
/// A failover starts after a second without replies, and takes two more. It takes longer on a busy machine.
const SOON: Duration = Duration::from_secs(30);

/// A primary with its replicas and sentinels, and two clients.
async fn monitored_deployment() -> (WatchedRedis, Tenure, Tenure) {
    let watched = WatchedRedis::start().unwrap();
    let one = connect(watched.url()).await;
    let other = connect(watched.url()).await;
    (watched, one, other)
}

async fn soon<T>(work: impl Future<Output = T>) -> T {
    within(SOON, "the answer", work).await
}

/// Acquires a lock, and retries while there is no primary.
async fn acquire(tenure: &Tenure, key: &str) -> Lease {
    let lock = tenure.mutex(key).ttl(TTL);
    let patient = Retry::new(200, Duration::from_millis(50));
    soon(lock.acquire_retrying(&patient)).await.unwrap_or_else(|error| panic!("{error}"))
}

/// The replicas miss the primary's last writes. Replicated locks stay held, and the holders of the others are notified.
/// Tokens keep increasing, although a new primary's counter is ahead of its clock.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_replica_is_promoted() {
    let (watched, holder, other) = monitored_deployment().await;
    let servers = watched.servers();
    let kept = acquire(&holder, "kept").await;
    let first = kept.token();
    let waiting = acquiring(other.mutex("kept").ttl(TTL));
    until("it waits", SOON, async || !other.inspect("kept").await.unwrap().waiters.is_empty()).await;
    // `WAIT` covers the last write of its own connection, and all writes before it.
    let mut raw = servers[0].raw(0).unwrap();
    raw.demand(&["SET", "mark", "1"]).unwrap();
    assert_eq!(raw.demand(&["WAIT", "2", "5000"]).unwrap(), Value::Int(2));
    servers[1..].iter().for_each(|replica| replica.pause().unwrap());
    // The writes in transit to the replicas would otherwise still arrive.
    command(&servers[0], &["CLIENT", "KILL", "TYPE", "replica"]);
    let late = acquire(&holder, "late").await;
    servers[0].kill();
    servers[1..].iter().for_each(|replica| replica.resume().unwrap());

    let next = acquire(&other, "late").await;
    assert!(next.token() > late.token(), "{} after {}", next.token(), late.token());
    lost_in_time(&late, SOON).await;
    let valid_until = kept.valid_until();
    while kept.valid_until() == valid_until {
        assert!(kept.is_held(), "it is renewed at the new primary");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let begun = Instant::now();
    assert_eq!(soon(kept.release()).await.unwrap(), Released::Released);
    let entered = soon(waiting).await.unwrap();
    assert!(begun.elapsed() < Duration::from_secs(3), "{:?}", begun.elapsed());
    assert!(entered.token() > first && next.is_held());
}

/// The new primary fails soon, too. Each time the replicas miss the last grant, and tokens grow all the same.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_primary_after_another_fails() {
    let (watched, holder, other) = monitored_deployment().await;
    let servers = watched.servers();
    let mut primary = 0;
    let mut replicas = vec![1, 2];
    let mut last = acquire(&other, "k").await;
    while !replicas.is_empty() {
        let before = last.token();
        let _ = last.release().await.unwrap();
        replicas.iter().for_each(|replica| servers[*replica].pause().unwrap());
        // The writes in transit to the replicas would otherwise still arrive.
        command(&servers[primary], &["CLIENT", "KILL", "TYPE", "replica"]);
        let unreplicated = acquire(&holder, "k").await;
        assert!(unreplicated.token() > before, "{} after {before}", unreplicated.token());
        servers[primary].kill();
        replicas.iter().for_each(|replica| servers[*replica].resume().unwrap());
        primary = watched.successor_of(primary).unwrap();
        replicas.retain(|replica| *replica != primary);

        last = acquire(&other, "k").await;
        assert!(last.token() > unreplicated.token(), "{} after {}", last.token(), unreplicated.token());
        assert_ne!(soon(unreplicated.release()).await.unwrap(), Released::Released);
    }
    let _ = last.release().await.unwrap();
}

/// A paused primary still acts as one when it resumes, and the client has sent it nothing meanwhile.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_leaves_a_replaced_primary_that_still_replies() {
    let watched = WatchedRedis::start().unwrap();
    let servers = watched.servers();
    let tenure = connect(watched.url()).await;
    let _ = acquire(&tenure, "before").await.release().await.unwrap();
    servers[0].pause().unwrap();
    let successor = watched.successor_of(0).unwrap();
    // The sentinels announce the change, or are polled, within a second.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    servers[0].resume().unwrap();
    let lease = tenure.mutex("after").ttl(TTL).acquire().await.unwrap();
    let held = command(&servers[successor], &["GET", "after"]);
    assert_ne!(held, Value::Nil, "it was asked of the old primary");

    // The newer configuration also prevails over a sentinel that does not know it, and over one that is down.
    let elsewhere = RedisServer::start(RedisOptions::default()).unwrap();
    let behind = Sentinel::start(elsewhere.address()).unwrap();
    watched.sentinels()[0].kill();
    let dead = watched.sentinels()[0].address();
    let url = watched.url().replace(&dead.to_string(), &format!("{},{dead}", behind.address()));
    let other = connect(&url).await;
    assert!(other.mutex("after").ttl(TTL).try_acquire().await.unwrap().is_none());
    assert_eq!(lease.release().await.unwrap(), Released::Released);

    let error = tenure::connect(url.replace("=main", "=mian")).await.expect_err("there is none");
    // The sentinel that is down may know a newer configuration.
    assert_error(&error, ErrorKind::Unavailable, "\"main\"");
    assert!(error.to_string().contains(&dead.to_string()), "{error}");
    let url = format!("redis+sentinel://{}?restart_wait=0&master=mian", watched.sentinels()[1].address());
    let error = tenure::connect(url).await.expect_err("there is none");
    assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
    let url = format!("redis+sentinel://{}?restart_wait=0&master=main", servers[successor].address());
    let error = tenure::connect(url).await.expect_err("it is a server");
    assert!(error.to_string().contains("is not a Sentinel"), "{error}");
}

/// The servers and the sentinels use TLS, and have different passwords.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_has_its_own_password() {
    let options = RedisOptions { password: Some("s3cret".to_owned()), tls: true, ..RedisOptions::default() };
    let server = RedisServer::start(options).unwrap();
    let sentinel = Sentinel::secured(&server, "wh1sper").unwrap();
    let address = sentinel.tls_address();
    let ca = server.certificate();
    let url = format!("rediss+sentinel://:s3cret@{address}?restart_wait=0&master=main&ca={}", ca.display());
    let error = tenure::connect(&url).await.expect_err("the sentinel wants a password");
    assert_error(&error, ErrorKind::Denied, "sentinel_password");
    let error = tenure::connect(format!("{url}&sentinel_password=l0ud")).await.expect_err("it is another");
    assert!(error.kind() == ErrorKind::Denied && !format!("{error:?}").contains("l0ud"), "{error:?}");
    let tenure = connect(&format!("{url}&sentinel_password=wh1sper")).await;
    let _ = acquire(&tenure, "k").await.release().await.unwrap();
}

// In the next test, a grant needs the acknowledgment of a replica that is paused.

fn primary_and_replica() -> [RedisServer; 2] {
    let start = |extra: &[&str]| {
        let extra = extra.iter().map(|word| (*word).to_owned()).collect();
        RedisServer::start(RedisOptions { extra, append_only: false, ..RedisOptions::default() }).unwrap()
    };
    let primary = start(&["--repl-diskless-sync-delay", "0"]);
    let begun = Instant::now();
    let replica = start(&["--replicaof", "127.0.0.1", &primary.address().port().to_string()]);
    // The replica counts only after its first acknowledgment.
    let mut raw = primary.raw(0).unwrap();
    raw.demand(&["SET", "first", "1", "PX", "1"]).unwrap();
    while raw.demand(&["WAIT", "1", "1000"]).unwrap() != Value::Int(1) {
        assert!(begun.elapsed() < Duration::from_secs(10), "the replica does not follow");
    }
    [primary, replica]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_replica_nothing_is_granted_handed_over_or_renewed() {
    let [primary, replica] = primary_and_replica();
    let url = format!("redis://{}?restart_wait=0&min_replicas=1&ack_timeout=800ms&ttl=4s", primary.address());
    let tenure = connect(&url).await;
    let other = connect(&url).await;
    let acquire = async |key| tenure.mutex(key).acquire().await.unwrap();
    let held = acquire("held").await;
    let one = acquire("one").await;
    let two = acquire("two").await;
    let wait = |key| {
        let lock = other.mutex(key);
        tokio::spawn(async move { lock.acquire().await })
    };
    let first = wait("one");
    let second = wait("two");
    for key in ["one", "two"] {
        until("it waits", SOON, async || !other.inspect(key).await.unwrap().waiters.is_empty()).await;
    }

    replica.pause().unwrap();
    let error = other.mutex("free").try_acquire().await.expect_err("no replica has it");
    assert_refused(&error, ErrorKind::Unavailable, "undone");
    assert!(error.to_string().contains("0 of the 1 required replicas"), "{error}");
    assert_eq!(command(&primary, &["GET", "free"]), Value::Nil);
    // The waiter that this key is handed to keeps waiting until the replica is back.
    let _ = one.release().await.unwrap();
    tokio::time::sleep(Duration::from_millis(1000)).await;
    assert!(!first.is_finished(), "it was handed over without a replica");
    replica.resume().unwrap();
    let one = soon(first).await.unwrap().unwrap();
    assert!(one.is_held() && held.is_held());

    replica.pause().unwrap();
    let _ = two.release().await.unwrap();
    lost_in_time(&held, SOON).await;
    let error = soon(second).await.unwrap().expect_err("no replica has it");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    drop((one, held));
    let is_free =
        async || ["one", "two", "held"].iter().all(|key| command(&primary, &["GET", key]) == Value::Nil);
    until("nothing is left", Duration::from_secs(8), is_free).await;
}
