//! Checks a run: the history checker's invariants, and what the clients were told against the ledger.
//!
//! A forced release and a loss of data are outside every engine's guarantee, so they excuse the leases whose locks they
//! removed or shortened, and no others. Redlock's guarantee covers a loss of data: a majority may then lack a lock, but
//! nobody else may get it.
//!
//! Events of the same millisecond have no order in the ledger, and the checks decide such ties in the client's favor.

mod backing;
mod busy;
mod losses;
mod owners;
mod releases;
mod script;

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tenure::engine::{Moment, Owner};
use tenure_lab::judge::history::Renewal;
use tenure_lab::judge::leases::{Lease, leases};
use tenure_lab::judge::{Event, History, INVARIANTS, LeaseId, What};
use tenure_lab::sim::World;
use tenure_lab::sim::workload::LeaseEnd;

pub use self::script::Script;
use super::ledger::{Cause, Ledger};
use super::plan::{Fault, Plan};
use super::{Deployment, Finding};

/// How long a Redis connection may take to detect that its server's role has changed.
const IDENTITY_TRUSTED_FOR: Duration = Duration::from_secs(10);

/// When a violation showed, and its description.
type Violation = (Moment, String);

/// A kind of finding, and the function that returns its first violation.
type Check = (&'static str, fn(&Evidence<'_>) -> Option<Violation>);

const CHECKS: &[Check] = &[
    ("unbacked", backing::unbacked),
    ("overhang", backing::overhang),
    ("recreated_by_waiter", backing::recreated_by_waiter),
    ("recreated_by_holder", backing::recreated_by_holder),
    ("released_owner_reused", owners::released_owner_reused),
    ("queued_owner_retried", owners::queued_owner_retried),
    ("false_loss", losses::false_loss),
    ("not_renewed", losses::not_renewed),
    ("false_was_lost", releases::false_was_lost),
    ("false_released", releases::false_released),
    ("false_busy", busy::false_busy),
    ("hidden_failure", hidden_failure),
];

/// A failure of the job stands until a run succeeds, unless its record is lost with the data.
fn hidden_failure(evidence: &Evidence<'_>) -> Option<Violation> {
    let at = evidence.hidden_failure.filter(|_| evidence.ledger.data_losses.is_empty())?;
    Some((at, "the job was reported as healthy, although no run had succeeded since its failure".to_owned()))
}

/// Everything that is known about a run.
pub(super) struct Evidence<'a> {
    plan: &'a Plan,
    history: &'a History,
    ledger: &'a Ledger,
    leases: Vec<Lease>,
    lease_ends: &'a HashMap<LeaseId, LeaseEnd>,
    hidden_failure: Option<Moment>,
    renewals: Vec<Renewal>,
    noticed_server_changes: Vec<(u32, Moment)>,
}

impl<'a> Evidence<'a> {
    pub(super) fn new(
        plan: &'a Plan,
        history: &'a History,
        ledger: &'a Ledger,
        lease_ends: &'a HashMap<LeaseId, LeaseEnd>,
        world: &World,
    ) -> Evidence<'a> {
        Evidence {
            plan,
            history,
            ledger,
            leases: leases(history),
            lease_ends,
            hidden_failure: world.job_runs.lock().hidden_failure,
            renewals: world.recorder.renewals(),
            noticed_server_changes: world.recorder.noticed_server_changes().clone(),
        }
    }

    pub(super) fn lease_count(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn interrupted_waiter_count(&self) -> usize {
        self.history.events().iter().filter(|event| owners::is_interrupted_waiter(self, event)).count()
    }

    /// Returns the first violation of each kind, in order of time.
    pub(super) fn findings(&self) -> Vec<Finding> {
        let mut findings = self.violated_invariants();
        for (kind, check) in CHECKS {
            findings.extend(check(self).map(|(at, what)| Finding { kind, at, what }));
        }
        findings.sort_by_key(|finding| finding.at);
        findings
    }

    fn violated_invariants(&self) -> Vec<Finding> {
        let expectations = self.plan.expectations();
        let excluding = self.without(|lease| self.may_overlap(lease));
        let fenced = self.without(|lease| self.may_overlap(lease) || self.may_have_a_small_token(lease));
        let has_lost_data = !self.ledger.data_losses.is_empty();
        let mut findings = Vec::new();
        for (kind, check) in INVARIANTS {
            let history = match *kind {
                "exclusion" => &excluding,
                "tokens_grow" | "no_stale_write" => &fenced,
                // Run records are lost with the data, and a failover brings back locks that were released.
                "run_once" | "gone_is_gone" if has_lost_data => continue,
                // Every reconnect wakes all waiters of its client.
                "no_herd" => continue,
                _ => self.history,
            };
            if let Err(violation) = check(history, &expectations) {
                findings.push(Finding { kind, at: history.events()[violation.at].at, what: violation.what });
            }
        }
        findings
    }

    /// Whether the engine does not guarantee that a lease excludes others.
    fn may_overlap(&self, lease: &Lease) -> bool {
        self.ledger.disturbances.iter().any(|disturbance| {
            let is_tolerated = self.is_redlock() && disturbance.cause == Cause::DataLoss;
            disturbance.owner == lease.owner
                && disturbance.at <= lease.end().max(lease.acquired)
                && !is_tolerated
        })
    }

    /// Whether a lease may have got its token from a cluster node that had just regained its slots, after writes were
    /// lost.
    fn may_have_a_small_token(&self, lease: &Lease) -> bool {
        let events = &self.history.events()[lease.asked_at..];
        let asked = events[0].at;
        // A downgraded lease counts from the start of the downgrade, but gets its token later.
        let is_delivery =
            |event: &&Event| matches!(event.what, What::Acquired { lease: id, .. } if id == lease.id);
        let delivered = events.iter().find(is_delivery).map_or(lease.acquired, |event| event.at);
        self.ledger.slot_returns.iter().any(|returned| {
            let detected = *returned + IDENTITY_TRUSTED_FOR;
            self.may_have_rolled_back(Moment::default(), *returned)
                && asked <= detected
                && delivered >= *returned
        })
    }

    /// Returns the history without some leases.
    fn without(&self, is_excused: impl Fn(&Lease) -> bool) -> History {
        let excused: HashSet<LeaseId> =
            self.leases.iter().filter(|lease| is_excused(lease)).map(|lease| lease.id).collect();
        let remains = |event: &&Event| match event.what {
            What::Acquired { lease, .. } | What::Wrote { lease, .. } => !excused.contains(&lease),
            _ => true,
        };
        History::new(self.history.events().iter().filter(remains).cloned().collect())
    }

    fn is_redlock(&self) -> bool {
        self.plan.deployment == Deployment::Redlock
    }

    /// Whether a replica that lacked writes may have taken over in this period, and brought back old entries.
    fn may_have_rolled_back(&self, from: Moment, to: Moment) -> bool {
        self.plan.faults.contains(&Fault::LossyFailover) && any_between(&self.ledger.data_losses, from, to)
    }

    fn is_disturbed(&self, owner: Owner, at: Moment) -> bool {
        self.ledger.disturbance(owner, at).is_some()
    }

    fn lease(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.iter().find(|lease| lease.id == id)
    }
}

/// Names a lease in a finding.
fn name(lease: &Lease) -> String {
    format!("lease {} of client {} on {:?} (owner {})", lease.id, lease.client, lease.key, lease.owner)
}

/// Whether one of `moments` lies from `from` to `to`, both included.
fn any_between(moments: &[Moment], from: Moment, to: Moment) -> bool {
    moments.iter().any(|at| (from..=to).contains(at))
}
