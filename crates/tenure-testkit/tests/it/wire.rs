//! The wire simulator on a few fixed seeds. Only virtual time decides their outcome.

use tenure_lab::broken::Broken;
use tenure_lab::patience::rounds;
use tenure_testkit::wire::{Deployment, Simulator};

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

#[test]
fn redis_is_sound() {
    // In the last seed, a short wait ends after a distant store has answered the first step of its request.
    is_sound(Deployment::Redis, (1..=30).chain([770_000_836]));
}

#[test]
fn cluster_is_sound() {
    // In seed 41, a failover interrupts an acquire request that has already queued its owner. In seed 47, another
    // client releases such an owner by force. In seed 93, a failover replaces a lock with an expired queue entry.
    // In seed 23,363,884, a failover undoes a forced release before the holder has noticed it. In seed 179,403,963, a
    // lock that was requested before a failover is converted after it, and the reply to its release is lost. In the
    // last seed, a forced release arrives between two steps of an acquire request, and its reply is late.
    is_sound(Deployment::Cluster, (1..=12).chain([41, 47, 93, 23_363_884, 179_403_963, 754_074_998]));
}

#[test]
fn redlock_is_sound() {
    // In the last seed, a leader proclaims after a pause, during which the reply to its renewal has arrived.
    is_sound(Deployment::Redlock, (1..=10).chain([490_142_238]));
}

#[test]
fn postgres_is_sound() {
    // In the last seed, clients discard acquire requests whose callers have left.
    is_sound(Deployment::Postgres, (1..=8).chain([11]));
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
