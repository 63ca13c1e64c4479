//! Compares random operations in all modes, including holders that die, with a small reference model.
//!
//! A run applies a seeded sequence of operations to three keys. After each operation, the reply, the wakeups
//! and the store's holders and waiters must match the model. A participant that dies has a short TTL and
//! stops renewing.
//!
//! Real stores expire entries by the real clock, so a run sends nothing while an entry is about to expire. If
//! the machine stalls past an expiry, a mismatch proves nothing, and the run starts again.

use std::sync::Arc;

use tenure::engine::Engine;

use self::run::Run;
use super::tools::assertions::assert_no_leftovers;

mod reference;
mod run;

/// How often a run is attempted if stalls leave it unknown which participants had expired.
const MAX_ATTEMPTS: u32 = 8;

cases! { model:

/// The store's replies, grants and wakeups match the model after every operation.
async fn random_operations_follow_the_model(h) needs [Queue, Processors] {
    let clients = [h.engine().await, h.engine().await, h.engine().await];
    for seed in crate::seeds::range(SEEDS) {
        play(&clients, seed, STEPS).await;
        assert_no_leftovers(h).await;
    }
}

}

/// The number of runs on a real store. `tests/serverless/model.rs` makes far more on the memory engine.
const SEEDS: u64 = 2;
const STEPS: u32 = 80;

/// Runs the operations of a seed with clients of one store, and then releases everything. The same seed makes
/// the same requests.
///
/// # Panics
/// If the store deviates from the model. The message lists the preceding operations.
pub async fn play(clients: &[Arc<dyn Engine>], seed: u64, steps: u32) -> Played {
    let _report_seed = ReportSeedOnPanic(seed);
    for _ in 0..MAX_ATTEMPTS {
        let mut run = Run::new(clients, seed);
        let stalled = run.execute(steps).await.is_err();
        for (client, entry) in run.requests.iter().rev() {
            // If a lock cannot be released, the caller's check for leftovers finds it.
            let _ = clients[*client].release(entry).await;
        }
        if !stalled {
            return run.played;
        }
    }
    panic!("this machine keeps stalling: the run was attempted {MAX_ATTEMPTS} times")
}

struct ReportSeedOnPanic(u64);

impl Drop for ReportSeedOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let replay = "cargo test -p tenure-testkit --test serverless model::replay";
            eprintln!(
                "seed {0} failed; to replay it on the memory engine: TENURE_MODEL_SEED={0} {replay}",
                self.0
            );
        }
    }
}

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Played {
    /// The number of operations.
    pub steps: u32,
    /// The number of immediate grants.
    pub entered: u32,
    /// The number of grants after a wait.
    pub handed: u32,
    /// The number of locks and queue entries that expired.
    pub died: u32,
    /// The number of granted mode changes.
    pub converted: u32,
}
