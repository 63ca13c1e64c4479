//! The ground truth over time: which locks and queue entries the store had, and why each one ended.

use std::collections::BTreeMap;

use tenure::Key;
use tenure::engine::{Moment, Owner};

use super::store::{EntryId, Role};

/// What has changed the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A request of the workload's tasks, an expiry, or a fault that keeps the data.
    Ordinary,
    /// A request of the operator.
    Forced,
    /// A restart without data, or a failover to a replica that lacks writes.
    DataLoss,
}

/// A period in which the store had an entry without interruption.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) id: EntryId,
    pub(super) from: Moment,
    /// The first moment without the entry. While the entry exists, this is its expiry.
    pub(super) until: Moment,
    /// Whether the entry ended before its expiry.
    pub(super) was_removed: bool,
    /// Each expiry that the entry has had, by the moment at which it was set.
    expiries: BTreeMap<Moment, Moment>,
}

/// A lock was removed or shortened by something that the engine's guarantee excludes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disturbance {
    pub(super) owner: Owner,
    pub(super) at: Moment,
    pub(super) cause: Cause,
}

/// The entries of one run.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// How many voters must have a lock.
    quorum: usize,
    /// In order of their start.
    spans: Vec<Span>,
    /// The index of each entry's current span.
    current: BTreeMap<EntryId, usize>,
    pub(super) disturbances: Vec<Disturbance>,
    /// When the store lost data.
    pub(super) data_losses: Vec<Moment>,
    /// When a server restarted or changed its role.
    pub(super) server_changes: Vec<Moment>,
    /// When a node of a cluster regained slots that it had before.
    pub(super) slot_returns: Vec<Moment>,
    /// When each connection of each client first carried a request that names an owner.
    pub(super) first_requests: BTreeMap<(Owner, u32, usize), Moment>,
    /// When a connection of a client ended.
    pub(super) disconnections: Vec<(u32, Moment)>,
}

impl Ledger {
    pub(super) fn new(quorum: usize) -> Ledger {
        Ledger { quorum, ..Ledger::default() }
    }

    /// Records all entries of the store with their expiries. Returns whether anything has changed.
    pub(super) fn observe(
        &mut self,
        now: Moment,
        mut entries: BTreeMap<EntryId, Moment>,
        cause: Cause,
    ) -> bool {
        entries.retain(|_, expiry| *expiry > now);
        let mut has_changed = false;
        self.current.retain(|id, index| {
            let span = &mut self.spans[*index];
            if span.until <= now {
                return false;
            }
            let expiry = entries.remove(id);
            let until = expiry.unwrap_or(now);
            if until < span.until && cause != Cause::Ordinary && id.role == Role::Holder {
                self.disturbances.push(Disturbance { owner: id.owner, at: now, cause });
            }
            if until != span.until {
                has_changed = true;
                span.until = until;
                span.expiries.insert(now, until);
            }
            span.was_removed = expiry.is_none();
            expiry.is_some()
        });
        for (id, until) in entries {
            has_changed = true;
            self.current.insert(id.clone(), self.spans.len());
            self.spans.push(Span {
                id,
                from: now,
                until,
                was_removed: false,
                expiries: BTreeMap::from([(now, until)]),
            });
        }
        has_changed
    }

    /// Returns the entries that exist at `now`, which must not precede the last observation.
    pub(super) fn current(&self, now: Moment) -> impl Iterator<Item = &Span> {
        self.current.values().map(|index| &self.spans[*index]).filter(move |span| now < span.until)
    }

    /// Returns the entries of a key that existed at some time from `from` to `to`, both included.
    pub(super) fn entries_between(&self, key: &Key, from: Moment, to: Moment) -> impl Iterator<Item = &Span> {
        self.spans.iter().filter(move |span| span.from <= to && from <= span.until && span.id.key == *key)
    }

    /// Returns the periods in which an owner had its lock, on any voter.
    pub(super) fn locks_of(&self, owner: Owner) -> impl Iterator<Item = &Span> {
        self.spans.iter().filter(move |span| span.id.owner == owner && span.id.role == Role::Holder)
    }

    /// Returns when an owner's lock was due to expire, as of the end of the moment `at`. `None` if it had no lock then.
    pub(super) fn expiry(&self, owner: Owner, at: Moment) -> Option<Moment> {
        let existing = self.locks_of(owner).filter(|span| span.from <= at && at < span.until);
        let mut expiries: Vec<Moment> =
            existing.filter_map(|span| Some(*span.expiries.range(..=at).next_back()?.1)).collect();
        expiries.sort_unstable();
        expiries.into_iter().nth_back(self.quorum - 1)
    }

    /// Returns the first moment from `from` on, and before `until`, at which the store lacked an owner's lock.
    pub(super) fn first_gap(&self, owner: Owner, from: Moment, until: Moment) -> Option<Moment> {
        let ends = self.locks_of(owner).map(|span| span.until).filter(|end| *end > from);
        ends.chain([from]).filter(|at| *at < until && self.expiry(owner, *at).is_none()).min()
    }

    /// Returns the first disturbance of an owner's lock, if it happened by `at`.
    pub(super) fn disturbance(&self, owner: Owner, at: Moment) -> Option<&Disturbance> {
        self.disturbances.iter().find(|disturbance| disturbance.owner == owner && disturbance.at <= at)
    }
}
