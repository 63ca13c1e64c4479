//! A lease is lost only for a reason.

use std::time::Duration;

use tenure::LossCause;
use tenure::engine::Moment;
use tenure_lab::judge::What;
use tenure_lab::judge::leases::Lease;
use tenure_lab::sim::workload::LeaseEnd;

use super::{Evidence, Violation, name};

/// How long a client may take to send a renewal that is due. The first one after a handoff is delayed by 5 ms.
const RENEWAL_DELAY: Duration = Duration::from_millis(10);

/// Returns the leases that were lost for this cause, each with the time at which its holder was told.
fn lost_by<'a>(evidence: &'a Evidence<'_>, cause: LossCause) -> impl Iterator<Item = (&'a Lease, Moment)> {
    let is_lost = move |lease: &&Lease| evidence.lease_ends.get(&lease.id) == Some(&LeaseEnd::Lost(cause));
    evidence.leases.iter().filter(is_lost).filter_map(|lease| Some((lease, lease.told?)))
}

/// Looks for a valid lease that was reported as taken although nothing had removed its lock.
pub(super) fn false_loss(evidence: &Evidence<'_>) -> Option<Violation> {
    let (lease, told) = lost_by(evidence, LossCause::Taken).find(|(lease, told)| {
        *told < lease.valid_until
            && !evidence.is_disturbed(lease.owner, *told)
            && evidence.ledger.first_gap(lease.owner, lease.acquired, *told).is_none()
    })?;
    Some((told, format!("{} was reported as taken, but the store had its lock", name(lease))))
}

/// Looks for a lease that expired although its last renewal had succeeded, or none was sent.
pub(super) fn not_renewed(evidence: &Evidence<'_>) -> Option<Violation> {
    if !evidence.plan.setup.renewal {
        return None;
    }
    lost_by(evidence, LossCause::Expired).find_map(|(lease, told)| {
        // Local handoffs and downgrades give an owner several leases.
        let held_since = evidence.leases.iter().find(|other| other.owner == lease.owner)?.acquired;
        let mut renewals = evidence.renewals.iter().filter(|renewal| renewal.owner == lease.owner);
        let last = renewals.rfind(|renewal| renewal.sent <= told);
        let idle_since = match last {
            Some(renewal) if renewal.sent >= held_since => renewal.confirmed?,
            // A job or a lock set is delivered some time after its grant, and may have been renewed meanwhile.
            Some(renewal) => renewal.confirmed?.max(held_since),
            None => held_since,
        };
        if told.since(idle_since) <= RENEWAL_DELAY || was_paused(evidence, lease.client, idle_since, told) {
            return None;
        }
        Some((told, format!("{} expired, and no renewal was sent after {idle_since:?}", name(lease))))
    })
}

/// Whether a client was paused at some time from `from` to `to`.
fn was_paused(evidence: &Evidence<'_>, client: u32, from: Moment, to: Moment) -> bool {
    let mut events =
        evidence.history.events().iter().filter(|event| event.client == client && event.at <= to);
    let last = events.rfind(|event| matches!(event.what, What::StandsStill | What::GoesOn));
    last.is_some_and(|event| event.what == What::StandsStill || event.at >= from)
}
