//! The wire simulator on a few fixed seeds. Only virtual time decides their outcome.

use std::collections::BTreeSet;

use tenure_lab::broken::Broken;
use tenure_lab::patience::rounds;
use tenure_lab::sim::hot_key::LocalPath;
use tenure_testkit::wire::{Deployment, Report, Simulator};

const DEPLOYMENTS: [Deployment; 4] =
    [Deployment::Redis, Deployment::Cluster, Deployment::Redlock, Deployment::Postgres];

fn is_sound(deployment: Deployment, seeds: impl Iterator<Item = u64>) {
    let mut simulator = Simulator::start(deployment).unwrap();
    let reports: Vec<_> = seeds.map(|seed| simulator.run(seed)).collect();
    for report in &reports {
        assert!(report.findings.is_empty(), "{report}");
    }
    assert!(reports.iter().any(|report| report.faults > 10 && report.leases > 10), "no run did much");
}

/// Runs and checks seeds until one has the scenario. The first has it, unless a change has altered its run.
fn is_sound_in_scenario(deployment: Deployment, first: u64, has_scenario: fn(&Report) -> bool) {
    let mut simulator = Simulator::start(deployment).unwrap();
    let seed = std::iter::once(first).chain(1..=300).find(|seed| {
        let report = simulator.run(*seed);
        assert!(report.findings.is_empty(), "{report}");
        has_scenario(&report)
    });
    let seed = seed.expect("no seed has the scenario");
    if seed != first {
        println!("seed {first} no longer has the scenario, but {seed} does: write that here");
    }
}

#[test]
fn redis_is_sound() {
    is_sound(Deployment::Redis, 1..=30);
}

#[test]
fn cluster_is_sound() {
    is_sound(Deployment::Cluster, 1..=12);
}

#[test]
fn redlock_is_sound() {
    is_sound(Deployment::Redlock, 1..=10);
}

#[test]
fn postgres_is_sound() {
    is_sound(Deployment::Postgres, 1..=8);
}

#[test]
fn a_failover_interrupts_an_acquire_request_that_has_queued_its_owner() {
    is_sound_in_scenario(Deployment::Cluster, 50, |report| report.interrupted_waiters > 0);
}

#[test]
fn clients_discard_acquire_requests_whose_callers_have_left() {
    is_sound_in_scenario(Deployment::Postgres, 11, |report| report.discards > 0);
}

#[test]
fn hot_keys_take_every_path_of_a_local_queue() {
    for deployment in [Deployment::Redis, Deployment::Postgres] {
        let mut simulator = Simulator::start(deployment).unwrap();
        let mut missing = BTreeSet::from(LocalPath::ALL);
        let is_complete = (9..300).step_by(10).any(|seed| {
            let report = simulator.run(seed);
            assert!(report.findings.is_empty(), "{report}");
            missing.retain(|path| !report.local_paths.contains(path));
            missing.is_empty()
        });
        assert!(is_complete, "no seed has {missing:?} on {deployment:?}");
    }
}

#[test]
fn a_rate_limit_is_exceeded_only_if_data_is_lost() {
    let mut simulator = Simulator::start(Deployment::Redis).unwrap();
    for seed in 1..=10 {
        assert_eq!(simulator.run_rate_limit(seed, false).findings, [], "seed {seed}");
    }
    assert!((1..=100).any(|seed| !simulator.run_rate_limit(seed, true).findings.is_empty()));
}

#[test]
fn the_checks_find_deliberate_mistakes() {
    let mut simulator = Simulator::start(Deployment::Redis).unwrap();
    for (broken, kind) in [
        (Broken::ValidityAfterReply, "overhang"),
        (Broken::ReleaseWithoutOwnerCheck, "unbacked"),
        (Broken::DowngradeWithGap, "unbacked"),
    ] {
        let is_found =
            |seed| simulator.run_broken(seed, broken).findings.iter().any(|found| found.kind == kind);
        assert!((1..=100).any(is_found), "{broken:?} was not found as {kind}");
    }
}

/// The second pass has new servers and the opposite order, so nothing may carry over from one run to the next.
#[test]
fn a_seed_replays_exactly() {
    let last_seed = rounds(10);
    for deployment in DEPLOYMENTS {
        let mut simulator = Simulator::start(deployment).unwrap();
        let reports: Vec<_> = (1..=last_seed).map(|seed| simulator.trace(seed)).collect();
        let mut simulator = Simulator::start(deployment).unwrap();
        for first in reports.iter().rev() {
            let second = simulator.trace(first.seed);
            for (line, (one, other)) in first.trace.iter().zip(&second.trace).enumerate() {
                assert_eq!(one, other, "line {line} differs; {first}");
            }
            assert_eq!(first.trace.len(), second.trace.len(), "{first}");
        }
    }
}
