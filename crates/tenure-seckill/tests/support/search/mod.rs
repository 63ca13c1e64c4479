//! A seeded search for false answers, on two nodes and real stores.
//!
//! A run has three phases:
//!
//! 1. Buyers order while faults are injected. Afterwards every held message is delivered. In three runs of five, one
//!    node also loses one store for good.
//! 2. Every buyer must get a final answer, and the cache must agree with the database again.
//! 3. Repeats must reserve nothing, and a last buyer must get every unit that is left.
//!
//! Every answer is then compared with the final database. The seed decides the stores, the sales, each buyer's choices
//! and the schedule of faults. The stores run in real time, so the same seed does not always give the same history.

mod checker;
mod deployment;
mod faults;
mod history;
mod recovery;
mod workload;

use std::fmt;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio_util::sync::CancellationToken;

use self::checker::Finding;
use self::deployment::{Deployment, Setup};
use self::history::History;
use self::workload::Workload;

/// The most findings of one kind that a report prints in full.
const MAX_SHOWN_PER_KIND: usize = 2;

/// The result of one run.
pub(crate) struct Report {
    seed: u64,
    setup: Setup,
    summary: String,
    findings: Vec<Finding>,
}

/// Runs one seed, with faults for the given time.
pub(crate) async fn run(seed: u64, faults_for: Duration) -> Report {
    let mut random = StdRng::seed_from_u64(seed);
    let setup = Setup::of(seed, &mut random);
    let deployment = Deployment::start(setup).await;
    let history = History::new();
    let faults_ended = CancellationToken::new();
    let workload = Workload::create(&deployment, &history, &faults_ended, &mut random).await;
    let schedule = faults::schedule(&mut random, &workload.sales, faults_for);
    let inject = async {
        faults::inject(&deployment, &history, schedule, faults_for).await;
        faults_ended.cancel();
    };
    tokio::join!(workload.run(&mut random), inject);

    let mut findings = recovery::check(&deployment, &history, &workload.sales).await;
    findings.extend(checker::check(&deployment.db, &history, &workload.sales).await);
    findings.sort_by_key(|finding| finding.kind);
    Report { seed, setup, summary: history.summary(), findings }
}

impl Report {
    pub(crate) fn is_clean(&self) -> bool {
        self.findings.is_empty()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Report { seed, setup, summary, findings } = self;
        writeln!(f, "seed {seed}: {setup:?}: {summary}")?;
        for same_kind in findings.chunk_by(|left, right| left.kind == right.kind) {
            writeln!(f, "seed {seed}: {} of {:?}", same_kind.len(), same_kind[0].kind)?;
            for finding in same_kind.iter().take(MAX_SHOWN_PER_KIND) {
                writeln!(f, "  {}", finding.details)?;
            }
        }
        if !self.is_clean() {
            let command = "cargo test -p tenure-seckill --test nightly -- search:: --nocapture";
            writeln!(f, "to run it again: TENURE_SALE_SEED={seed} {command}")?;
        }
        Ok(())
    }
}
