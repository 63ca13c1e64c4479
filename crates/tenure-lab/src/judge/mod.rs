//! The history checker, which tests a recorded run against Tenure's invariants.
//!
//! A [`History`] records what the clients requested, received and did, with start and end times. An unknown outcome is
//! never treated as a success or a failure. Each invariant has its own module. The simulator, the suite and
//! `tenure torture` all use this checker. To use it with another engine:
//!
//! 1. Wrap each client's engine in [`Watched`], which records its requests and replies.
//! 2. Let the tasks record their grants, writes and losses with a [`Recorder`].
//! 3. Call [`judge`] with the history and with [`Expectations`] that match the engine's guarantees.

mod annotation;
pub mod errors_are_outages;
pub mod exclusion;
pub mod fifo;
pub mod gone_is_gone;
pub mod history;
pub mod late_holders;
pub mod leases;
pub mod linearizable;
pub mod loss_told;
pub mod no_herd;
pub mod no_stale_write;
pub mod nothing_left;
pub mod replication_runs;
pub mod run_once;
pub mod saved;
pub mod served;
pub mod tokens_grow;
mod watched;

use std::fmt;
use std::time::Duration;

pub use self::annotation::Annotation;
pub use self::exclusion::fits;
pub use self::history::{Attempt, Event, History, LeaseId, MachineClock, Outcome, Recorder, What};
pub use self::watched::Watched;

/// The guarantees and timing parameters against which a run is checked.
#[derive(Clone, Debug)]
pub struct Expectations {
    /// Whether waiters must be served in FIFO order. This is the engine's guarantee, unless the run violates its
    /// assumptions.
    pub fifo: bool,
    /// The longest TTL that the run uses.
    pub term: Duration,
    /// The queue refresh interval for that TTL.
    pub refresh: Duration,
    /// The timeout of one request.
    pub request_limit: Duration,
    /// How long a handoff may take while no fault is active, in addition to the delays that the waiting rule (R7)
    /// allows.
    pub slack: Duration,
    /// The maximum wait while no fault is active.
    pub patience: Duration,
    /// How many waiters a departure may wake without admitting them. This is 0 for an engine that hands locks off.
    pub woken_in_vain: usize,
}

/// A violation of an invariant in a history.
#[derive(Clone, Debug)]
pub struct Violation {
    /// The invariant that does not hold.
    pub invariant: &'static str,
    /// A description of the violation.
    pub what: String,
    /// The index of the event that shows it.
    pub at: usize,
}

impl Violation {
    pub(crate) fn new(at: usize, what: impl Into<String>) -> Violation {
        Violation { invariant: "", what: what.into(), at }
    }
}

/// The result of checking a history.
#[derive(Clone, Debug)]
pub enum Verdict {
    /// Every invariant holds.
    Sound,
    /// An invariant is violated.
    Unsound {
        /// The first violation.
        violation: Violation,
        /// The events around it that concern the same key.
        around: Vec<Event>,
    },
}

impl Verdict {
    /// Whether every invariant holds.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        matches!(self, Verdict::Sound)
    }

    /// The invariant that does not hold.
    #[must_use]
    pub fn violated(&self) -> Option<&'static str> {
        match self {
            Verdict::Sound => None,
            Verdict::Unsound { violation, .. } => Some(violation.invariant),
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Verdict::Unsound { violation, around } = self else { return f.write_str("sound") };
        writeln!(f, "{} does not hold: {}", violation.invariant, violation.what)?;
        for event in around {
            writeln!(f, "  {event}")?;
        }
        Ok(())
    }
}

/// One invariant: a name, and the function that looks for a violation.
pub type Invariant = (&'static str, fn(&History, &Expectations) -> Result<(), Violation>);

/// All invariants.
pub const INVARIANTS: &[Invariant] = &[
    ("tokens_grow", tokens_grow::check),
    ("exclusion", exclusion::check),
    ("no_stale_write", no_stale_write::check),
    ("linearizable", linearizable::check),
    ("loss_told", loss_told::check),
    ("fifo", fifo::check),
    ("served", served::check),
    ("gone_is_gone", gone_is_gone::check),
    ("nothing_left", nothing_left::check),
    ("no_herd", no_herd::check),
    ("run_once", run_once::check),
    ("errors_are_outages", errors_are_outages::check),
    ("replication_runs", replication_runs::check),
];

/// How many events before and after a violation are shown.
const CONTEXT_EVENTS: usize = 24;

/// Checks a history against all invariants, and reports the earliest violation.
#[must_use]
pub fn judge(history: &History, expectations: &Expectations) -> Verdict {
    judge_only(history, expectations, |_| true)
}

/// Like [`judge`], but checks only the invariants whose names are wanted.
pub(crate) fn judge_only(
    history: &History,
    expectations: &Expectations,
    is_wanted: impl Fn(&str) -> bool,
) -> Verdict {
    let found = INVARIANTS.iter().filter(|(name, _)| is_wanted(name)).filter_map(|(invariant, check)| {
        check(history, expectations).err().map(|violation| Violation { invariant, ..violation })
    });
    let Some(violation) = found.min_by_key(|violation| violation.at) else { return Verdict::Sound };
    let around = around(history, violation.at);
    Verdict::Unsound { violation, around }
}

fn around(history: &History, at: usize) -> Vec<Event> {
    let events = history.events();
    let Some(center) = events.get(at) else { return Vec::new() };
    let concerns = |event: &&Event| event.key.is_none() || center.key.is_none() || event.key == center.key;
    let mut before: Vec<Event> =
        events[..at].iter().rev().filter(concerns).take(CONTEXT_EVENTS).cloned().collect();
    before.reverse();
    before.push(center.clone());
    before.extend(events[at + 1..].iter().filter(concerns).take(CONTEXT_EVENTS / 4).cloned());
    before
}
