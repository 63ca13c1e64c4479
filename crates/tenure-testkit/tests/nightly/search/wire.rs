//! The wire simulator's search on each deployment. `TENURE_WIRE_SEED` replays a seed.

use tenure_testkit::wire::{Deployment, Search, Simulator};

fn search(deployment: Deployment, seeds: u64) {
    let mut simulator = Simulator::start(deployment).unwrap();
    let summary = Search::from_env(seeds).run(&mut simulator);
    println!("{summary}");
    assert!(summary.is_clean(), "the search has findings");
}

#[test]
fn redis() {
    search(Deployment::Redis, 200);
}

#[test]
fn cluster() {
    search(Deployment::Cluster, 200);
}

#[test]
fn redlock() {
    search(Deployment::Redlock, 100);
}

#[test]
fn postgres() {
    search(Deployment::Postgres, 100);
}

#[test]
fn rate_limits() {
    for (deployment, seeds) in
        [(Deployment::Redis, 100), (Deployment::Cluster, 100), (Deployment::Postgres, 30)]
    {
        let mut simulator = Simulator::start(deployment).unwrap();
        let (mut faults, mut grants) = (0, 0);
        for seed in 1..=seeds {
            let report = simulator.run_rate_limit(seed, false);
            assert_eq!(report.findings, [], "{deployment:?}, seed {seed}");
            faults += report.faults;
            grants += report.leases;
        }
        println!("{deployment:?}: {seeds} runs with {faults} faults and {grants} grants");
        assert!(faults > 100 && grants > 100);
    }
}
