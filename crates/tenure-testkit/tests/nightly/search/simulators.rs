//! The simulators that need no server.

use tenure_testkit::sim::Simulation;
use tenure_testkit::sim::votes::Voting;
use tenure_testkit::{cas, seeds};

#[test]
fn core() {
    for seed in seeds::range(300) {
        let report = Simulation::new(seed).run();
        assert!(report.verdict.is_sound(), "{report}");
    }
}

#[test]
fn redlock() {
    for seed in seeds::range(50) {
        let report = Voting::new(seed).run();
        assert!(report.verdict.is_sound(), "{report}");
    }
}

#[test]
fn cas() {
    for seed in seeds::range(60) {
        let report = cas::sim::Simulation::new(seed).run();
        assert!(report.verdict.is_sound(), "{report}");
    }
}
