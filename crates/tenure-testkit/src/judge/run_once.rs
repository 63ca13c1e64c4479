//! A run-once job runs at most once per tick. If failed runs are retried, it does not run again after a successful run.
//!
//! Runs are ordered by their fencing tokens, because a paused process may report its run late.
//!
//! The store keeps only the record of the last run. If a run of a later tick has failed, a caller that retries failed
//! runs cannot know that its own tick succeeded before, so that case is not a violation.

use std::collections::{HashMap, HashSet};

use tenure::Key;

use super::leases::{Lease, leases};
use super::{Annotation, Attempt, Expectations, History, Outcome, Violation, What};

/// An attempt to run a job.
struct Request<'a> {
    key: &'a Key,
    tick: u64,
    retry_failed: bool,
    succeeded: bool,
    /// Whether the attempt is known to have written no record.
    skipped: bool,
}

/// Looks for a job that ran twice.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    let requests = requests(history);
    if requests.is_empty() {
        return Ok(());
    }
    let mut runs: HashMap<(&Key, u64), Vec<Lease>> = HashMap::new();
    for lease in leases(history) {
        let Some(request) = requests.get(&lease.asked_at) else { continue };
        let others = runs.entry((request.key, request.tick)).or_default();
        for other in others.iter() {
            let (first, second) = if other.token <= lease.token { (other, &lease) } else { (&lease, other) };
            if !may_repeat(&requests, first, second) {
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

/// Whether `second` was allowed to run the tick that `first` had run.
fn may_repeat(requests: &HashMap<usize, Request<'_>>, first: &Lease, second: &Lease) -> bool {
    let repeat = &requests[&second.asked_at];
    let may_have_replaced_the_record = |(asked_at, other): (&usize, &Request<'_>)| {
        let is_later = other.key == repeat.key && other.tick > repeat.tick;
        is_later && *asked_at < second.acquired_at && !other.succeeded && !other.skipped
    };
    repeat.retry_failed
        && (!requests[&first.asked_at].succeeded || requests.iter().any(may_have_replaced_the_record))
}

/// All attempts to run a job, by the index of the event that began them.
fn requests(history: &History) -> HashMap<usize, Request<'_>> {
    let mut jobs: HashMap<Attempt, (u64, bool)> = HashMap::new();
    let mut succeeded: HashSet<Attempt> = HashSet::new();
    for annotation in history.annotations() {
        if let Annotation::Job { attempt, tick, retry_failed } = annotation {
            jobs.insert(*attempt, (*tick, *retry_failed));
        } else if let Annotation::JobSucceeded { attempt } = annotation {
            succeeded.insert(*attempt);
        }
    }
    let mut skipped: HashSet<Attempt> = HashSet::new();
    for event in history.events() {
        if let What::AcquireEnds { attempt, outcome: Outcome::Busy | Outcome::TimedOut } = &event.what {
            skipped.insert(*attempt);
        }
    }
    let mut requests = HashMap::new();
    for (at, event) in history.events().iter().enumerate() {
        let (What::AcquireBegins { attempt, .. }, Some(key)) = (&event.what, &event.key) else { continue };
        let Some((tick, retry_failed)) = jobs.get(attempt).copied() else { continue };
        let succeeded = succeeded.contains(attempt);
        let skipped = skipped.contains(attempt);
        requests.insert(at, Request { key, tick, retry_failed, succeeded, skipped });
    }
    requests
}
