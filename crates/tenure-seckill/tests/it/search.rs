//! Two short runs of the seeded search. The nightly tests run it for longer.

use std::time::Duration;

use futures_util::future::join_all;

use crate::support::search;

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
