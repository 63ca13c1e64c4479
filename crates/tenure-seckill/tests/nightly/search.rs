//! The seeded search for false answers. `docs/internals/tests.md` lists its variables.

use std::cell::Cell;
use std::fmt::Debug;
use std::time::{Duration, Instant};

use futures_util::future::join_all;

use crate::support::search;

const DEFAULT_DURATION: Duration = Duration::from_secs(120);
/// Longer than a reservation lasts, and than the interval at which the reconciler compares all buyers.
const FAULTS_FOR: Duration = Duration::from_secs(14);
/// A run spends most of its time waiting.
const CONCURRENT_RUNS: usize = 2;

fn variable<T, E: Debug>(name: &str, parse: impl Fn(&str) -> Result<T, E>) -> Option<T> {
    let text = std::env::var(name).ok()?;
    Some(parse(&text).unwrap_or_else(|error| panic!("{name} is invalid: {error:?}")))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_seed_gives_a_buyer_a_false_answer() {
    if let Some(seed) = variable("TENURE_SALE_SEED", str::parse) {
        let report = search::run(seed, FAULTS_FOR).await;
        print!("{report}");
        assert!(report.is_clean(), "seed {seed} has findings");
        return;
    }
    let end =
        Instant::now() + variable("TENURE_SALE_FOR", tenure::duration::parse).unwrap_or(DEFAULT_DURATION);
    let keeps_going = std::env::var_os("TENURE_SALE_KEEP_GOING").is_some_and(|value| value != "0");
    let next_seed = Cell::new(variable("TENURE_SALE_FIRST_SEED", str::parse).unwrap_or(1_u64));
    let must_stop = Cell::new(false);
    let run_seeds = async |_| {
        let mut failed = Vec::new();
        while Instant::now() < end && !must_stop.get() {
            let seed = next_seed.replace(next_seed.get() + 1);
            let report = search::run(seed, FAULTS_FOR).await;
            print!("{report}");
            if !report.is_clean() {
                failed.push(seed);
                must_stop.set(!keeps_going);
            }
        }
        failed
    };
    let failed = join_all((0..CONCURRENT_RUNS).map(run_seeds)).await.concat();
    assert!(failed.is_empty(), "these seeds have findings: {failed:?}");
}
