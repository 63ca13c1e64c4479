//! A try reports a busy lock only if somebody else was in its way.

use std::collections::{BTreeMap, HashMap, HashSet};

use tenure::engine::{Mode, Moment, Owner};
use tenure_lab::judge::{Annotation, Attempt, Event, Outcome, What, fits};

use super::{Evidence, Violation};
use crate::wire::store::Role;

/// Looks for a try that was turned away from a key that it could have had.
pub(super) fn false_busy(evidence: &Evidence<'_>) -> Option<Violation> {
    let events = evidence.history.events();
    // A job that is skipped also ends as busy.
    let jobs: HashSet<Attempt> = evidence.history.annotations().iter().filter_map(job_attempt).collect();
    let busy_tries: HashSet<Attempt> =
        events.iter().filter_map(busy_attempt).filter(|attempt| !jobs.contains(attempt)).collect();
    let mut modes = HashMap::new();
    for (index, event) in events.iter().enumerate() {
        match event.what {
            // A writer that became a reader still counts as a writer.
            What::ClaimBegins { owner, mode } => _ = modes.entry(owner).or_insert(mode),
            What::AcquireEnds { attempt, outcome: Outcome::Busy } if busy_tries.contains(&attempt) => {
                let is_own = |other: &&Event| other.client == event.client && other.key == event.key;
                let own: Vec<&Event> = events[..=index].iter().filter(is_own).collect();
                if let Some(attempt) = Try::read(attempt, &own, &busy_tries)
                    && !attempt.was_blocked(evidence, event, &modes)
                {
                    let Event { client, key, .. } = event;
                    let what =
                        format!("client {client} found {:?} busy, but nobody was in its way", key.as_ref()?);
                    return Some((event.at, what));
                }
            }
            _ => {}
        }
    }
    None
}

fn job_attempt(annotation: &Annotation) -> Option<Attempt> {
    if let Annotation::Job { attempt, .. } = annotation { Some(*attempt) } else { None }
}

fn busy_attempt(event: &Event) -> Option<Attempt> {
    if let What::AcquireEnds { attempt, outcome: Outcome::Busy } = event.what { Some(attempt) } else { None }
}

/// A try during which no other task of its client used the key, except for tries that found it busy too.
struct Try {
    mode: Mode,
    /// When it began. What was in the way of an earlier request does not count.
    since: Moment,
    /// The owners of its requests that failed with an unknown outcome, and when they did.
    failed: HashMap<Owner, Moment>,
}

impl Try {
    /// Reads a try from its client's events for its key, up to its end. `None` if another task may have been in its
    /// way.
    fn read(attempt: Attempt, events: &[&Event], busy_tries: &HashSet<Attempt>) -> Option<Try> {
        let begins =
            |event: &&Event| matches!(event.what, What::AcquireBegins { attempt: id, .. } if id == attempt);
        let (before, during) = events.split_at(events.iter().position(begins)?);
        let What::AcquireBegins { mode, .. } = during[0].what else { return None };
        let mut users = HashSet::new();
        let mut unanswered = HashSet::new();
        for event in before {
            match event.what {
                What::AcquireBegins { attempt, .. } => _ = users.insert(attempt),
                What::AcquireEnds { attempt, .. } => _ = users.remove(&attempt),
                What::Acquired { attempt: ended, lease: begun, .. }
                | What::ConversionBegins { lease: ended, attempt: begun, .. } => {
                    users.remove(&ended);
                    users.insert(begun);
                }
                What::ReleaseBegins { lease } => _ = users.remove(&lease),
                What::ClaimBegins { owner, .. } => _ = unanswered.insert(owner),
                What::Granted { owner }
                | What::Queued { owner, .. }
                | What::Gone { owner }
                | What::ClaimUnknown { owner, .. } => _ = unanswered.remove(&owner),
                _ => {}
            }
        }
        let mut failed = HashMap::new();
        for event in &during[1..] {
            match event.what {
                What::AcquireBegins { attempt, .. } => _ = users.insert(attempt),
                What::ClaimUnknown { owner, .. } if !unanswered.contains(&owner) => {
                    failed.insert(owner, event.at);
                }
                _ => {}
            }
        }
        if !users.is_empty() {
            // The failed requests may be those of the other tries.
            failed.clear();
        }
        users.is_subset(busy_tries).then_some(Try { mode, since: during[0].at, failed })
    }

    /// Whether the store had a waiter, or holders that do not admit the try, at some time before its `end`.
    fn was_blocked(&self, evidence: &Evidence<'_>, end: &Event, modes: &HashMap<Owner, Mode>) -> bool {
        let Some(key) = &end.key else { return true };
        let mut holders = BTreeMap::new();
        for span in evidence.ledger.entries_between(key, self.since, end.at) {
            // The try can undo its own failed request, unless that arrives late.
            if self.failed.get(&span.id.owner).is_some_and(|failed_at| span.from <= *failed_at) {
                continue;
            }
            if span.id.role == Role::Waiter {
                return true;
            }
            holders.insert(span.id.owner, modes.get(&span.id.owner).copied().unwrap_or(Mode::Exclusive));
        }
        !fits(self.mode, holders.into_values())
    }
}
