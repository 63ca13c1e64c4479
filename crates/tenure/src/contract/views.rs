//! What an engine reports when it inspects, lists or prunes keys.

use std::time::Duration;

use super::{Mode, Wake};
use crate::base::key::{Key, Owner};

/// A run record: data that is stored with a key and outlives its locks. Run-once jobs keep their state in it.
#[doc(alias = "RunRecord")]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record(pub Vec<u8>);

/// The state of a key, as an engine reports it.
///
/// An engine also sets two fields that programs do not need. `physical` lists the key's names in the store, with the
/// lock's own name first. `wake` is a [`Wake`] that resolves when inspecting the key again may be worthwhile.
#[derive(Debug)]
pub struct View {
    /// The holders. It is empty if the key is free.
    pub holders: Vec<Holder>,
    /// The waiters, in queue order.
    pub waiters: Vec<Owner>,
    /// The key's run record, and its age by the store's clock. [`last_run`](View::last_run) interprets it.
    pub note: Option<(Record, Duration)>,
    /// Every name under which the store may keep data for this key, whether or not it exists now. The lock's own name
    /// comes first.
    #[doc(hidden)]
    pub physical: Vec<String>,
    /// Resolves when inspecting the key again may be worthwhile.
    #[doc(hidden)]
    pub wake: Wake,
}

/// One holder of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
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

/// The position at which a listing continues. Only the engine that created it can interpret it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cursor(pub String);

/// A page of a listing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The keys, in no particular order.
    pub keys: Vec<Key>,
    /// Where the next page starts, or `None` on the last page.
    pub next: Option<Cursor>,
}

/// A page of run records. An engine outside this crate sets the fields of the default page, which is empty.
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
