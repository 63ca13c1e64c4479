//! A server whose clock steps: what the promises say about it, and no worse.

use std::time::Duration;

use tenure::{Lease, LossCause};
use tenure_testkit::server::{RedisOptions, RedisServer, can_run};

use crate::support::{command, connect, grows, lost_in_time, take_a_turn, within};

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

/// R1, R6: the hold ends at the server before its validity, as `Promises::exclusion` warns. The holder is notified at its next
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
