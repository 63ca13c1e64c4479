//! The verdict on each case, and on a whole sweep.

use std::fmt;
use std::time::Duration;

use tenure::Guarantees;
use tenure::engine::refresh_interval;
use tenure_lab::judge::{Event, Expectations, History, INVARIANTS, Verdict, Violation};
use tenure_lab::proxy::{Delivery, Direction};

use super::case::{Case, Hold, Target, Write};
use super::{TIMEOUT, extended_ttl, ttl};

/// The invariants that concern speed or the order of waiters, which a stalled connection or a busy machine may break.
const NOT_ABOUT_SAFETY: [&str; 4] = ["loss_told", "fifo", "served", "no_herd"];
/// How many failures are shown with their history.
const HISTORIES_SHOWN: usize = 2;

/// Checks a history against the safety invariants. The verdict has all events of the violation's key, since a history
/// is short.
pub(super) fn judge_safety(history: &History, guarantees: &Guarantees) -> Verdict {
    let expectations = Expectations {
        fifo: false,
        term: extended_ttl(guarantees),
        refresh: refresh_interval(ttl(guarantees)),
        request_limit: TIMEOUT,
        slack: Duration::ZERO,
        patience: Duration::ZERO,
        woken_in_vain: 0,
    };
    let invariants = INVARIANTS.iter().filter(|(invariant, _)| !NOT_ABOUT_SAFETY.contains(invariant));
    let violations = invariants.filter_map(|(invariant, check)| {
        check(history, &expectations).err().map(|violation| Violation { invariant, ..violation })
    });
    let Some(violation) = violations.min_by_key(|violation| violation.at) else { return Verdict::Sound };
    let key = history.events().get(violation.at).and_then(|event| event.key.as_ref());
    let is_relevant = |event: &&Event| key.is_none() || event.key.is_none() || event.key.as_ref() == key;
    let around = history.events().iter().filter(is_relevant).cloned().collect();
    Verdict::Unsound { violation, around }
}

/// How a case ended.
#[derive(Debug)]
pub(super) struct CaseResult {
    /// `None` for a rehearsal.
    pub(super) case: Option<Case>,
    /// `None` if nothing was held past the timeout, so that the case proves nothing.
    pub(super) delivery: Option<Delivery>,
    pub(super) verdict: Verdict,
}

/// The result of a [`Sweep`](super::Sweep). Its `Display` has a summary, each failure, and the command that replays it.
#[derive(Debug)]
pub struct Report {
    pub(super) test_arguments: String,
    /// Empty if only one case was run.
    pub(super) required: Vec<Write>,
    pub(super) results: Vec<CaseResult>,
}

impl Report {
    /// Whether every history is sound, every kind of write was held, and the store has answered a late request.
    #[must_use]
    pub fn passed(&self) -> bool {
        // A single case may hold a message whose receiver closes the connection before the delivery.
        let is_delivered = |(case, delivery): (Case, Delivery)| {
            self.required.is_empty() || (case.target.hold != Hold::Reply && delivery.answered > 0)
        };
        let was_delivered = self.deliveries().any(is_delivered);
        self.violated().is_empty() && self.never_held().is_empty() && was_delivered
    }

    /// The violated invariant of each case that failed.
    #[must_use]
    pub fn violated(&self) -> Vec<&'static str> {
        self.results.iter().filter_map(|result| result.verdict.violated()).collect()
    }

    fn deliveries(&self) -> impl Iterator<Item = (Case, Delivery)> {
        self.results.iter().filter_map(|result| result.case.zip(result.delivery))
    }

    /// The required requests and replies that no case has held, each as its first message.
    pub(super) fn never_held(&self) -> Vec<Target> {
        let mut missing = Vec::new();
        for &write in &self.required {
            for hold in [Hold::Request, Hold::Reply] {
                let mut targets = self.deliveries().map(|(case, _)| case.target);
                if !targets.any(|target| target.write == write && target.hold == hold) {
                    missing.push(Target { write, message: 0, hold });
                }
            }
        }
        missing
    }

    fn summarize(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_request = |(case, _): &(Case, Delivery)| case.target.hold.direction() == Direction::Request;
        let requests: Vec<Delivery> =
            self.deliveries().filter(is_request).map(|(_, delivery)| delivery).collect();
        let held = self.deliveries().count();
        let cases = self.results.iter().filter(|result| result.case.is_some()).count();
        writeln!(
            f,
            "{cases} cases: {} held a request ({} reached the store, {} were answered), {} held a reply, {} held nothing",
            requests.len(),
            requests.iter().filter(|delivery| delivery.sent > 0).count(),
            requests.iter().filter(|delivery| delivery.answered > 0).count(),
            held - requests.len(),
            cases - held,
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.summarize(f)?;
        let never_held: Vec<String> = self.never_held().iter().map(Target::to_string).collect();
        if !never_held.is_empty() {
            writeln!(f, "these writes were never held: {}", never_held.join(", "))?;
        }
        let verdicts = self.results.iter().map(|result| (result.case, &result.verdict));
        write_failures(f, verdicts, &self.test_arguments)
    }
}

/// Writes each unsound verdict, and the command that replays its case. A rehearsal has no case.
pub(super) fn write_failures<'a>(
    f: &mut fmt::Formatter<'_>,
    verdicts: impl Iterator<Item = (Option<impl fmt::Display>, &'a Verdict)>,
    test_arguments: &str,
) -> fmt::Result {
    for (index, (case, verdict)) in verdicts.filter(|(_, verdict)| !verdict.is_sound()).enumerate() {
        let name = case.as_ref().map_or_else(|| "rehearsal".to_owned(), ToString::to_string);
        let verdict = verdict.to_string();
        let lines = if index < HISTORIES_SHOWN { usize::MAX } else { 1 };
        writeln!(f, "{name}: {}", verdict.lines().take(lines).collect::<Vec<_>>().join("\n"))?;
        let variable = case.map(|case| format!("TENURE_LATE_CASE={case} ")).unwrap_or_default();
        writeln!(f, "replay: {variable}cargo test {test_arguments} -- --exact")?;
    }
    Ok(())
}
