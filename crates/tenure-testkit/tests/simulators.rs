//! Searches the simulators that need no server. The release check optimizes this target, so it contains nothing else.

use std::num::NonZero;
use std::panic::{RefUnwindSafe, catch_unwind};
use std::thread;

use tenure_lab::sim::Simulation;
use tenure_lab::sim::votes::Voting;
use tenure_testkit::{cas, seeds};

/// Runs new seeds on all cores, and fails with the list of those for which `run` has panicked.
fn search(count: u64, run: impl Fn(u64) + Sync + RefUnwindSafe) {
    let seeds = seeds::range(count);
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let search_share = |core| -> Vec<u64> {
        let share = seeds.clone().skip(core).step_by(cores);
        share.filter(|seed| catch_unwind(|| run(*seed)).is_err()).collect()
    };
    let mut failed: Vec<u64> = thread::scope(|scope| {
        let shares: Vec<_> = (0..cores).map(|core| scope.spawn(move || search_share(core))).collect();
        shares.into_iter().flat_map(|share| share.join().unwrap()).collect()
    });
    failed.sort_unstable();
    assert!(failed.is_empty(), "{} of the seeds {seeds:?} have failed: {failed:?}", failed.len());
}

#[test]
fn core() {
    search(300, |seed| {
        let report = Simulation::new(seed).run();
        assert!(report.verdict.is_sound(), "{report}");
    });
}

#[test]
fn redlock() {
    search(50, |seed| {
        let report = Voting::new(seed).run();
        assert!(report.verdict.is_sound(), "{report}");
    });
}

#[test]
fn cas() {
    search(60, |seed| {
        let report = cas::sim::Simulation::new(seed).run();
        assert!(report.verdict.is_sound(), "{report}");
    });
}
