//! A server whose clock steps, or differs from another primary's: what the promises say about it, and no worse.

use std::time::Duration;

use tenure::{Begun, Lease, LossCause};
use tenure_lab::patience::HANG;
use tenure_lab::server::{Member, RedisOptions, RedisServer, can_run};

use crate::support::{command, connect, grows, lost_in_time, take_a_turn, wait_for, within};

const SOON: Duration = Duration::from_secs(5);
const TTL: Duration = Duration::from_secs(3);

/// Starts a server whose clock can be set. Returns `None` if it is not installed, unless all tests are required.
fn server() -> Option<RedisServer> {
    let options = RedisOptions { own_clock: true, ..RedisOptions::default() };
    can_run(RedisServer::clock_missing()).then(|| RedisServer::start(options).unwrap())
}

fn seconds(server: &RedisServer) -> i64 {
    command(server, &["TIME"]).texts()[0].parse().unwrap()
}

async fn assert_lost(lease: &Lease) {
    assert_eq!(lost_in_time(lease, SOON).await, LossCause::Taken);
    assert!(!lease.is_held());
}

/// The lock expires at the server while its lease is valid, as `Guarantees::exclusion` warns. The holder is notified at
/// its next renewal, and any new holder has a greater token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_r6_a_clock_that_steps_forward_under_a_holder() {
    let Some(server) = server() else { return };
    let url = format!("redis://{}?restart_wait=0", server.address());
    let one = tenure::connect(&url).await.unwrap();
    let two = tenure::connect(&url).await.unwrap();
    assert!(one.guarantees().exclusion.contains("steps forward"));
    let first = one.mutex("clock").ttl(TTL).acquire().await.unwrap();
    let alone = one.mutex("clock/alone").ttl(TTL).acquire().await.unwrap();
    let before = seconds(&server);
    server.step_clock(3600).unwrap();
    assert!((3599..3700).contains(&(seconds(&server) - before)), "the clock did not step");
    // Another client finds the key free, although the first lease is still valid.
    let second = within(SOON, "the lock", two.mutex("clock").ttl(TTL).acquire()).await.unwrap();
    assert!(second.token() > first.token(), "{} after {}", second.token(), first.token());
    assert_lost(&first).await;
    assert_lost(&alone).await;
    // The new lock is renewed by the new clock, and excludes others as usual.
    tokio::time::sleep(TTL + Duration::from_millis(500)).await;
    assert!(second.is_held());
    assert!(one.mutex("clock").ttl(TTL).try_acquire().await.unwrap().is_none());
    let mut last = Some(second.token());
    let _ = second.release().await.unwrap();

    // The clock steps back. The counter still exists, so tokens keep increasing, even for a client that connects now.
    server.step_clock(-3600).unwrap();
    let three = tenure::connect(&url).await.unwrap();
    for tenure in [&one, &three, &two] {
        let lease = within(SOON, "the lock", tenure.mutex("clock").ttl(TTL).acquire()).await.unwrap();
        grows(&mut last, &lease);
        let _ = lease.release().await.unwrap();
    }
}

/// A waiter whose queue entry has expired through the step joins again, and every waiter is served.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r7_a_clock_that_steps_forward_under_waiters() {
    let Some(server) = server() else { return };
    let url = format!("redis://{}?restart_wait=0", server.address());
    let holder = tenure::connect(&url).await.unwrap();
    let lease = holder.mutex("clock").ttl(TTL).acquire().await.unwrap();
    let mut waiting = Vec::new();
    for _ in 0..4 {
        waiting.push(tokio::spawn(take_a_turn(connect(&url).await.mutex("clock").ttl(TTL))));
    }
    tokio::time::sleep(Duration::from_millis(100)).await;
    server.step_clock(3600).unwrap();
    let mut tokens = vec![lease.token()];
    for task in waiting {
        tokens.push(within(SOON, "the lock", task).await.unwrap());
    }
    assert_lost(&lease).await;
    let first = tokens[0];
    tokens.sort_unstable();
    tokens.dedup();
    assert_eq!((tokens.len(), tokens[0]), (5, first), "a token twice, or below an earlier one");
}

/// `MIGRATE` carries a key's TTL as a duration. The deadlines of readers and permit holders, and the dates of run
/// records, are times, so they move by the offset between the two clocks, as `Guarantees::exclusion` warns. No clock
/// steps under a holder.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_slot_that_migrates_to_a_primary_whose_clock_is_ahead() {
    const HOUR: Duration = Duration::from_secs(3600);
    if !can_run(RedisServer::clock_missing()) {
        return;
    }
    let node = |member| {
        RedisServer::start(RedisOptions { member, own_clock: true, ..RedisOptions::default() }).unwrap()
    };
    let source = node(Member::Alone);
    let target = node(Member::New);
    target.step_clock(3700).unwrap();
    let url = format!("redis+cluster://{}?restart_wait=0&timeout=60s", source.address());
    let one = connect(&url).await;
    let two = connect(&url).await;
    let reader = one.rw_lock("{k}read").read_lock().ttl(HOUR).acquire().await.unwrap();
    let permit = one.semaphore("{k}permit", 1).permits(1).ttl(HOUR).acquire().await.unwrap();
    let _exclusive = one.mutex("{k}mutex").ttl(HOUR).acquire().await.unwrap();
    let is_job_due = async || match two.once("{k}job").every(HOUR).begin().await.unwrap() {
        Begun::Now(run) => run.succeed().await.is_ok(),
        Begun::Already(_) => false,
    };
    assert!(is_job_due().await && !is_job_due().await);

    migrate("k", &source, &target);
    assert!(two.mutex("{k}mutex").try_acquire().await.unwrap().is_none());
    let writer = two.rw_lock("{k}read").write_lock().try_acquire().await.unwrap();
    assert!(writer.is_some_and(|writer| writer.token() > reader.token()) && reader.is_held());
    let second = two.semaphore("{k}permit", 1).permits(1).try_acquire().await.unwrap();
    assert!(second.is_some_and(|second| second.token() > permit.token()) && permit.is_held());
    assert!(is_job_due().await);
    assert!(one.guarantees().exclusion.contains("a slot migration to a primary whose clock is ahead"));
}

/// Adds `target` to the cluster, and moves the slot of `name` to it.
fn migrate(name: &str, source: &RedisServer, target: &RedisServer) {
    let text = |server, words: &[&str]| command(server, words).text().unwrap();
    let source_id = text(source, &["CLUSTER", "MYID"]);
    let target_id = text(target, &["CLUSTER", "MYID"]);
    let port = target.address().port().to_string();
    let bus = target.bus_port().unwrap().to_string();
    command(source, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
    wait_for("the nodes know each other", HANG, || {
        let has_met = text(source, &["CLUSTER", "NODES"]).contains(&target_id)
            && text(target, &["CLUSTER", "NODES"]).contains(&source_id);
        (has_met && text(target, &["CLUSTER", "INFO"]).contains("cluster_state:ok")).then_some(())
    });
    let slot = command(source, &["CLUSTER", "KEYSLOT", name]).int().unwrap().to_string();
    command(target, &["CLUSTER", "SETSLOT", &slot, "IMPORTING", &source_id]);
    command(source, &["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target_id]);
    let keys = command(source, &["CLUSTER", "GETKEYSINSLOT", &slot, "100"]).texts();
    let mut words = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "60000", "KEYS"];
    words.extend(keys.iter().map(String::as_str));
    command(source, &words);
    for node in [target, source] {
        command(node, &["CLUSTER", "SETSLOT", &slot, "NODE", &target_id]);
    }
}
