//! Liveness (R7, R13): every attempt succeeds or fails, and does so within a bound while no fault is active.
//!
//! - Every attempt ends, unless its client died.
//! - An attempt that starts while no fault is active gets no error, and ends within the run's maximum wait.
//! - No waiter sleeps while it could be admitted. Once the live waiters are compatible with the holders, the next grant
//!   must be known within one queue refresh interval plus some slack. Each dead waiter of the key adds three intervals.

use std::collections::{HashMap, HashSet};

use tenure::Key;
use tenure::engine::{Mode, Moment, Owner};

use super::exclusion::fits;
use super::{Attempt, Event, Expectations, History, Outcome, Violation, What};

/// Looks for an attempt that did not end in time, and for a waiter that was not admitted in time.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, expectations: &Expectations) -> Result<(), Violation> {
    every_attempt_ends(history, expectations)?;
    every_waiter_is_admitted(history, expectations)
}

fn every_attempt_ends(history: &History, expectations: &Expectations) -> Result<(), Violation> {
    let events = history.events();
    let max_wait = expectations.patience;
    let faults_end_at = events.iter().position(|event| event.what == What::Calm).unwrap_or(usize::MAX);
    // The index of the event that began each open attempt.
    let mut open: HashMap<Attempt, usize> = HashMap::new();
    let mut dead: HashSet<u32> = HashSet::new();
    for (at, event) in events.iter().enumerate() {
        let (attempt, outcome) = match &event.what {
            What::Died => {
                dead.insert(event.client);
                continue;
            }
            What::AcquireBegins { attempt, .. } | What::ConversionBegins { attempt, .. } => {
                open.insert(*attempt, at);
                continue;
            }
            What::Acquired { attempt, .. } => (attempt, None),
            What::AcquireEnds { attempt, outcome } => (attempt, Some(outcome)),
            _ => continue,
        };
        let Some(begun) = open.remove(attempt).filter(|begun| *begun > faults_end_at) else { continue };
        let waited = event.at.since(events[begun].at);
        let what = match outcome {
            Some(_) if dead.contains(&event.client) => continue,
            Some(Outcome::Failed(error) | Outcome::Unknown(error)) => format!("failed: {error}"),
            _ if waited > max_wait => format!("took {waited:?}, but the maximum wait is {max_wait:?}"),
            _ => continue,
        };
        return Err(Violation::new(at, format!("while no fault was active, an attempt {what}")));
    }
    let Some(at) = open.into_values().filter(|at| !dead.contains(&events[*at].client)).min() else {
        return Ok(());
    };
    let client = events[at].client;
    Err(Violation::new(at, format!("an attempt of client {client} was neither served nor notified")))
}

/// What is known of one key's queue.
#[derive(Default)]
struct KeyState {
    /// The mode of each acquisition's last acquire request.
    modes: HashMap<Owner, Mode>,
    /// The waiters, and their clients.
    waiting: HashMap<Owner, u32>,
    holding: HashMap<Owner, Mode>,
    /// Owners that stopped waiting: a late reply does not make them wait again.
    stopped_waiting: HashSet<Owner>,
    /// Owners that released: a late reply does not make them hold again.
    gone: HashSet<Owner>,
    /// Since when a waiter could have been admitted, and the index of that event.
    free: Option<(Moment, usize)>,
}

impl KeyState {
    fn apply(&mut self, event: &Event) {
        match &event.what {
            What::ClaimBegins { owner, mode } => {
                self.modes.insert(*owner, *mode);
            }
            What::Queued { owner, .. } if !self.stopped_waiting.contains(owner) => {
                self.waiting.insert(*owner, event.client);
            }
            What::Granted { owner } if !self.gone.contains(owner) => {
                self.stops_waiting(*owner);
                self.holding.insert(*owner, self.mode_of(owner));
                self.free = None;
            }
            What::Gone { owner } | What::Given { owner, .. } => {
                self.stops_waiting(*owner);
                self.holding.remove(owner);
                self.gone.insert(*owner);
            }
            What::GiveBegins { owner } => self.stops_waiting(*owner),
            _ => {}
        }
    }

    fn mode_of(&self, owner: &Owner) -> Mode {
        self.modes.get(owner).copied().unwrap_or(Mode::Exclusive)
    }

    fn stops_waiting(&mut self, owner: Owner) {
        self.waiting.remove(&owner);
        self.stopped_waiting.insert(owner);
    }

    /// Returns whether the head of the queue can be admitted, whichever waiter that is.
    fn can_admit(&self, dead: &HashSet<u32>) -> bool {
        let is_compatible = |owner| fits(self.mode_of(owner), self.holding.values().copied());
        self.waiting.values().any(|client| !dead.contains(client)) && self.waiting.keys().all(is_compatible)
    }
}

fn every_waiter_is_admitted(history: &History, expectations: &Expectations) -> Result<(), Violation> {
    let mut keys: HashMap<&Key, KeyState> = HashMap::new();
    let mut dead: HashSet<u32> = HashSet::new();
    let mut is_fault_free = false;
    for (at, event) in history.events().iter().enumerate() {
        if is_fault_free {
            check_overdue(&keys, &dead, event.at, expectations)?;
        }
        is_fault_free |= event.what == What::Calm;
        if event.what == What::Died {
            dead.insert(event.client);
        }
        let Some(key) = &event.key else { continue };
        let state = keys.entry(key).or_default();
        state.apply(event);
        state.free =
            (is_fault_free && state.can_admit(&dead)).then_some(state.free.unwrap_or((event.at, at)));
    }
    Ok(())
}

fn check_overdue(
    keys: &HashMap<&Key, KeyState>,
    dead: &HashSet<u32>,
    now: Moment,
    expectations: &Expectations,
) -> Result<(), Violation> {
    for (key, state) in keys {
        let Some((since, at)) = state.free else { continue };
        let dead_waiters = state.waiting.values().filter(|client| dead.contains(client)).count();
        let limit = expectations.refresh * (1 + 3 * u32::try_from(dead_waiters).unwrap_or(u32::MAX))
            + expectations.slack;
        let free = now.since(since);
        if free > limit {
            let what = format!(
                "{key:?} could be granted at {since:?}, but no waiter knows of a grant {free:?} later; \
                 {dead_waiters} dead waiters allow {limit:?}"
            );
            return Err(Violation::new(at, what));
        }
    }
    Ok(())
}
