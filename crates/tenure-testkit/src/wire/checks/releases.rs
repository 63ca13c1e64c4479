//! The result of a release is true.

use std::time::Duration;

use tenure::engine::{Mode, Moment, Released};
use tenure_lab::judge::What;
use tenure_lab::judge::leases::Lease;
use tenure_lab::sim::workload::LeaseEnd;

use super::{Evidence, Violation, any_between, name};
use crate::wire::ledger::Cause;
use crate::wire::store::Role;

/// The longest notice that a holder gets before its validity ends. From then on, its lease counts as lost.
const LONGEST_NOTICE: Duration = Duration::from_millis(250);

/// A release that has returned a result.
struct Release<'a> {
    lease: &'a Lease,
    /// When the first request was sent. `None` for a local handoff, or if other readers remain.
    sent: Option<Moment>,
    /// Whether the client sent the request again, because the first one had failed or timed out.
    is_repeated: bool,
    ended: Moment,
}

fn releases<'a>(evidence: &'a Evidence<'_>, result: Released) -> impl Iterator<Item = Release<'a>> {
    let events = evidence.history.events();
    events.iter().enumerate().filter_map(move |(index, event)| {
        let What::ReleaseEnds { lease, answer: Some(answer) } = event.what else { return None };
        let lease = evidence.lease(lease).filter(|_| answer == result)?;
        let began = events[..index]
            .iter()
            .rposition(|event| event.what == What::ReleaseBegins { lease: lease.id })?;
        let is_request = What::GiveBegins { owner: lease.owner };
        let mut requests = events[began..index]
            .iter()
            .filter(|event| event.client == lease.client && event.what == is_request);
        let request = requests.next();
        // The release of a lock set or of a paused task may return after the next local holder has released.
        let is_last =
            !evidence.leases.iter().any(|other| other.owner == lease.owner && other.acquired_at > began);
        let is_last = is_last && !has_other_readers(evidence, lease, began);
        let sent = request.filter(|_| is_last).map(|event| event.at);
        Some(Release { lease, sent, is_repeated: requests.next().is_some(), ended: event.at })
    })
}

/// Returns whether another reader may still have used the lease's hold after the event at `index`. Only the last one
/// sends the request.
fn has_other_readers(evidence: &Evidence<'_>, lease: &Lease, index: usize) -> bool {
    let later = &evidence.history.events()[index..];
    let is_released_later = |other: &Lease| {
        later.iter().any(|event| {
            matches!(event.what, What::ReleaseBegins { lease } | What::ReleaseEnds { lease, .. } if lease == other.id)
        })
    };
    let shares_hold =
        |other: &&Lease| other.mode == Mode::Shared && other.owner == lease.owner && other.id != lease.id;
    evidence
        .leases
        .iter()
        .filter(shares_hold)
        .any(|other| other.given_back.is_none() || is_released_later(other))
}

/// Looks for `WasLost` from a lease that was valid until the result, and whose lock only its own release had removed.
pub(super) fn false_was_lost(evidence: &Evidence<'_>) -> Option<Violation> {
    let notice = (evidence.plan.setup.longest_term() / 100 + Duration::from_millis(7)).min(LONGEST_NOTICE);
    releases(evidence, Released::WasLost).find_map(|Release { lease, sent, is_repeated, ended }| {
        let asked = evidence.history.events()[lease.asked_at].at;
        // A conversion and a local handoff inherit the date of their grant, by which a repeated release is decided.
        let leases_of_owner = evidence.leases.iter().filter(|other| other.owner == lease.owner);
        let first_asked = evidence.history.events()[leases_of_owner.map(|other| other.asked_at).min()?].at;
        // A client that finds another server cannot know that no data was lost. If it notices the change late, a
        // repeated release cannot tell whether the change preceded the grant either.
        let is_noticed_late = is_repeated
            && evidence
                .noticed_server_changes
                .iter()
                .any(|(client, at)| *client == lease.client && (first_asked..=ended).contains(at));
        let has_server_changed =
            evidence.ledger.server_changes.iter().any(|at| *at <= ended && (is_noticed_late || asked <= *at));
        let is_false = evidence.lease_ends.get(&lease.id) == Some(&LeaseEnd::Held)
            && ended + notice < lease.valid_until
            && !evidence.is_disturbed(lease.owner, ended)
            && evidence.ledger.first_gap(lease.owner, lease.acquired, sent?).is_none()
            && !has_server_changed;
        is_false.then(|| {
            (ended, format!("the release of {} returned WasLost, but nothing was lost", name(lease)))
        })
    })
}

/// Looks for `Released` although the lock had been lost before the release, or remained after it.
pub(super) fn false_released(evidence: &Evidence<'_>) -> Option<Violation> {
    releases(evidence, Released::Released).find_map(|Release { lease, sent, is_repeated, ended }| {
        let ledger = evidence.ledger;
        let sent = sent?;
        if ledger.expiry(lease.owner, ended).is_some() && !any_between(&ledger.data_losses, sent, ended) {
            return Some((
                ended,
                format!("{} was reported as released, but the store has its lock", name(lease)),
            ));
        }
        let gap = ledger.first_gap(lease.owner, lease.acquired, sent)?;
        let has_lost_data =
            ledger.disturbance(lease.owner, gap).is_some_and(|one| one.cause == Cause::DataLoss);
        // If a reply is lost, the same server's missing lock looks like the effect of the client's own request.
        let has_lost_reply = is_repeated
            || ledger
                .disconnections
                .iter()
                .any(|(client, at)| *client == lease.client && (sent..=ended).contains(at));
        // A store that has rolled back may have the owner's old queue entry again. The release then finds that entry,
        // or the lock that was handed to it.
        let is_queued_again = ledger
            .entries_between(&lease.key, gap, ended)
            .any(|entry| entry.id.owner == lease.owner && entry.id.role == Role::Waiter);
        // A rollback can also undo the removal itself. No reply of the store then shows the gap.
        let is_restored = ledger
            .locks_of(lease.owner)
            .any(|lock| (gap..=ended).contains(&lock.from) && ledger.data_losses.contains(&lock.from));
        let is_excused = is_restored
            || if has_lost_data { evidence.is_redlock() || is_queued_again } else { has_lost_reply };
        let what = format!("{} was reported as released, but its lock was gone at {gap:?}", name(lease));
        (!is_excused).then_some((ended, what))
    })
}
