//! An owner is not used again once a cleanup can act on it.

use std::collections::HashMap;

use tenure_lab::judge::{Event, What};

use super::{Evidence, Violation, any_between, name};
use crate::wire::store::Role;

/// Looks for a lease of an owner whose handoff its client had released as unwanted. That release could as well have
/// removed the lease's lock.
pub(super) fn released_owner_reused(evidence: &Evidence<'_>) -> Option<Violation> {
    let ledger = evidence.ledger;
    evidence.leases.iter().find_map(|lease| {
        let handoff = ledger.locks_of(lease.owner).find(|lock| {
            let mut earlier = ledger.entries_between(&lease.key, lock.from, lock.from);
            let has_waited = earlier.any(|entry| {
                entry.id.owner == lease.owner && entry.id.role == Role::Waiter && entry.from < lock.from
            });
            has_waited && lock.was_removed && lock.until < lease.acquired
        })?;
        let is_excused = evidence.is_disturbed(lease.owner, lease.acquired)
            || evidence.may_have_rolled_back(handoff.from, lease.acquired);
        let what = format!("{} was delivered after its owner's release at {:?}", name(lease), handoff.until);
        (!is_excused).then_some((lease.acquired, what))
    })
}

/// Looks for a first acquire request that the engine repeated on another connection after it had queued its owner. A
/// handoff to that queue entry would be released as unwanted, while the repetition may report it as a grant.
pub(super) fn queued_owner_retried(evidence: &Evidence<'_>) -> Option<Violation> {
    // Whether the first acquire request of each owner is still unanswered.
    let mut is_unanswered = HashMap::new();
    evidence.history.events().iter().find_map(|event| {
        let owner = match event.what {
            What::ClaimBegins { owner, .. } => {
                is_unanswered.entry(owner).or_insert(true);
                return None;
            }
            What::Granted { owner }
            | What::Queued { owner, .. }
            | What::Gone { owner }
            | What::ClaimUnknown { owner, .. } => owner,
            _ => return None,
        };
        is_unanswered.insert(owner, false).filter(|was_unanswered| *was_unanswered)?;
        let ledger = evidence.ledger;
        // Another client's forced release names the owner too.
        let own_connections = (owner, event.client, 0)..=(owner, event.client, usize::MAX);
        let sent = ledger.first_requests.range(own_connections).map(|(_, sent)| *sent);
        let at = sent.filter(|sent| *sent < event.at).max()?;
        ledger
            .entries_between(event.key.as_ref()?, at, at)
            .find(|entry| entry.id.owner == owner && entry.id.role == Role::Waiter && entry.from < at)?;
        Some((at, format!("the engine repeated the acquire request of {owner}, which was already queued")))
    })
}

/// Whether this is the end of an acquire request that had queued its owner when a failover interrupted it. The engine
/// must [not repeat](queued_owner_retried) such a request.
pub(super) fn is_interrupted_waiter(evidence: &Evidence<'_>, event: &Event) -> bool {
    let (What::ClaimUnknown { owner, sent }, Some(key)) = (&event.what, &event.key) else { return false };
    let ledger = evidence.ledger;
    let has_timed_out = event.at.since(*sent) >= evidence.plan.timeout();
    let was_disconnected = ledger
        .disconnections
        .iter()
        .any(|(client, at)| *client == event.client && (*sent..event.at).contains(at));
    let has_failed_over_since_queued = ledger.entries_between(key, *sent, event.at).any(|entry| {
        entry.id.owner == *owner
            && entry.id.role == Role::Waiter
            && entry.from >= *sent
            && any_between(&ledger.server_changes, entry.from, event.at)
    });
    has_failed_over_since_queued && !has_timed_out && !was_disconnected
}
