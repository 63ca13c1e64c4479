//! The seeded search for false answers. `docs/internals/tests.md` lists its variables.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tenure_testkit::seeds;

use crate::support::search;

const SEEDS: u64 = 8;
/// Longer than a reservation lasts, and than the interval at which the reconciler compares all buyers.
const FAULTS_FOR: Duration = Duration::from_secs(14);
/// A run spends most of its time waiting.
const CONCURRENT_RUNS: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_seed_gives_a_buyer_a_false_answer() {
    let seeds = seeds::replayed_or_range("TENURE_SALE_SEED", SEEDS);
    let runs = stream::iter(seeds).map(|seed| async move { (seed, search::run(seed, FAULTS_FOR).await) });
    let mut reports = runs.buffer_unordered(CONCURRENT_RUNS);
    let mut failed = Vec::new();
    while let Some((seed, report)) = reports.next().await {
        print!("{report}");
        if !report.is_clean() {
            failed.push(seed);
        }
    }
    assert!(failed.is_empty(), "these seeds have findings: {failed:?}");
}

/// The database gets 600 ms for each transaction. Among other tests, a slow machine can miss that for a whole minute.
mod alone {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_answer_of_two_nodes_is_true_under_random_faults() {
        for report in join_all([1, 2].map(|seed| search::run(seed, Duration::from_secs(3)))).await {
            assert!(report.is_clean(), "{report}");
        }
    }
}
