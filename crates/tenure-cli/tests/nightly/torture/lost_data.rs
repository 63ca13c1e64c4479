//! When Redis loses locks, the restart wait decides whether their holders are notified before the next grant.

use std::process::Command;

use crate::support::{Launch, tenure};
use crate::tortured::{TIMEOUT, sound_report};

fn torture(store: &str, faults: &str) -> Command {
    tenure(&["torture", "--local", store, "--faults", faults, "--kind", "slow", "--for", "15s"])
}

fn assert_the_wait_makes_the_difference(store: &str, faults: &str) {
    let report = sound_report(&mut torture(store, faults));
    assert_eq!(report["overlaps"], 0, "{report}");
    assert!(report["faults"]["wipe"].as_u64().unwrap() > 0, "{report}");
    // The workers have no other faults, so these holders lost their locks with the data.
    assert!(report["told"].as_u64().unwrap() > 0, "{report}");

    let without_wait = format!("{store}?restart_wait=0");
    let run = |_| torture(&without_wait, faults).arg("--json").launch().end_within(TIMEOUT);
    // The next holder is likely to win the race against the notification, but not certain to.
    let end = (0..5).map(run).find(|end| end.code() != 0).expect("two holders are found");
    let report = end.exits(1).json();
    assert!(report["overlaps"].as_u64().unwrap() > 0, "{report}");
    assert!(report["again"].as_str().unwrap().contains(&format!("--local '{without_wait}s'")), "{report}");
}

#[test]
fn redis() {
    assert_the_wait_makes_the_difference("redis", "wipe");
}

#[test]
fn redis_sentinel() {
    assert_the_wait_makes_the_difference("sentinel", "wipe,failover");
}

#[test]
fn cluster() {
    assert_the_wait_makes_the_difference("cluster", "wipe");
}

/// The default wait outlasts the run's TTLs, so it also covers holders that are paused or disconnected.
#[test]
fn redis_with_faulty_workers_and_every_kind_but_jobs() {
    let words = ["torture", "--local", "redis", "--faults", "wipe,all", "--kind", "all", "--for", "20s"];
    let report = sound_report(&mut tenure(&words));
    assert_eq!(report["jobs"], 0, "{report}");
    assert!(report["skipped"].to_string().contains("jobs: "), "{report}");
}
