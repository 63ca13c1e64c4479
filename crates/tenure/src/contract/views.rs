//! What an engine reports when it inspects, lists or prunes keys.

use std::time::Duration;

use super::{Mode, Wake};
use crate::base::key::{Key, Owner};

/// A run record: data that is stored with a key and outlives its locks. Run-once jobs keep their state in it.
#[doc(alias = "RunRecord")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record(pub Vec<u8>);

/// The state of a key, as an engine reports it.
#[derive(Debug)]
#[non_exhaustive]
pub struct View {
    /// The holders. It is empty if the key is free.
    pub holders: Vec<Holder>,
    /// The waiters, in queue order.
    pub waiters: Vec<Owner>,
    /// The key's run record, and its age by the store's clock. [`last_run`](View::last_run) interprets it.
    pub record: Option<(Record, Duration)>,
    /// Every name under which the store may keep data for this key, whether or not it exists now. The lock's own name
    /// comes first.
    pub physical: Vec<String>,
    /// Resolves when inspecting the key again may be worthwhile.
    pub wake: Wake,
}

impl View {
    /// Creates the view of a key without waiters or a run record.
    #[must_use]
    pub fn new(holders: Vec<Holder>, wake: Wake) -> View {
        View { holders, waiters: Vec::new(), record: None, physical: Vec::new(), wake }
    }
}

/// One holder of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The owner, or `None` if the holder is not a Tenure client.
    pub owner: Option<Owner>,
    /// How the key is held.
    pub mode: Mode,
    /// The remaining TTL.
    pub remaining: Duration,
    /// The store's fencing token, if the store keeps it with the lock.
    pub raw: Option<u64>,
    /// The holder's process as `pid@host`, if it is known.
    pub host: Option<String>,
    /// When the lock was acquired, in Unix milliseconds by the holder's clock, if that is known. It is meant only for
    /// display.
    pub since_unix_ms: Option<u64>,
    /// The holder's value.
    pub value: Vec<u8>,
}

impl Holder {
    /// Creates a holder about which nothing else is known.
    #[must_use]
    pub fn new(owner: Option<Owner>, mode: Mode, remaining: Duration) -> Holder {
        Holder { owner, mode, remaining, raw: None, host: None, since_unix_ms: None, value: Vec::new() }
    }
}

/// The position at which a listing continues. Only the engine that created it can interpret it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor(pub String);

/// A page of a listing. The default is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Page {
    /// The keys, in no particular order.
    pub keys: Vec<Key>,
    /// Where the next page starts, or `None` on the last page.
    pub next: Option<Cursor>,
}

/// A page of run records. The default is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecordPage {
    /// Each key with its run record and that record's age by the store's clock, in no particular order.
    pub records: Vec<(Key, Record, Duration)>,
    /// Where the next page starts, or `None` on the last page.
    pub next: Option<Cursor>,
}

/// What one call of [`Engine::prune`](super::Engine::prune) has deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PrunePage {
    /// The number of unused keys.
    pub keys: u64,
    /// The number of expired run records.
    pub records: u64,
    /// Where the next call continues, or `None` if pruning is complete.
    pub next: Option<Cursor>,
}
