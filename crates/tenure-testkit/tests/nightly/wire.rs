//! The wire simulator's search on each deployment. The variables `TENURE_WIRE_…` select other seeds, or replay one.

use std::time::Duration;

use tenure_testkit::wire::{Deployment, Search, Simulator};

const DURATION: Duration = Duration::from_secs(120);

fn search(deployment: Deployment) {
    let mut simulator = Simulator::start(deployment).unwrap();
    let summary = Search::from_env(DURATION).run(&mut simulator);
    println!("{summary}");
    assert!(summary.is_clean(), "the search has findings");
}

#[test]
fn redis() {
    search(Deployment::Redis);
}

#[test]
fn cluster() {
    search(Deployment::Cluster);
}

#[test]
fn redlock() {
    search(Deployment::Redlock);
}

#[test]
fn postgres() {
    search(Deployment::Postgres);
}
