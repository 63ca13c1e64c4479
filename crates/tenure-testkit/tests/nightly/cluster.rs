//! A Redis Cluster whose slots move and whose primaries die.

use std::collections::HashSet;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tenure::engine::redis::cluster::Cluster;
use tenure::{Background, ErrorKind, Lease, Released, Retry, Tenure};
use tenure_lab::patience::until;
use tenure_lab::proxy::{Direction, Opaque, Proxy, through};
use tenure_lab::raw::redis::Value;
use tenure_lab::server::{Member, NODE_TIMEOUT, RedisCluster, RedisOptions, RedisServer};
use tenure_testkit::harness::{Harness as _, RedisHarness};

use crate::support::*;

/// A failed primary is replaced within this time, even on a busy machine.
const FAIL_OVER: Duration = Duration::from_secs(10);
/// This is shorter than the TTL, so a lock that is granted in time was released and did not expire.
pub(crate) const SOON: Duration = Duration::from_secs(20);

pub(crate) async fn in_time<T>(work: impl Future<Output = T>) -> T {
    within(SOON, "the answer", work).await
}

pub(crate) async fn acquire(tenure: &Tenure, key: &str, ttl: Duration) -> Lease {
    in_time(tenure.mutex(key).ttl(ttl).acquire()).await.unwrap_or_else(|error| panic!("{key}: {error}"))
}

pub(crate) fn cluster() -> RedisCluster {
    RedisCluster::start(3).unwrap_or_else(|error| panic!("{error}"))
}

async fn two_clients(cluster: &RedisCluster) -> (Tenure, Tenure) {
    (connect(cluster.url()).await, connect(cluster.url()).await)
}

/// Sends a command to the primary of a key.
fn at_primary(cluster: &RedisCluster, key: &str, words: &[&str]) -> Value {
    command(&cluster.nodes()[cluster.pair(key).0], words)
}

/// Starts a task that waits for a key. Returns when it is queued behind the given number of waiters.
async fn waiting(tenure: &Tenure, key: &str, before: usize) -> tokio::task::JoinHandle<Lease> {
    let clone = tenure.clone();
    let name = key.to_owned();
    let task = tokio::spawn(async move { acquire(&clone, &name, LONG).await });
    let waits = async || tenure.inspect(key).await.unwrap().waiters.len() > before;
    until(&format!("{key}: it waits"), Duration::from_secs(5), waits).await;
    task
}

/// Each node is reached at its TLS port, also after a redirect from another node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_is_reached_over_tls() {
    let cluster = RedisCluster::secured(3).unwrap_or_else(|error| panic!("{error}"));
    let (one, other) = two_clients(&cluster).await;
    for key in ["a", "b", "c"] {
        let lease = acquire(&one, key, LONG).await;
        let next = waiting(&other, key, 0).await;
        assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released, "{key}");
        let _ = in_time(next).await.unwrap().release().await.unwrap();
    }
    let moved = acquire(&one, "a", LONG).await;
    cluster.promote(cluster.pair("a").1).unwrap();
    assert_eq!(in_time(moved.release()).await.unwrap(), Released::Released);
}

/// The caller's dialer opens all connections, also those to nodes that only the cluster names.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_callers_dialer_opens_all_connections() {
    let cluster = cluster();
    let proxy = Proxy::to_anywhere(Opaque).unwrap();
    let gateway = proxy.address();
    let dial = move |host: String, port| async move { through(gateway, &host, port).await };
    let background = Background::threads().unwrap();
    let options = Cluster::options(&cluster.url()).unwrap().dialer(dial).request_limit(NODE_TIMEOUT);
    let tenure = Tenure::with_background(Arc::new(options.connect(&background).await.unwrap()), background);
    for key in ["a", "b", "c"] {
        let _ = acquire(&tenure, key, LONG).await.release().await.unwrap();
    }
    proxy.refuse(true);
    proxy.cut();
    for key in ["a", "b", "c"] {
        let error = tenure.mutex(key).try_acquire().await.expect_err("no connection is left");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{key}: {error}");
    }
    proxy.heal();
    let patient = Retry::new(50, Duration::from_millis(100));
    let _ = in_time(tenure.mutex("a").acquire_retrying(&patient)).await.unwrap().release().await.unwrap();
}

/// Connects a client. On each node, the sockets after the first wait for `delay`, or are refused if that is `None`.
async fn connect_with_late_sockets(
    proxy: &Proxy,
    cluster: &RedisCluster,
    timeout: Duration,
    delay: Option<Duration>,
) -> Tenure {
    let gateway = proxy.address();
    let ports = Mutex::new(HashSet::new());
    let dial = move |host: String, port| {
        let is_first = ports.lock().unwrap().insert(port);
        async move {
            if !is_first {
                tokio::time::sleep(delay.ok_or(io::ErrorKind::ConnectionRefused)?).await;
            }
            through(gateway, &host, port).await
        }
    };
    // The seed is the node that connecting probes, so its second socket is always the one for renewals.
    let url =
        format!("redis+cluster://{}?restart_wait=0", cluster.nodes()[cluster.pair("{probe}").0].address());
    let background = Background::threads().unwrap();
    let options = Cluster::options(&url).unwrap().dialer(dial).request_limit(timeout);
    Tenure::with_background(Arc::new(options.connect(&background).await.unwrap()), background)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_lease_on_a_new_node_is_renewed_when_the_node_becomes_slow() {
    let cluster = cluster();
    for key in ["a", "b", "c"] {
        let proxy = Proxy::to_anywhere(Opaque).unwrap();
        let delay = Some(Duration::from_millis(100));
        let tenure = connect_with_late_sockets(&proxy, &cluster, Duration::from_secs(2), delay).await;
        let lease = acquire(&tenure, key, Duration::from_secs(3)).await;
        let before = lease.valid_until();
        proxy.delay(Direction::Reply, Duration::from_millis(700));
        until("the lease is renewed or lost", SOON, async || {
            lease.valid_until() > before || !lease.is_held()
        })
        .await;
        assert!(lease.is_held(), "{key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_renewal_socket_does_not_delay_an_acquire() {
    let cluster = cluster();
    let proxy = Proxy::to_anywhere(Opaque).unwrap();
    // With this timeout, connecting could wait 5 s for the socket.
    let connecting = connect_with_late_sockets(&proxy, &cluster, Duration::from_secs(20), None);
    let tenure = within(Duration::from_secs(3), "the connection", connecting).await;
    let lease = within(Duration::from_secs(3), "the grant", acquire(&tenure, "{probe}", LONG)).await;
    assert_eq!(proxy.connections(), 1);
    assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connecting_uses_the_last_free_connection_of_a_node_for_commands() {
    let cluster = cluster();
    let proxy = Proxy::to_anywhere(Opaque).unwrap();
    let gateway = proxy.address();
    let dialed = Mutex::new(HashSet::new());
    let full = Arc::new(Mutex::new(HashSet::new()));
    // Each node accepts one socket. The first is slow, so a concurrent one would overtake it.
    let dial = move |host: String, port| {
        let is_first = dialed.lock().unwrap().insert(port);
        let full = full.clone();
        async move {
            if is_first {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            if !full.lock().unwrap().insert(port) {
                return Err(io::ErrorKind::ConnectionRefused.into());
            }
            through(gateway, &host, port).await
        }
    };
    // The seed is a replica, so the probe is the first request to its primary.
    let url =
        format!("redis+cluster://{}?restart_wait=0", cluster.nodes()[cluster.pair("{probe}").1].address());
    let background = Background::threads().unwrap();
    let engine = Cluster::options(&url).unwrap().dialer(dial).connect(&background).await.unwrap();
    let tenure = Tenure::with_background(Arc::new(engine), background);
    let lease = acquire(&tenure, "{probe}", LONG).await;
    assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
}

/// Whatever braces a key has, all its data is on the node where other programs store a lock of that name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_of_every_kind_are_held_at_their_nodes() {
    let cluster = cluster();
    let (one, other) = two_clients(&cluster).await;
    let keys = ["a", "b", "c", "{x}", "a{b}c", "a}b{c", "{}", "}{", "{a", "ä€/😀", "orders/{42}/{43}"];
    let mut held = Vec::new();
    for key in keys {
        let lease = acquire(&one, key, LONG).await;
        let next = waiting(&other, key, 0).await;
        assert_eq!(at_primary(&cluster, key, &["SET", key, "mine", "NX", "PX", "9000"]), Value::Nil, "{key}");
        let token = lease.token();
        assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released, "{key}");
        let next = in_time(next).await.unwrap();
        assert!(next.token() > token, "{key}");
        held.push(next);
    }
    let mut listed = one.list_held("", 100).await.unwrap().keys;
    listed.sort();
    let mut expected: Vec<_> = held.iter().map(|lease| lease.key().clone()).collect();
    expected.sort();
    assert_eq!(listed, expected);
    for lease in held {
        assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
    }
    // The key is used for two of three permits, then by a reader, and then by a writer that waits for the reader.
    for key in ["a", "{x}", "}{"] {
        let permits = in_time(one.semaphore(key, 3).permits(2).acquire()).await.unwrap();
        assert!(other.semaphore(key, 3).permits(2).try_acquire().await.unwrap().is_none());
        let _ = in_time(permits.release()).await.unwrap();
        let reader = in_time(one.rw_lock(key).read_lock().acquire()).await.unwrap();
        let writer = waiting(&other, key, 0).await;
        let writer = in_time(pass_on(reader, writer)).await;
        let _ = in_time(writer.release()).await.unwrap();
    }
    // Another program locks with SET NX on each node.
    for key in ["a", "b", "c"] {
        at_primary(&cluster, key, &["SET", key, "mine", "NX", "PX", "300"]);
        assert!(one.mutex(key).try_acquire().await.unwrap().is_none());
        let _ = acquire(&one, key, LONG).await.release().await.unwrap();
    }
    // If replicas must acknowledge a grant, it counts only after they have.
    let sure = tenure::connect(format!("{}&min_replicas=1", cluster.url())).await.unwrap();
    for key in ["a", "b", "c"] {
        let lease = acquire(&one, key, LONG).await;
        let next = waiting(&sure, key, 0).await;
        release_all([in_time(pass_on(lease, next)).await]).await;
    }
    let (primary, replica) = cluster.pair("a");
    cluster.nodes()[replica].pause().unwrap();
    let error = sure.mutex("a").try_acquire().await.expect_err("no replica has it");
    assert!(error.to_string().contains("undone") && !error.may_have_taken_effect(), "{error}");
    assert_eq!(command(&cluster.nodes()[primary], &["GET", "a"]), Value::Nil);
    cluster.nodes()[replica].resume().unwrap();
    let _ = acquire(&sure, "a", LONG).await.release().await.unwrap();
    // The URL of a single server is rejected at a node of a cluster.
    let error =
        tenure::connect(cluster.url().replace("redis+cluster:", "redis:").split(',').next().unwrap()).await;
    let error = match error {
        Ok(tenure) => tenure.mutex("a").acquire().await.err(),
        Err(error) => Some(error),
    };
    assert!(error.unwrap().to_string().contains("redis+cluster://"));
}

/// A user with the documented permissions can use every feature.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_permissions_are_sufficient() {
    let page = include_str!("../../../../docs/engines/redis.md");
    let (_, page) = page.split_once("## Redis Cluster").expect("the section");
    let (_, rights) = page.split_once(" on >password ").expect("the rights");
    let rights =
        rights.split_once("```").expect("their end").0.split_whitespace().collect::<Vec<_>>().join(" ");
    let start = |rights: &str| {
        let users = vec![format!("user app on >secret {rights}")];
        let options = RedisOptions { users, member: Member::Alone, ..RedisOptions::default() };
        let server = RedisServer::start(options).unwrap_or_else(|error| panic!("{error}"));
        let url = format!("redis+cluster://app:secret@{}?restart_wait=0", server.address());
        (server, url)
    };
    let (_server, url) = start(&rights);
    let one = tenure::connect(&url).await.unwrap();
    let other = tenure::connect(&url).await.unwrap();
    let lease = acquire(&one, "orders/1", Duration::from_secs(1)).await;
    let next = waiting(&other, "orders/1", 0).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
    let next = in_time(next).await.unwrap();
    assert_eq!(one.list_held("orders/", 10).await.unwrap().keys, [next.key().clone()]);
    let error = one.mutex("other").acquire().await.expect_err("it is not theirs");
    assert_eq!(error.kind(), ErrorKind::Denied, "{error}");
    for missing in ["+spublish", "+ssubscribe", "+hincrby", "&tenure:*"] {
        let (_server, url) = start(&rights.replace(missing, ""));
        let error = tenure::connect(&url).await.expect_err(missing);
        assert_error(&error, ErrorKind::Denied, missing.trim_start_matches(['+', '&']));
        assert!(!error.to_string().contains("secret"), "{error}");
    }
}

/// A node that has become a replica forwards its primary's messages to clients that the primary did not count. Such a
/// message must not count as a grant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_from_another_node_is_not_a_grant() {
    let harness = RedisHarness::cluster();
    let holder = harness.tenure().await;
    let other = harness.tenure().await;
    let lease = acquire(&holder, "k", LONG).await;
    let next = waiting(&other, "k", 0).await;
    let owner = holder.inspect("k").await.unwrap().waiters[0];
    let message = format!("{:016x}:g1:{owner}:{}:030000:k", 7, lease.token().raw() + 1);
    let channels = harness.raw().demand(&["PUBSUB", "SHARDCHANNELS"]).unwrap().texts();
    let receivers =
        channels.iter().map(|channel| harness.raw().demand(&["SPUBLISH", channel, &message]).unwrap());
    assert!(receivers.filter_map(|receivers| receivers.int()).sum::<i64>() > 0);
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!next.is_finished(), "it was believed");
    release_all([in_time(pass_on(lease, next)).await]).await;
}

/// The migration pauses halfway before it completes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_migrates_under_a_holder_and_its_waiters() {
    let cluster = cluster();
    let (holder, first) = two_clients(&cluster).await;
    let second = connect(cluster.url()).await;
    let ttl = Duration::from_secs(6);
    let lease = acquire(&holder, "{k}", ttl).await;
    let first = waiting(&first, "{k}", 0).await;
    let second = waiting(&second, "{k}", 1).await;
    let from = cluster.pair("{k}").0;
    let slot = cluster.slot("{k}");
    let to = (from + 1) % 3;
    let errors = || -> u64 {
        let count_at = |node: usize| {
            let info = command(&cluster.nodes()[node], &["INFO", "stats"]).text().unwrap();
            let count = info.lines().find_map(|line| line.strip_prefix("total_error_replies:")).unwrap();
            count.trim().parse::<u64>().unwrap()
        };
        count_at(from) + count_at(to)
    };

    cluster.open_slot(&slot, from, to).unwrap();
    let before = errors();
    let begun = Instant::now();
    let error = in_time(holder.mutex("{k}/new").ttl(LONG).acquire()).await.expect_err("the slot is half-way");
    assert_refused(&error, ErrorKind::Unavailable, "left unfinished");
    let took = begun.elapsed();
    assert!(took >= Duration::from_secs(1) && took < Duration::from_secs(3), "{took:?}");
    let refused = errors() - before;
    assert!(refused < 100, "{refused} requests were refused in {:?}", begun.elapsed());

    cluster.move_slot(&slot, from, to).unwrap();
    tokio::time::sleep(ttl).await;
    assert!(lease.is_held() && !first.is_finished() && !second.is_finished());
    let mut last = Some(lease.token());
    assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
    for next in [first, second] {
        let next = in_time(next).await.unwrap();
        grows(&mut last, &next);
        assert_eq!(in_time(next.release()).await.unwrap(), Released::Released);
    }
    let _ = acquire(&holder, "{k}/new", LONG).await.release().await.unwrap();
}

/// A primary dies while its replica lacks the last writes: its holder is notified in time, the next token is larger,
/// and leases at other nodes survive. Another dies whose replica is current: its holder keeps the lease, and the waiter
/// follows.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_replaces_a_failed_primary() {
    let cluster = cluster();
    let (holder, other) = two_clients(&cluster).await;
    let short = Duration::from_secs(1);
    let mut elsewhere = Vec::new();
    let (primary, replica) = cluster.pair("k");
    let keys = (0..).map(|number: u32| format!("elsewhere/{number}"));
    for key in keys.filter(|key| cluster.pair(key).0 != primary).take(20) {
        elsewhere.push(acquire(&holder, &key, short).await);
    }
    let _ = acquire(&holder, "k", LONG).await.release().await.unwrap();
    cluster.nodes()[replica].pause().unwrap();
    // Otherwise the replica would receive the buffered writes when it resumes.
    command(&cluster.nodes()[primary], &["CLIENT", "KILL", "TYPE", "replica"]);
    for _ in 0..3 {
        let _ = acquire(&holder, "k", LONG).await.release().await.unwrap();
    }
    let lease = acquire(&holder, "k", short * 5).await;
    cluster.nodes()[primary].kill();
    cluster.nodes()[replica].resume().unwrap();
    let begun = Instant::now();
    let patient = Retry::new(200, Duration::from_millis(50));
    let next = in_time(other.mutex("k").ttl(LONG).acquire_retrying(&patient)).await.unwrap();
    assert!(begun.elapsed() < FAIL_OVER, "{:?}", begun.elapsed());
    assert!(next.token() > lease.token(), "{} after {}", next.token(), lease.token());
    lost_in_time(&lease, SOON).await;
    assert_eq!(in_time(next.release()).await.unwrap(), Released::Released);

    // The replica of this primary has all of its grants.
    let key = format!("{{{}}}/held", elsewhere[0].key());
    let (primary, _) = cluster.pair(&key);
    let lease = acquire(&holder, &key, short * 8).await;
    let next = waiting(&other, &key, 0).await;
    tokio::time::sleep(NODE_TIMEOUT).await;
    assert!(elsewhere.iter().all(Lease::is_held), "a lease at a node that lives was lost");
    cluster.nodes()[primary].kill();
    tokio::time::sleep(short * 9).await;
    assert!(lease.is_held() && !next.is_finished());
    let token = lease.token();
    assert_eq!(in_time(lease.release()).await.unwrap(), Released::Released);
    assert!(in_time(next).await.unwrap().token() > token);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_primary_delays_only_its_own_rate_limits() {
    let cluster = cluster();
    let tenure = connect(format!("{}&timeout=60s", cluster.url())).await;
    let (primary, _) = cluster.pair("a");
    let healthy = ["b", "c"].into_iter().find(|name| cluster.pair(name).0 != primary).unwrap();
    // Unlike a stopped process, this causes no failover.
    command(&cluster.nodes()[primary], &["CLIENT", "PAUSE", "60000"]);
    let mut stuck = tokio::task::JoinSet::new();
    for user in 0..1000 {
        let limit = tenure.rate_limit(format!("{{a}}/{user}"), 1, LONG);
        stuck.spawn(async move { limit.try_take(1).await });
    }
    tokio::time::sleep(Duration::from_millis(500)).await;
    let limit = tenure.rate_limit(healthy, 1, LONG);
    for is_allowed in [true, false] {
        assert_eq!(in_time(limit.try_take(1)).await.unwrap().is_allowed(), is_allowed);
    }
    assert!(stuck.try_join_next().is_none());
}
