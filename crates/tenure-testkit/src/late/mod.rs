//! The late-request sweep: one scenario, repeated with each kind of write arriving after the client's timeout.
//!
//! A *subject* and a *rival* acquire, renew, wait and give up, extend, hand off, take permits, run a job once, and
//! release. Steps that an engine does not support are left out. A case holds one request of the subject, or its reply,
//! and delivers it after the same or a later step. A *witness* then tries the locks. The [history
//! checker](tenure_lab::judge) verifies safety, and one TTL after the last release no holder or waiter may remain.
//! Timeouts and lost leases are legal outcomes.
//!
//! The tests of this repository also hold pairs of messages, with a TTL below the timeout. `docs/internals/tests.md`
//! describes those cases.
//!
//! Rehearsals first count the messages that each write sends, so the sweep knows nothing about a store's commands.
//!
//! A case is named `STEP/CALL/MESSAGE/HOLD/DELIVERY`. For example, `GiveUp/Release/0/Request/AcquireAgain` holds the
//! first request of the release by which the subject leaves the queue, and delivers it once the subject has acquired
//! the lock again. `HOLD` is `Request`, `Reply`, or `AllRequests`, which also holds what the subject sends on other
//! connections meanwhile.
//!
//! ```no_run
//! use tenure_testkit::late::Sweep;
//!
//! let report = Sweep::from_env().simulate();
//! assert!(report.passed(), "{report}");
//! ```

mod case;
mod ledger;
mod pairs;
mod report;
mod scenario;
mod stage;
mod tap;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tenure::Guarantees;
use tenure_lab::broken::Broken;
use tenure_lab::proxy::Proxy;
use tenure_lab::sim::on_a_paused_clock;
use tokio::time::timeout;

use self::case::{Call, Case, Hold, MessageCounts, Target, Write};
pub use self::pairs::PairReport;
pub use self::report::Report;
use self::report::{CaseResult, judge_safety};
use self::scenario::{Keys, Scenario};
pub use self::stage::Open;
use self::stage::{Route, Stage};
use crate::harness::Harness;
use crate::seeds::number_from_env;

/// The subject's request timeout.
const TIMEOUT: Duration = Duration::from_millis(400);
/// The shortest TTL that is longer than the life of a queue entry, so that etcd and ZooKeeper treat waiters as they do
/// by default.
const MIN_TTL: Duration = Duration::from_secs(4);
/// Detects a hang. Every wait in a case is much shorter.
const CASE_TIMEOUT: Duration = Duration::from_secs(300);
/// A case mostly waits. PostgreSQL's connection limit bounds this number.
const CONCURRENT_CASES: usize = 24;
const REHEARSALS: usize = 3;
/// How often a case is played until its message is held. On a busy machine, a timeout can make the subject skip that
/// write.
const MAX_ATTEMPTS: usize = 3;
const DEFAULT_SEED: u64 = 1;
/// How many delivery steps are sampled for each request.
const DEFAULT_SAMPLES: usize = 3;

/// Returns the TTL of the scenario's locks.
fn ttl(guarantees: &Guarantees) -> Duration {
    MIN_TTL.max(guarantees.shortest_term)
}

/// Returns the TTL after an extension, which is long enough to need another etcd lease or ZooKeeper session.
fn extended_ttl(guarantees: &Guarantees) -> Duration {
    ttl(guarantees) * 3 / 2
}

/// The settings of a sweep.
#[derive(Clone, Debug)]
pub struct Sweep {
    seed: u64,
    samples: usize,
    only: Option<String>,
    test_arguments: Option<String>,
}

impl Sweep {
    /// Reads the settings from the environment:
    ///
    /// - `TENURE_LATE_SEED` chooses the delivery steps on a real store (default: 1);
    /// - `TENURE_LATE_SAMPLES` is the number of steps for each request (default: 3); other holds get a third as many;
    /// - `TENURE_LATE_CASE` runs only the case with this name.
    ///
    /// # Panics
    /// If a number is invalid.
    #[must_use]
    pub fn from_env() -> Sweep {
        Sweep {
            seed: number_from_env("TENURE_LATE_SEED").unwrap_or(DEFAULT_SEED),
            samples: number_from_env("TENURE_LATE_SAMPLES").unwrap_or(DEFAULT_SAMPLES),
            only: std::env::var("TENURE_LATE_CASE").ok(),
            test_arguments: None,
        }
    }

    /// Runs only the case with this name.
    #[must_use]
    pub fn only(self, case: impl Into<String>) -> Sweep {
        Sweep { only: Some(case.into()), ..self }
    }

    /// Sets the arguments of `cargo test` that the report prints for replaying a case, such as
    /// `-p my-engine --test late sweep`. By default, they name a test of this crate.
    #[must_use]
    pub fn replayed_by(self, test_arguments: impl Into<String>) -> Sweep {
        Sweep { test_arguments: Some(test_arguments.into()), ..self }
    }

    /// Runs every case on the memory engine, on a paused clock.
    ///
    /// # Panics
    /// If called inside a runtime, if a case hangs, or if no case has the requested name.
    #[must_use]
    pub fn simulate(self) -> Report {
        self.simulate_with(None)
    }

    /// Like [`simulate`](Sweep::simulate), on a store that makes a mistake. Mistakes of the client are not supported.
    ///
    /// # Panics
    /// As for [`simulate`](Sweep::simulate).
    #[must_use]
    pub fn simulate_broken(self, broken: Broken) -> Report {
        self.simulate_with(Some(broken))
    }

    /// Runs sampled cases on a server. `route` starts a new proxy to the harness's server, and returns it with the URL
    /// that leads through it. The engine must accept the URL parameter `timeout`.
    ///
    /// # Panics
    /// If the server rejects a client, if a case hangs, or if no case has the requested name.
    ///
    /// # Cancel safety
    /// Cases that have started run to their end.
    pub async fn through_proxy(
        self,
        harness: Arc<dyn Harness>,
        route: impl Fn() -> (Proxy, String) + Send + Sync + 'static,
        open: Open,
    ) -> Report {
        let route: Route = Box::new(route);
        self.run(Stage::real(harness, Some((route, open)), TIMEOUT).await, CONCURRENT_CASES).await
    }

    /// Runs sampled cases on a store that has no connection, by holding the calls of its engine.
    ///
    /// # Panics
    /// If a case hangs, or if no case has the requested name.
    ///
    /// # Cancel safety
    /// Cases that have started run to their end.
    pub async fn without_proxy(self, harness: Arc<dyn Harness>) -> Report {
        self.run(Stage::real(harness, None, TIMEOUT).await, CONCURRENT_CASES).await
    }

    fn simulate_with(self, broken: Option<Broken>) -> Report {
        on_a_paused_clock(Sweep { samples: usize::MAX, ..self }.run(Stage::Simulated(broken), 1))
    }

    async fn run(self, stage: Stage, concurrency: usize) -> Report {
        let guarantees = stage.guarantees();
        let test_arguments = self.test_arguments.clone().unwrap_or_else(|| stage.test_arguments());
        let runner = Arc::new(Runner { stage, next_number: AtomicUsize::new(0) });
        if let Some(name) = &self.only {
            let case = Case::named(name, &guarantees).unwrap_or_else(|| panic!("no case is named {name}"));
            return Report {
                test_arguments,
                required: Vec::new(),
                results: vec![runner.run_case(case).await],
            };
        }
        let rehearsals = (0..REHEARSALS).map(|_| runner.play(None));
        let rehearsed: Vec<_> = stream::iter(rehearsals).buffered(concurrency).collect().await;
        let (mut results, counts): (Vec<_>, Vec<_>) = rehearsed.into_iter().unzip();
        let required = Write::required(&guarantees);
        let cases = self.cases(&usual_counts(&required, &counts), &runner.stage);
        let tasks = cases.into_iter().map(|case| {
            let runner = runner.clone();
            tokio::spawn(async move { runner.run_case(case).await })
        });
        let mut finished = stream::iter(tasks).buffer_unordered(concurrency);
        while let Some(result) = finished.next().await {
            results.push(result.unwrap_or_else(|failure| std::panic::resume_unwind(failure.into_panic())));
        }
        let mut report = Report { test_arguments, required, results };
        // On a busy machine, concurrent cases can time out before their write. Those writes get more attempts, one at a
        // time.
        for target in report.never_held() {
            for case in target.sample(&guarantees, self.seed, DEFAULT_SAMPLES) {
                if report.never_held().contains(&target) {
                    report.results.push(runner.run_case(case).await);
                }
            }
        }
        report
    }

    fn cases(&self, counts: &MessageCounts, stage: &Stage) -> Vec<Case> {
        let guarantees = stage.guarantees();
        let sample = |target: Target| {
            // The step matters most for a request that later ones overtake.
            let count = match target.hold {
                Hold::Request => self.samples,
                Hold::Reply | Hold::AllRequests => self.samples.div_ceil(3),
            };
            target.sample(&guarantees, self.seed, count)
        };
        Target::all(counts, stage.holds()).into_iter().flat_map(sample).collect()
    }
}

/// The required writes and those of every rehearsal, each with its smallest message count: retries only add messages.
fn usual_counts(required: &[Write], rehearsals: &[MessageCounts]) -> MessageCounts {
    // A periodic renewal falls into another step in each run.
    let is_repeatable = |write: &&Write| {
        write.call != Call::Renew && rehearsals.iter().all(|counts| counts.contains_key(*write))
    };
    let observed = rehearsals.iter().flat_map(|counts| counts.keys()).filter(is_repeatable);
    let with_count = |write: &Write| {
        let smallest = rehearsals.iter().filter_map(|counts| counts.get(write)).min().copied().unwrap_or(0);
        (*write, smallest.max(usize::from(required.contains(write))))
    };
    required.iter().chain(observed).map(with_count).collect()
}

struct Runner {
    stage: Stage,
    /// Gives each run its own keys.
    next_number: AtomicUsize,
}

impl Runner {
    /// Plays a case until its message was held, or a history is unsound.
    async fn run_case(&self, case: Case) -> CaseResult {
        let mut attempts = 0;
        loop {
            let (result, _) = self.play(Some(case)).await;
            attempts += 1;
            if result.delivery.is_some() || !result.verdict.is_sound() || attempts == MAX_ATTEMPTS {
                return result;
            }
        }
    }

    async fn play(&self, case: Option<Case>) -> (CaseResult, MessageCounts) {
        let keys = Keys::new(self.next_number.fetch_add(1, Ordering::Relaxed));
        let playing = async {
            let cast = self.stage.cast(case.map(|case| case.target), keys.bystander.clone()).await;
            let delivery = Scenario::new(&cast, keys).play(case).await;
            // An error means that the bystander lock stays until its TTL ends, which concerns no other case.
            let _ = cast.subject.clone().close().await;
            let verdict = judge_safety(&cast.recorder.history(), cast.subject.guarantees());
            (CaseResult { case, delivery, verdict }, cast.tap.counts())
        };
        let played = timeout(CASE_TIMEOUT, playing).await;
        played.unwrap_or_else(|_| panic!("{case:?} did not end within {CASE_TIMEOUT:?}"))
    }
}
