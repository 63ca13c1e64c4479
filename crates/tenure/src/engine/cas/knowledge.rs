//! What one client knows about one cell, and which replies it believes. This module does no I/O.
//!
//! A stale read is harmless before a write, because the write is then rejected. It is dangerous where a read alone
//! decides: a holder that read an old run record would repeat a job, and an undo that missed its entry would leave the
//! lock behind. The client therefore keeps the newest state that it has seen, and classifies each read against it:
//!
//! | The read shows | It is believed |
//! | --- | --- |
//! | The same body or a later one | Immediately |
//! | No body, or the body of another creation | Immediately, unless the client depends on the cell |
//! | An earlier body | After reads have shown nothing newer for [`MAX_STALENESS`], unless the client depends on the cell |
//!
//! A client *depends* on the cell while it has an entry there, or has sent an acquire request that may still land. It
//! then believes a deletion or a rollback only after the store has rejected a write over the known version. Its holders
//! are lost from that moment, whatever later reads show.

use std::time::Duration;

use super::body::{Body, WriteId};
use super::clock::ClockReading;
use super::store::{NativeHolder, Version};
use crate::base::key::Owner;
use crate::base::time::Moment;

/// How long reads may show an earlier body before the client assumes that the store was rolled back.
const MAX_STALENESS: Duration = Duration::from_secs(5);
/// How long the creation of a cell may take, from the read that found none. Unlike a version, absence can return: after
/// a longer time, another client could have created the cell and issued higher tokens, and it could have been deleted.
const MAX_CREATION_TIME: Duration = Duration::from_secs(45);
/// How long knowledge is kept after it has stopped being useful.
const RETENTION: Duration = Duration::from_secs(60);
/// How long the client remembers another client's heartbeat without reading it. Forgetting only delays a takeover.
const MAX_UNATTENDED_WATCH: Duration = Duration::from_secs(3600);

/// One state of a cell. The default is a cell that does not exist.
#[derive(Clone, Debug, Default)]
pub(super) struct Snapshot {
    pub(super) version: Option<Version>,
    pub(super) body: Option<Body>,
    pub(super) native_holder: Option<NativeHolder>,
    /// When the store created the cell. Only a read reports it, and it is exact only for the first body.
    pub(super) created_at: Option<Duration>,
}

/// The state of one of this client's acquisitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    /// Its acquire request is in progress.
    Acquiring,
    Holding,
    /// Its acquire request or its release has failed, so nobody relies on its entry.
    Abandoned,
    /// The cell was deleted or rolled back while it held the lock.
    Lost,
}

#[derive(Debug)]
struct Acquisition {
    owner: Owner,
    standing: Standing,
    /// Whether it has sent a write over the known version that the store may still execute.
    may_land: bool,
    /// Whether its entry has seemed to vanish, and no write has confirmed that. A throttled write and a stale read look
    /// like a deletion, and an entry that is not released blocks the key for its whole TTL.
    needs_proof: bool,
    keep_until: Moment,
}

/// Counts the changes of knowledge. A read that overlaps with a change may be older than that change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Generation(u64);

/// How a state that was read relates to the known one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    Later,
    /// The same body, or no known body to compare with.
    Level,
    Earlier,
    Unrelated,
}

#[derive(Debug, Default)]
pub(super) struct Knowledge {
    snapshot: Snapshot,
    /// The latest reading of the store's clock. It is `None` until the cell has been read.
    clock: Option<ClockReading>,
    generation: Generation,
    /// Whether the store has rejected a write over the known version.
    was_rejected: bool,
    /// Whether a write has had no reply, and no read has followed it. This only saves requests.
    pub(super) has_unanswered_write: bool,
    /// Since when every read has shown an earlier body.
    behind_since: Option<Moment>,
    /// How many deletions and rollbacks the client has believed.
    data_losses: u64,
    /// When the first reply arrived that showed each of the current heartbeats.
    sightings: Vec<(WriteId, Moment)>,
    native_seen_at: Moment,
    acquisitions: Vec<Acquisition>,
}

impl Knowledge {
    pub(super) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub(super) fn clock(&self) -> Option<ClockReading> {
        self.clock
    }

    /// Returns the moment by which a create that is decided now must be confirmed, or `None` if the cell exists.
    pub(super) fn creation_deadline(&self) -> Option<Moment> {
        self.clock.filter(|_| self.snapshot.version.is_none()).map(|clock| clock.sent + MAX_CREATION_TIME)
    }

    pub(super) fn generation(&self) -> Generation {
        self.generation
    }

    pub(super) fn data_losses(&self) -> u64 {
        self.data_losses
    }

    /// Returns since when this client has seen a heartbeat of the known body.
    pub(super) fn seen_at(&self, heartbeat: WriteId) -> Option<Moment> {
        self.sightings.iter().find(|(seen, _)| *seen == heartbeat).map(|(_, at)| *at)
    }

    /// Returns since when this client has seen the native holder unchanged.
    pub(super) fn native_seen_at(&self) -> Moment {
        self.native_seen_at
    }

    /// Takes note of a read that was sent in `generation`.
    pub(super) fn on_read(&mut self, read: Snapshot, clock: ClockReading, generation: Generation) {
        self.clock = Some(clock);
        self.has_unanswered_write = false;
        let relation = self.relation(&read);
        if generation != self.generation && relation != Relation::Later {
            return;
        }
        if matches!(relation, Relation::Later | Relation::Level) {
            return self.replace(read, clock.received);
        }
        if relation == Relation::Earlier {
            let behind_since = *self.behind_since.get_or_insert(clock.received);
            if clock.received.since(behind_since) < MAX_STALENESS {
                return;
            }
        }
        if self.was_rejected || !self.depends_on_cell() {
            for acquisition in &mut self.acquisitions {
                if acquisition.standing == Standing::Holding {
                    acquisition.standing = Standing::Lost;
                } else {
                    let entry = self.snapshot.body.as_ref().and_then(|body| body.entry(acquisition.owner));
                    acquisition.needs_proof |= acquisition.may_land || entry.is_some();
                }
            }
            self.data_losses += 1;
            self.replace(read, clock.received);
        }
    }

    /// Takes note of a write that the store has executed.
    pub(super) fn on_written(&mut self, written: Snapshot, received: Moment, clock: Option<ClockReading>) {
        self.clock = clock.or(self.clock);
        // A read may already have shown this write, or a later one.
        let has_same_body = self.snapshot.body.is_some() && self.relation(&written) == Relation::Level;
        if !has_same_body && self.relation(&written) != Relation::Earlier {
            self.replace(written, received);
            for acquisition in &mut self.acquisitions {
                acquisition.needs_proof = false;
            }
        }
    }

    pub(super) fn on_rejected(&mut self, expected: Option<&Version>) {
        if self.snapshot.version.as_ref() == expected && !self.was_rejected {
            self.was_rejected = true;
            self.generation.0 += 1;
        }
    }

    fn relation(&self, other: &Snapshot) -> Relation {
        match (&self.snapshot.body, &other.body) {
            (None, None) => Relation::Level,
            (None, Some(_)) => Relation::Later,
            (Some(known), Some(other)) if known.born == other.born => match other.seq.cmp(&known.seq) {
                std::cmp::Ordering::Greater => Relation::Later,
                std::cmp::Ordering::Equal => Relation::Level,
                std::cmp::Ordering::Less => Relation::Earlier,
            },
            (Some(_), _) => Relation::Unrelated,
        }
    }

    fn depends_on_cell(&self) -> bool {
        self.acquisitions.iter().any(|acquisition| self.may_have_entry(acquisition.owner))
    }

    /// Returns whether an owner has an entry in the cell, or has sent one that may still land.
    pub(super) fn may_have_entry(&self, owner: Owner) -> bool {
        self.may_land(owner) || self.snapshot.body.as_ref().is_some_and(|body| body.entry(owner).is_some())
    }

    fn replace(&mut self, snapshot: Snapshot, received: Moment) {
        self.behind_since = None;
        if snapshot.version == self.snapshot.version {
            // After a deletion, a duplicate of the create restores a version that is a hash of the body.
            self.snapshot.created_at = self.snapshot.created_at.max(snapshot.created_at);
            return;
        }
        let entries = snapshot.body.iter().flat_map(|body| &body.holders);
        self.sightings = entries
            .map(|entry| (entry.heartbeat, self.seen_at(entry.heartbeat).unwrap_or(received)))
            .collect();
        if snapshot.native_holder != self.snapshot.native_holder {
            self.native_seen_at = received;
        }
        // A version never returns, so no write over the previous one can land any more.
        for acquisition in &mut self.acquisitions {
            acquisition.may_land = false;
        }
        self.snapshot = snapshot;
        self.was_rejected = false;
        self.generation.0 += 1;
    }

    /// Returns the standing of an owner, or `None` if it is not one of this client's, or has been released.
    pub(super) fn standing(&self, owner: Owner) -> Option<Standing> {
        self.acquisition(owner).map(|acquisition| acquisition.standing)
    }

    /// Returns whether an owner may have an entry that the known state does not show, now or later.
    pub(super) fn may_land(&self, owner: Owner) -> bool {
        self.acquisition(owner).is_some_and(|acquisition| acquisition.may_land || acquisition.needs_proof)
    }

    fn acquisition(&self, owner: Owner) -> Option<&Acquisition> {
        self.acquisitions.iter().find(|acquisition| acquisition.owner == owner)
    }

    fn update(&mut self, owner: Owner, change: impl FnOnce(&mut Acquisition)) {
        if let Some(acquisition) = self.acquisitions.iter_mut().find(|acquisition| acquisition.owner == owner)
        {
            change(acquisition);
        }
    }

    /// Registers an acquire request, before anything is sent for it.
    pub(super) fn begin_acquire(&mut self, owner: Owner, now: Moment, keep_for: Duration) {
        self.acquisitions.retain(|acquisition| acquisition.keep_until > now);
        if self.acquisition(owner).is_none() {
            let standing = Standing::Acquiring;
            self.acquisitions.push(Acquisition {
                owner,
                standing,
                may_land: false,
                needs_proof: false,
                keep_until: now,
            });
        }
        self.change_standing(owner, Standing::Abandoned, Standing::Acquiring);
        self.keep(owner, now + keep_for);
    }

    /// Remembers an acquisition for as long as its entry can last.
    pub(super) fn keep(&mut self, owner: Owner, until: Moment) {
        self.update(owner, |acquisition| {
            acquisition.keep_until = acquisition.keep_until.max(until + RETENTION)
        });
    }

    pub(super) fn set_may_land(&mut self, owner: Owner, may_land: bool) {
        self.update(owner, |acquisition| acquisition.may_land = may_land);
    }

    /// Lets only a write end this owner's release.
    pub(super) fn require_proof(&mut self, owner: Owner) {
        self.update(owner, |acquisition| acquisition.needs_proof = true);
    }

    pub(super) fn change_standing(&mut self, owner: Owner, from: Standing, to: Standing) {
        self.update(owner, |acquisition| {
            if acquisition.standing == from {
                acquisition.standing = to;
            }
        });
    }

    pub(super) fn forget(&mut self, owner: Owner) {
        self.acquisitions.retain(|acquisition| acquisition.owner != owner);
    }

    /// Forgets an owner whose acquire request has left nothing, unless an earlier one was granted.
    pub(super) fn forget_unless_granted(&mut self, owner: Owner) {
        if matches!(self.standing(owner), Some(Standing::Acquiring | Standing::Abandoned)) {
            self.forget(owner);
        }
    }

    /// Returns whether discarding this knowledge could affect a later request.
    pub(super) fn is_useful(&self, now: Moment) -> bool {
        let entries = self.snapshot.body.iter().flat_map(|body| &body.holders);
        let native_ttl = self.snapshot.native_holder.as_ref().map(|holder| holder.ttl);
        let watch = entries.map(|entry| entry.ttl).chain(native_ttl).max().unwrap_or_default();
        let keep_for = watch.min(MAX_UNATTENDED_WATCH) + RETENTION;
        self.clock.is_some_and(|clock| now.since(clock.received) < keep_for)
            || self.acquisitions.iter().any(|acquisition| acquisition.keep_until > now)
    }
}
