//! The sweep over pairs of messages, with a TTL below the request timeout.
//!
//! A message that is late but not timed out is still trusted, although the lock that it reports may have expired. A
//! case holds two requests, replies or pushes of the subject at the same time, and delivers them in either order.
//! Messages are chosen by their kind and number, so the sweep knows nothing about a store's commands.
//!
//! A case is named `SCENE/VARIANT/FIRST/SECOND/DELAY/ORDER`. For example, `Receive/Mutex/Push0/Request1/Long/Reversed`
//! holds the notification of a handoff and the second request after it. It waits for longer than the TTL, and delivers
//! the request first.

mod case;
mod play;
mod scene;
mod traps;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tenure::Key;
use tenure_lab::judge::Verdict;
use tenure_lab::proxy::Proxy;
use tokio::time::timeout;

use self::case::{Case, Hold, has_pushes};
use self::play::Play;
use super::report::{judge_safety, write_failures};
use super::stage::{Open, Route, Stage};
use super::{CASE_TIMEOUT, CONCURRENT_CASES, Sweep};
use crate::harness::Harness;

/// The subject's request timeout. Even the half of it that etcd's renewals get is longer than any message is held.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How many cases are added for a kind of message that no case has held together with another.
const MAX_EXTRA_CASES: usize = 30;

impl Sweep {
    /// Runs `count` cases that hold two messages. The other arguments are those of
    /// [`through_proxy`](Sweep::through_proxy).
    ///
    /// # Panics
    /// If the server rejects a client, if a case hangs, or if no case has the requested name.
    ///
    /// # Cancel safety
    /// Cases that have started run to their end.
    pub async fn pairs(
        self,
        count: usize,
        harness: Arc<dyn Harness>,
        route: impl Fn() -> (Proxy, String) + Send + Sync + 'static,
        open: Open,
    ) -> PairReport {
        let route: Route = Box::new(route);
        let stage = Arc::new(Stage::real(harness, Some((route, open)), TIMEOUT).await);
        let guarantees = stage.guarantees();
        let test_arguments = self.test_arguments.unwrap_or_else(|| stage.test_arguments() + "_pairs");
        let mut cases = Case::shuffled(&guarantees, self.seed).into_iter().enumerate();
        if let Some(name) = &self.only {
            let named = cases.find(|(_, case)| case.to_string() == *name);
            let (number, case) = named.unwrap_or_else(|| panic!("no case is named {name}"));
            let results = vec![run_case(stage, number, case).await];
            return PairReport { test_arguments, required: Vec::new(), results };
        }
        let sample = cases.by_ref().take(count);
        let tasks = sample.map(|(number, case)| tokio::spawn(run_case(stage.clone(), number, case)));
        let results = stream::iter(tasks)
            .buffer_unordered(CONCURRENT_CASES)
            .map(|result| result.unwrap_or_else(|failure| std::panic::resume_unwind(failure.into_panic())))
            .collect()
            .await;
        let mut required = vec![Hold::Request, Hold::Reply];
        required.extend(has_pushes(&guarantees).then_some(Hold::Push));
        let mut report = PairReport { test_arguments, required, results };
        // On a busy machine, a case can miss its messages. Their kinds get more cases, one at a time.
        for hold in report.never_held() {
            for (number, case) in cases.by_ref().filter(|(_, case)| case.holds(hold)).take(MAX_EXTRA_CASES) {
                if report.times_held(hold) > 0 {
                    break;
                }
                report.results.push(run_case(stage.clone(), number, case).await);
            }
        }
        report
    }
}

/// `number` gives the case its own keys.
async fn run_case(stage: Arc<Stage>, number: usize, case: Case) -> CaseResult {
    let key = |name: &str| Key::new(format!("pair-{number}-{name}")).expect("the key is valid");
    let playing = async {
        let bystander = key("bystander");
        let cast = stage.cast(None, bystander.clone()).await;
        let held_both = Play::new(&cast, case, key("lock")).run(&bystander).await;
        // An error means that the bystander lock stays until its TTL ends, which concerns no other case.
        let _ = cast.subject.clone().close().await;
        let verdict = judge_safety(&cast.recorder.history(), cast.subject.guarantees());
        CaseResult { case, held_both, verdict }
    };
    let played = timeout(CASE_TIMEOUT, playing).await;
    played.unwrap_or_else(|_| panic!("{case} did not end within {CASE_TIMEOUT:?}"))
}

#[derive(Debug)]
struct CaseResult {
    case: Case,
    held_both: bool,
    verdict: Verdict,
}

/// The result of [`Sweep::pairs`]. Its `Display` has a summary, each failure, and the command that replays it.
#[derive(Debug)]
pub struct PairReport {
    test_arguments: String,
    /// Empty if only one case was run.
    required: Vec<Hold>,
    results: Vec<CaseResult>,
}

impl PairReport {
    /// Whether every history is sound, and every kind of message was held together with another message.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.violated().is_empty() && self.never_held().is_empty()
    }

    /// The violated invariant of each case that failed.
    #[must_use]
    pub fn violated(&self) -> Vec<&'static str> {
        self.results.iter().filter_map(|result| result.verdict.violated()).collect()
    }

    fn times_held(&self, hold: Hold) -> usize {
        self.results.iter().filter(|result| result.held_both && result.case.holds(hold)).count()
    }

    fn never_held(&self) -> Vec<Hold> {
        self.required.iter().copied().filter(|hold| self.times_held(*hold) == 0).collect()
    }
}

impl fmt::Display for PairReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} cases: {} held two messages concurrently ({} with a request, {} with a reply, {} with a push, {} with a freeze)",
            self.results.len(),
            self.results.iter().filter(|result| result.held_both).count(),
            self.times_held(Hold::Request),
            self.times_held(Hold::Reply),
            self.times_held(Hold::Push),
            self.times_held(Hold::Freeze),
        )?;
        let never_held = self.never_held();
        if !never_held.is_empty() {
            writeln!(f, "these kinds were never held together with another message: {never_held:?}")?;
        }
        let verdicts = self.results.iter().map(|result| (Some(result.case), &result.verdict));
        write_failures(f, verdicts, &self.test_arguments)
    }
}
