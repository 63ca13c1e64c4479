//! A server whose clock steps, or differs from another primary's: what the promises say about it, and no worse.

use std::time::Duration;

use tenure::{Begun, Lease, LossCause};
use tenure_testkit::patience::HANG;
use tenure_testkit::server::{Member, RedisOptions, RedisServer, can_run};

use crate::support::{command, connect, grows, lost_in_time, take_a_turn, wait_for, within};

const SOON: Duration = Duration::from_secs(5);
const TERM: Duration = Duration::from_secs(3);

/// A server with a clock of its own. None where it cannot be had, unless everything is required.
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

/// R1, R6: the hold ends at the server before its validity, as `Guarantees::exclusion` warns. The holder is notified at its next
/// renewal, and a holder that enters meanwhile has a larger token.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r1_r6_a_clock_that_steps_forward_under_a_holder() {
    let Some(server) = server() else { return };
    let url = format!("redis://{}", server.address());
    let (one, two) = (tenure::connect(&url).await.unwrap(), tenure::connect(&url).await.unwrap());
    assert!(one.promises().exclusion.contains("steps forward"));
    let first = one.mutex("clock").ttl(TERM).acquire().await.unwrap();
    let alone = one.mutex("clock/alone").ttl(TERM).acquire().await.unwrap();
    let before = seconds(&server);
    server.step_clock(3600).unwrap();
    assert!((3599..3700).contains(&(seconds(&server) - before)), "the clock did not step");
    // Another client finds it free, though the first one's lease is valid still.
    let second = within(SOON, "the lock", two.mutex("clock").ttl(TERM).acquire()).await.unwrap();
    assert!(second.token() > first.token(), "{} after {}", second.token(), first.token());
    assert_lost(&first).await;
    assert_lost(&alone).await;
    // From here on all is as ever: it is renewed by the new clock, and excludes.
    tokio::time::sleep(TERM + Duration::from_millis(500)).await;
    assert!(second.is_held());
    assert!(one.mutex("clock").ttl(TERM).try_acquire().await.unwrap().is_none());
    let mut last = Some(second.token());
    let _ = second.release().await.unwrap();

    // And back again: the counter is there, so numbers grow, also for a client that connects now.
    server.step_clock(-3600).unwrap();
    let three = tenure::connect(&url).await.unwrap();
    for tenure in [&one, &three, &two] {
        let lease = within(SOON, "the lock", tenure.mutex("clock").ttl(TERM).acquire()).await.unwrap();
        grows(&mut last, &lease);
        let _ = lease.release().await.unwrap();
    }
}

/// A waiter whose queue entry the step has expired claims again, and no waiter is left behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r7_a_clock_that_steps_forward_under_those_who_wait() {
    let Some(server) = server() else { return };
    let url = format!("redis://{}", server.address());
    let holder = tenure::connect(&url).await.unwrap();
    let lease = holder.mutex("clock").ttl(TERM).acquire().await.unwrap();
    let mut waiting = Vec::new();
    for _ in 0..4 {
        waiting.push(tokio::spawn(take_a_turn(connect(&url).await.mutex("clock").ttl(TERM))));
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

/// `MIGRATE` carries a key's TTL as a duration. The deadlines of readers and permit holders, and the dates of run records, are
/// times, so they move by the offset between the two clocks, as `Guarantees::exclusion` warns. No clock steps under a holder.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_slot_that_migrates_to_a_primary_whose_clock_is_ahead() {
    const HOUR: Duration = Duration::from_secs(3600);
    if !can_run(RedisServer::clock_missing()) {
        return;
    }
    let node = |member| {
        RedisServer::start(RedisOptions { member, own_clock: true, ..RedisOptions::default() }).unwrap()
    };
    let (source, target) = (node(Member::Alone), node(Member::New));
    target.step_clock(3700).unwrap();
    let url = format!("redis+cluster://{}?timeout=60s", source.address());
    let (one, two) = (connect(&url).await, connect(&url).await);
    let reader = one.rw_lock("{k}read").read().ttl(HOUR).acquire().await.unwrap();
    let permit = one.semaphore("{k}permit", 1).permits(1).ttl(HOUR).acquire().await.unwrap();
    let _exclusive = one.mutex("{k}mutex").ttl(HOUR).acquire().await.unwrap();
    let is_job_due = async || match two.once("{k}job").every(HOUR).begin().await.unwrap() {
        Begun::Now(run) => run.end(true).await.is_ok(),
        Begun::Already(_) => false,
    };
    assert!(is_job_due().await && !is_job_due().await);

    migrate("k", &source, &target);
    assert!(two.mutex("{k}mutex").try_acquire().await.unwrap().is_none());
    let writer = two.rw_lock("{k}read").write().try_acquire().await.unwrap();
    assert!(writer.is_some_and(|writer| writer.token() > reader.token()) && reader.is_held());
    let second = two.semaphore("{k}permit", 1).permits(1).try_acquire().await.unwrap();
    assert!(second.is_some_and(|second| second.token() > permit.token()) && permit.is_held());
    assert!(is_job_due().await);
    assert!(one.promises().exclusion.contains("a slot migration to a primary whose clock is ahead"));
}

/// Adds `target` to the cluster, and moves the slot of `name` to it.
fn migrate(name: &str, source: &RedisServer, target: &RedisServer) {
    let text = |server, words: &[&str]| command(server, words).text().unwrap();
    let (source_id, target_id) = (text(source, &["CLUSTER", "MYID"]), text(target, &["CLUSTER", "MYID"]));
    let (port, bus) = (target.address().port().to_string(), target.bus_port().unwrap().to_string());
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
