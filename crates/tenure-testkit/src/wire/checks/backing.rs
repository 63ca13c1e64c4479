//! The store has the lock of every valid lease, and no request of a holder creates a lock.
//!
//! Two holders also need a rival at the right moment, so these checks fail far sooner than mutual exclusion does.

use std::collections::HashSet;

use tenure_lab::judge::What;

use super::{Evidence, Violation, name};

/// Looks for a lease that was valid while the store lacked its lock.
pub(super) fn unbacked(evidence: &Evidence<'_>) -> Option<Violation> {
    evidence.leases.iter().find_map(|lease| {
        let at = evidence.ledger.first_gap(lease.owner, lease.acquired, lease.end())?;
        let what =
            format!("{} was valid until {:?}, but the store lacked its lock", name(lease), lease.end());
        (!evidence.is_disturbed(lease.owner, at)).then_some((at, what))
    })
}

/// Looks for a lease that stated a validity beyond the expiry of its lock.
pub(super) fn overhang(evidence: &Evidence<'_>) -> Option<Violation> {
    evidence.history.events().iter().find_map(|event| {
        let (What::Acquired { lease, valid_until, .. } | What::Stated { lease, valid_until }) = event.what
        else {
            return None;
        };
        let lease = evidence.lease(lease).filter(|lease| event.at < lease.end())?;
        let expiry = evidence.ledger.expiry(lease.owner, event.at).filter(|expiry| *expiry < valid_until)?;
        let what =
            format!("{} was valid until {valid_until:?}, but its lock only until {expiry:?}", name(lease));
        (!evidence.is_disturbed(lease.owner, event.at)).then_some((event.at, what))
    })
}

/// Looks for a lock that was created again while its owner fetched the token of a handoff.
pub(super) fn recreated_by_waiter(evidence: &Evidence<'_>) -> Option<Violation> {
    recreations(evidence).find(|recreation| !recreation.had_lease).map(|recreation| recreation.violation)
}

/// Looks for a lock that was created again after its owner had received a lease.
pub(super) fn recreated_by_holder(evidence: &Evidence<'_>) -> Option<Violation> {
    recreations(evidence).find(|recreation| recreation.had_lease).map(|recreation| recreation.violation)
}

struct Recreation {
    violation: Violation,
    had_lease: bool,
}

/// Returns the locks that were created after their client had learned that it held them.
fn recreations<'a>(evidence: &'a Evidence<'_>) -> impl Iterator<Item = Recreation> + 'a {
    let mut seen = HashSet::new();
    evidence.history.events().iter().filter_map(move |event| {
        let What::Granted { owner } = event.what else { return None };
        // A bid may reach the remaining voters after a majority has granted it.
        if evidence.is_redlock() || !seen.insert(owner) {
            return None;
        }
        let first_created = evidence.ledger.locks_of(owner).next()?.from;
        let at = evidence.ledger.locks_of(owner).map(|span| span.from).find(|from| *from > event.at)?;
        if evidence.may_have_rolled_back(first_created, at) {
            return None;
        }
        let what = format!(
            "the lock of {owner}, which was granted by {:?}, had ended and was created again",
            event.at
        );
        let had_lease = evidence.leases.iter().any(|lease| lease.owner == owner && lease.acquired < at);
        Some(Recreation { violation: (at, what), had_lease })
    })
}
