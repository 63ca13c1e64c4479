//! A run-once job runs at most once per tick. If failed runs are retried, it does not run again after a successful run.
//! It is skipped only because of another run.
//!
//! Runs are ordered by their fencing tokens, because a paused process may report its run late.

use std::collections::{BTreeMap, HashMap, HashSet};

use tenure::Key;

use super::leases::{Lease, leases};
use super::{Annotation, Attempt, Expectations, History, Outcome, Violation, What};

/// An attempt to run a job.
struct Request<'a> {
    key: &'a Key,
    client: u32,
    tick: u64,
    retry_failed: bool,
    succeeded: bool,
    end: End,
}

/// How an attempt has ended, with the index of that event.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Unknown,
    Ran,
    Skipped(usize),
    NotStarted(usize),
}

/// The attempts, by the index of the event that began them.
type Requests<'a> = BTreeMap<usize, Request<'a>>;

/// Looks for a job that ran twice, or was skipped without a reason.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    let requests = requests(history);
    if requests.is_empty() {
        return Ok(());
    }
    check_runs(history, &requests)?;
    check_skips(&requests)
}

fn check_runs(history: &History, requests: &Requests<'_>) -> Result<(), Violation> {
    let mut runs: HashMap<(&Key, u64), Vec<Lease>> = HashMap::new();
    for lease in leases(history) {
        let Some(request) = requests.get(&lease.asked_at) else { continue };
        let others = runs.entry((request.key, request.tick)).or_default();
        for other in others.iter() {
            let (first, second) = if other.token <= lease.token { (other, &lease) } else { (&lease, other) };
            if !requests[&second.asked_at].retry_failed || requests[&first.asked_at].succeeded {
                let what = format!(
                    "tick {} of the job {:?} ran twice: on client {} with token {}, and on client {} with token {}",
                    request.tick, request.key, first.client, first.token, second.client, second.token
                );
                return Err(Violation::new(lease.acquired_at, what));
            }
        }
        others.push(lease);
    }
    Ok(())
}

fn check_skips(requests: &Requests<'_>) -> Result<(), Violation> {
    let mut by_tick: HashMap<&Key, BTreeMap<(u64, usize), &Request<'_>>> = HashMap::new();
    for (began, request) in requests.iter().filter(|(_, request)| !matches!(request.end, End::Skipped(_))) {
        by_tick.entry(request.key).or_default().insert((request.tick, *began), request);
    }
    for (began, skip) in requests {
        let End::Skipped(ended) = skip.end else { continue };
        let is_reason = |other: &Request<'_>| match other.end {
            End::Ran | End::Unknown => true,
            // Only a success ends the retries of a tick.
            _ if skip.retry_failed && other.tick == skip.tick => false,
            // Other clients cannot tell a run that could not be withdrawn from one that has died.
            End::NotStarted(at) => other.client != skip.client || at > *began,
            End::Skipped(_) => false,
        };
        let mut candidates = by_tick.get(skip.key).into_iter().flat_map(|runs| runs.range((skip.tick, 0)..));
        let has_reason = candidates.any(|((_, other_began), other)| *other_began < ended && is_reason(other));
        if !has_reason && !is_for_withdrawn_run(requests, skip, ended) {
            let Request { client, tick, key, .. } = skip;
            let what = format!("client {client} skipped tick {tick} of the job {key:?}, which had not run");
            return Err(Violation::new(ended, what));
        }
    }
    Ok(())
}

/// Another client may have recorded the start of this tick or a later one, withdrawn it after a fault, and tried again
/// within the same call. If a third call ran that client's tick first, that client has skipped too.
fn is_for_withdrawn_run(requests: &Requests<'_>, skip: &Request<'_>, ended: usize) -> bool {
    let of_same_job_before = |index: usize| {
        let earlier = requests.range(..index).map(|(_, other)| other);
        earlier.filter(|other| other.key == skip.key)
    };
    // Only a success ends the retries of a tick.
    let could_cause_skip =
        |other: &Request<'_>| other.tick > skip.tick || (other.tick == skip.tick && !skip.retry_failed);
    let has_yielded_to_a_run = |other: &Request<'_>| match other.end {
        End::Skipped(at) => {
            of_same_job_before(at).any(|third| third.tick == other.tick && third.end == End::Ran)
        }
        _ => false,
    };
    of_same_job_before(ended)
        .filter(|other| other.client != skip.client && could_cause_skip(other))
        .any(has_yielded_to_a_run)
}

fn requests(history: &History) -> Requests<'_> {
    let mut jobs: HashMap<Attempt, (u64, bool)> = HashMap::new();
    let mut succeeded: HashSet<Attempt> = HashSet::new();
    for annotation in history.annotations() {
        if let Annotation::Job { attempt, tick, retry_failed } = annotation {
            jobs.insert(*attempt, (*tick, *retry_failed));
        } else if let Annotation::JobSucceeded { attempt } = annotation {
            succeeded.insert(*attempt);
        }
    }
    let mut ends: HashMap<Attempt, End> = HashMap::new();
    for (at, event) in history.events().iter().enumerate() {
        match &event.what {
            What::Acquired { attempt, .. } => ends.insert(*attempt, End::Ran),
            What::AcquireEnds { attempt, outcome: Outcome::Busy } => ends.insert(*attempt, End::Skipped(at)),
            What::AcquireEnds { attempt, .. } => ends.insert(*attempt, End::NotStarted(at)),
            _ => None,
        };
    }
    let mut requests = Requests::new();
    for (at, event) in history.events().iter().enumerate() {
        let (What::AcquireBegins { attempt, .. }, Some(key)) = (&event.what, &event.key) else { continue };
        let Some((tick, retry_failed)) = jobs.get(attempt).copied() else { continue };
        let succeeded = succeeded.contains(attempt);
        let end = ends.get(attempt).copied().unwrap_or(End::Unknown);
        requests.insert(at, Request { key, client: event.client, tick, retry_failed, succeeded, end });
    }
    requests
}
