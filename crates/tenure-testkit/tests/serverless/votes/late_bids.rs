//! A simulated Redlock server, and the bids that reach it after it has lost data.

use std::time::Duration;

use tenure::Key;
use tenure::engine::Owner;
use tenure::internals::redlock::{AHEAD, Bid, Held, Release, Vote, Voter as _, Votes};
use tenure_lab::sim::votes::{self, Crash, Node};
use tokio::time::sleep;

const TTL: Duration = Duration::from_secs(3);
const HOUR: Duration = Duration::from_secs(3600);
const SECOND: u64 = 1_000_000;

fn key() -> Key {
    Key::new("k").unwrap()
}

fn owner() -> Owner {
    Owner::from_id(1)
}

async fn bid(node: &Node, ballot: u64) -> Votes {
    let bid = Bid {
        key: key(),
        owner: owner(),
        ballot,
        ttl: TTL,
        value: Vec::new(),
        since_unix_ms: 0,
        again: false,
    };
    node.bid(&[bid]).await.unwrap()
}

async fn vote(node: &Node, ballot: u64) -> Vote {
    bid(node, ballot).await.says.remove(0)
}

/// The bid is too old to change anything. Like every first request after a crash, it begins the quarantine.
async fn clock(node: &Node) -> u64 {
    bid(node, 1).await.clock
}

async fn release(node: &Node, last: u64) {
    let held = Held { key: key(), owner: owner(), ballot: None, ttl: TTL };
    node.release(&[Release { held, last }]).await.unwrap();
}

async fn shorten_quarantine(node: &Node) {
    let silent = node.silent().await.unwrap().expect("the server is quarantined");
    node.forgot(&silent.mark, HOUR).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_released_bid_arrives_after_a_slow_clock_has_caught_up() {
    let node = votes::voter(TTL);
    let ballot = clock(&node).await + 19 * SECOND;
    assert!(matches!(vote(&node, ballot).await, Vote::Far));
    release(&node, ballot).await;
    sleep(AHEAD).await;
    assert!(matches!(vote(&node, ballot).await, Vote::Old { .. }));
    assert!(matches!(vote(&node, ballot + 1).await, Vote::Yes));
}

#[tokio::test(start_paused = true)]
async fn a_released_bid_arrives_after_a_quarantine_was_shortened() {
    let node = votes::voter(TTL);
    node.crash(Crash::Wiped);
    // The floor of the quarantine covers this ballot, but the shortened one does not.
    let ballot = clock(&node).await + 9 * SECOND;
    release(&node, ballot).await;
    shorten_quarantine(&node).await;
    assert!(matches!(vote(&node, ballot).await, Vote::Old { .. }));
    assert!(matches!(vote(&node, ballot + 1).await, Vote::Yes));
}

/// The flush has deleted the record of the release, so the simulator must not blame the server for its vote.
#[tokio::test(start_paused = true)]
async fn a_released_bid_arrives_after_a_server_with_a_slow_clock_was_flushed() {
    let node = votes::voter(TTL);
    let ballot = clock(&node).await + 19 * SECOND;
    release(&node, ballot).await;
    assert!(node.has_released(owner()));
    node.crash(Crash::Flushed);
    assert!(node.silent().await.unwrap().is_some());
    sleep(AHEAD).await;
    assert!(matches!(vote(&node, ballot).await, Vote::Yes));
    assert!(!node.has_released(owner()));
}

/// The long uptime of the replacement shortens its quarantine, but says nothing about its predecessor's ballots.
#[tokio::test(start_paused = true)]
async fn a_replacement_rejects_a_lost_ballot_that_is_ahead_of_its_clock() {
    let node = votes::voter(TTL);
    let ballot = clock(&node).await + 10 * SECOND;
    assert!(matches!(vote(&node, ballot).await, Vote::Yes));
    sleep(TTL * 2).await;
    node.crash(Crash::Replaced);
    shorten_quarantine(&node).await;
    assert!(matches!(vote(&node, ballot).await, Vote::Old { .. }));
}
