//! Every attempt is served or fails, and in the calm part of a run within a stated time (R7, R13).
//!
//! - Every attempt ends, except those of clients that died.
//! - An attempt that begins when nothing is broken gets no error, and ends within the run's patience.
//! - No waiter sleeps that could enter: when the living waiters fit beside the holders, the next grant is known within `H` and
//!   some slack, plus `3 H` for each dead waiter of the key.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tenure::engine::Mode;
use tenure::{Key, Moment, Owner};

use super::exclusion::fits;
use super::{Attempt, Event, Expectations, History, Outcome, Violation, What};

/// Looks for an attempt or a waiter that was forgotten.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, expectations: &Expectations) -> Result<(), Violation> {
    every_attempt_ends(history, expectations)?;
    every_key_goes_on(history, expectations)
}

fn every_attempt_ends(history: &History, expectations: &Expectations) -> Result<(), Violation> {
    let mut open: HashMap<Attempt, (usize, u32, bool)> = HashMap::new();
    let mut dead: HashSet<u32> = HashSet::new();
    let mut calm = false;
    for (at, event) in history.events().iter().enumerate() {
        match &event.what {
            What::Calm => calm = true,
            What::Died => {
                dead.insert(event.client);
            }
            What::AcquireBegins { attempt, .. } | What::ConversionBegins { attempt, .. } => {
                open.insert(*attempt, (at, event.client, calm));
            }
            What::Acquired { attempt, .. } => {
                in_time(history, at, open.remove(attempt), expectations)?;
            }
            What::AcquireEnds { attempt, outcome } => {
                let attempt = open.remove(attempt);
                let alive = !dead.contains(&event.client);
                if let (Outcome::Failed(error) | Outcome::Unknown(error), Some((_, _, true)), true) =
                    (outcome, attempt, alive)
                {
                    let what = format!("nothing is broken, and an attempt failed: {error}");
                    return Err(Violation::new(at, what));
                }
                if alive {
                    in_time(history, at, attempt, expectations)?;
                }
            }
            _ => {}
        }
    }
    let forgotten = open.values().filter(|(_, client, _)| !dead.contains(client)).min();
    match forgotten {
        None => Ok(()),
        Some((at, client, _)) => {
            Err(Violation::new(*at, format!("an attempt of client {client} was neither served nor notified")))
        }
    }
}

fn in_time(
    history: &History,
    at: usize,
    attempt: Option<(usize, u32, bool)>,
    expectations: &Expectations,
) -> Result<(), Violation> {
    let Some((begun, _, true)) = attempt else { return Ok(()) };
    let events = history.events();
    let waited = events[at].at.since(events[begun].at);
    if waited <= expectations.patience {
        return Ok(());
    }
    let what =
        format!("nothing is broken, and an attempt took {waited:?}; patience is {:?}", expectations.patience);
    Err(Violation::new(at, what))
}

/// What is known of one key's queue.
#[derive(Default)]
struct KeyState {
    /// The mode of each acquisition's last claim.
    modes: HashMap<Owner, Mode>,
    /// The waiters, and their clients.
    waiting: HashMap<Owner, u32>,
    holding: HashMap<Owner, Mode>,
    /// Owners that stopped waiting: a late reply does not make them wait again.
    over: HashSet<Owner>,
    /// Owners that released: a late reply does not make them hold again.
    gone: HashSet<Owner>,
    /// Since when the key could go on, and the event that says so.
    free: Option<(Moment, usize)>,
}

impl KeyState {
    fn take_in(&mut self, event: &Event) {
        match &event.what {
            What::ClaimBegins { owner, mode } => {
                self.modes.insert(*owner, *mode);
            }
            What::Queued { owner, .. } if !self.over.contains(owner) => {
                self.waiting.insert(*owner, event.client);
            }
            What::Granted { owner } if !self.gone.contains(owner) => {
                self.stops_waiting(*owner);
                let mode = self.modes.get(owner).copied().unwrap_or(Mode::Exclusive);
                self.holding.insert(*owner, mode);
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

    fn stops_waiting(&mut self, owner: Owner) {
        self.waiting.remove(&owner);
        self.over.insert(owner);
    }

    /// Whether the head of the queue can enter, whichever waiter that is.
    fn could_go_on(&self, dead: &HashSet<u32>) -> bool {
        let enters = |owner: &Owner| {
            let mode = self.modes.get(owner).copied().unwrap_or(Mode::Exclusive);
            fits(mode, self.holding.values().copied())
        };
        self.waiting.values().any(|client| !dead.contains(client)) && self.waiting.keys().all(enters)
    }
}

fn every_key_goes_on(history: &History, expectations: &Expectations) -> Result<(), Violation> {
    let mut keys: HashMap<&Key, KeyState> = HashMap::new();
    let mut dead: HashSet<u32> = HashSet::new();
    let mut calm = false;
    for (at, event) in history.events().iter().enumerate() {
        if calm {
            overdue(&keys, &dead, event.at, expectations)?;
        }
        calm |= event.what == What::Calm;
        if event.what == What::Died {
            dead.insert(event.client);
        }
        let Some(key) = &event.key else { continue };
        let state = keys.entry(key).or_default();
        state.take_in(event);
        match calm && state.could_go_on(&dead) {
            true => state.free.get_or_insert((event.at, at)),
            false => {
                state.free = None;
                continue;
            }
        };
    }
    Ok(())
}

fn overdue(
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
        let free: Duration = now.since(since);
        if free > limit {
            let what = format!(
                "{key:?} could go on at {since:?}, and no waiter knows of a grant {free:?} later; \
                 {dead_waiters} dead waiters allow {limit:?}"
            );
            return Err(Violation::new(at, what));
        }
    }
    Ok(())
}
