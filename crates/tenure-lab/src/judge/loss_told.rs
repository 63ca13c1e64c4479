//! Loss notification (R2): the holder of a lost lease is notified before its stated validity ends.
//!
//! It follows that no task may receive a lease that has already expired.

use std::time::Duration;

use tenure::engine::Moment;

use super::leases::{Lease, leases};
use super::{Annotation, Expectations, History, Violation, What};

/// A resumed process needs a moment to read the clock.
const RESUME_DELAY: Duration = Duration::from_millis(100);

/// Looks for a lease whose validity ended before it was released or reported lost.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    let Some(last) = history.events().last() else { return Ok(()) };
    let pauses = pauses(history);
    let slack = slack(history);
    for lease in leases(history) {
        let is_in_time = |at: Moment| at.since(lease.valid_until) <= slack;
        let mut own = pauses.iter().filter(|(client, from, _)| *client == lease.client && is_in_time(*from));
        if own.any(|(.., until)| until.is_none_or(|until| lease.valid_until <= until)) {
            continue;
        }
        let known = [lease.told, lease.given_back].into_iter().flatten().min();
        if !is_in_time(lease.acquired) {
            let what =
                format!("lease {} of {:?} was delivered after its validity had ended", lease.id, lease.key);
            return Err(Violation::new(lease.acquired_at, what));
        }
        if is_in_time(known.unwrap_or(last.at)) {
            continue;
        }
        let holder = match (lease.told, lease.given_back) {
            (Some(told), _) => format!("was notified at {told:?}"),
            (None, Some(released)) => format!("released it at {released:?}, without a notification"),
            (None, None) => "was never notified".to_owned(),
        };
        let what = format!(
            "lease {} of {:?} was valid until {:?}, and its holder {holder}",
            lease.id, lease.key, lease.valid_until,
        );
        return Err(Violation::new(violation_index(history, &lease), what));
    }
    Ok(())
}

/// How late a report may be because the machine was busy.
fn slack(history: &History) -> Duration {
    let allowed = |annotation: &Annotation| match annotation {
        Annotation::Slack { allowed } => Some(*allowed),
        _ => None,
    };
    history.annotations().iter().find_map(allowed).unwrap_or_default()
}

/// Returns the intervals in which a client could report nothing, because its process was paused or dead.
pub(super) fn pauses(history: &History) -> Vec<(u32, Moment, Option<Moment>)> {
    let mut pauses = Vec::new();
    for event in history.events() {
        if matches!(event.what, What::StandsStill | What::Died) {
            pauses.push((event.client, event.at, None));
        } else if event.what == What::GoesOn
            && let Some((.., until)) = pauses.iter_mut().rfind(|(client, ..)| *client == event.client)
        {
            *until = Some(event.at + RESUME_DELAY);
        }
    }
    pauses
}

/// Returns the index of the late report, or else of the first event after the validity ended.
fn violation_index(history: &History, lease: &Lease) -> usize {
    let shows = |what: &What| matches!(what, What::ToldLost { lease: told } if *told == lease.id);
    let events = history.events();
    let after = events.iter().position(|event| event.at > lease.valid_until);
    events.iter().position(|event| shows(&event.what)).or(after).unwrap_or(lease.acquired_at)
}
