//! Runs in which many tasks of each client want one key, and the paths of a local queue that a run has taken.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use tenure::engine::{Mode, Owner};

use super::Setup;
use super::workload::Mix;
use crate::judge::leases::{Lease, leases};
use crate::judge::{History, What};

/// Gives every tenth seed a hot key, on which leases are short enough for local handoffs. This draws no random number.
/// The seeds take turns between permits and readers, if the store has those.
pub fn apply(seed: u64, has_all_modes: bool, setup: &mut Setup, mix: &mut Mix) {
    if seed % 10 != 9 {
        return;
    }
    setup.tasks = 6;
    setup.keys = 1;
    setup.storm /= 2;
    if has_all_modes {
        setup.permits = (seed % 20 == 9).then_some(3);
        setup.readers = 50;
    }
    mix.pause = Duration::from_millis(20);
    mix.work = Duration::from_millis(15);
    mix.long_work = 0.01;
    mix.elections = mix.elections.min(10);
}

/// A way in which a task gets a lease without an acquire request of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LocalPath {
    /// A mutex that came from the store's queue was passed to a second task.
    HandoffHandedOn,
    /// Permits were passed to a second task.
    PermitsPassedOn,
    /// Two readers used one hold concurrently.
    ReadersShared,
    /// The first turn on permits or on a read lock went to a task that had arrived after their request.
    EntryInherited,
}

impl LocalPath {
    /// Every path.
    pub const ALL: [LocalPath; 4] = [
        LocalPath::HandoffHandedOn,
        LocalPath::PermitsPassedOn,
        LocalPath::ReadersShared,
        LocalPath::EntryInherited,
    ];
}

/// Returns the paths that a history shows.
#[must_use]
pub fn local_paths(history: &History) -> BTreeSet<LocalPath> {
    let mut requested_at = HashMap::new();
    let mut was_queued = HashSet::new();
    for (at, event) in history.events().iter().enumerate() {
        match event.what {
            What::ClaimBegins { owner, .. } => _ = requested_at.entry(owner).or_insert(at),
            What::Queued { owner, .. } => _ = was_queued.insert(owner),
            _ => {}
        }
    }
    let mut latest: HashMap<Owner, Lease> = HashMap::new();
    let path_of = |lease: Lease| match (latest.insert(lease.owner, lease.clone()), lease.mode) {
        (None, Mode::Exclusive) => None,
        (None, _) => (*requested_at.get(&lease.owner)? < lease.asked_at).then_some(LocalPath::EntryInherited),
        (Some(_), Mode::Exclusive) => was_queued.contains(&lease.owner).then_some(LocalPath::HandoffHandedOn),
        (Some(_), Mode::Permits { .. }) => Some(LocalPath::PermitsPassedOn),
        (Some(earlier), Mode::Shared) => (earlier.end() > lease.acquired).then_some(LocalPath::ReadersShared),
    };
    leases(history).into_iter().filter_map(path_of).collect()
}
