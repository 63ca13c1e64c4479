//! The kinds of locks that the workers use.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tenure::Guarantees;

/// The workload of a key, or a combination of workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
pub(crate) enum Kind {
    /// Mutexes.
    Mutex,
    /// Readers and writers.
    Rw,
    /// Up to two of three permits.
    Permits,
    /// Leader elections.
    Election,
    /// The four kinds above, one per key, as far as the engine supports them.
    Mixed,
    /// Mutexes that are held across renewals, and whose waiters give up.
    Slow,
    /// Run-once jobs.
    Once,
    /// Run-once jobs whose failed runs are retried.
    OnceRetried,
    /// Every kind that the engine supports, with at least one key for each.
    All,
}

impl Kind {
    pub(super) fn is_job(self) -> bool {
        matches!(self, Kind::Once | Kind::OnceRetried)
    }

    /// The kinds that are assigned to the keys in rotation. Empty if the engine does not support this kind.
    pub(super) fn supported_by(self, guarantees: &Guarantees) -> Vec<Kind> {
        let mixed = [Kind::Mutex, Kind::Rw, Kind::Permits, Kind::Election];
        let mut kinds = match self {
            Kind::Mixed => mixed.to_vec(),
            Kind::All => [&mixed[..], &[Kind::Slow, Kind::Once, Kind::OnceRetried]].concat(),
            one => vec![one],
        };
        kinds.retain(|kind| match kind {
            Kind::Rw => guarantees.shared,
            Kind::Permits => guarantees.permits,
            Kind::Once | Kind::OnceRetried => guarantees.run_records,
            _ => true,
        });
        kinds
    }
}
