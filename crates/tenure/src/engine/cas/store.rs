//! The interface that a store implements, and the values that pass through it.

use std::any::Any;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::guarantees::{Ends, Guarantees, Wakes};
use crate::base::time::MAX_TTL;
use crate::contract::Cursor;

/// A store of versioned records with compare-and-swap and a clock. Each record is called a *cell*.
///
/// # Contract
///
/// - A write is atomic. If it is answered with [`Written::Done`], it is also durable.
/// - A version identifies one state of one cell. It may be a hash of the body, because the engine never repeats a body.
/// - A read returns only durable writes. The engine accepts a read that shows its own write as proof of that write.
/// - A read may be stale, although that causes needless retries. It must not miss a cell that is over 14 s old.
/// - Times are durations since the Unix epoch, by the store's clock. The store must have read its clock between the
///   request and the reply. It may round down by up to [`Profile::tick`].
/// - If a write fails although it may have been executed, or may still be, the error must
///   [say so](Error::may_have_taken_effect).
/// - A store should not retry, because the engine does. It needs no timeouts, because the engine drops overdue futures.
///
/// The engine calls every method on the client's [renewal runtime](crate::Background::renewals). No method may block.
#[async_trait]
pub trait CellStore: fmt::Debug + Any + Send + Sync {
    /// Describes the store. The result must not change.
    fn profile(&self) -> Profile;

    /// Returns the server and the place in it where the cells are kept, for operators. It must not contain a secret.
    fn location(&self) -> Option<String> {
        None
    }

    /// Returns the full name of a cell, as an operator would look it up. The default returns `name`.
    fn locate(&self, name: &str) -> String {
        name.to_owned()
    }

    /// Reads a cell. The reply has the store's time even if the cell does not exist.
    async fn read(&self, name: &str) -> Result<Reading>;

    /// Replaces a cell if it has the expected version, or creates it if none is expected and it does not exist.
    async fn write(&self, write: &Write) -> Result<Written>;

    /// Returns the names of up to 100 cells, and the cursor of the next page if there is one.
    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)>;

    /// Deletes a cell if it has this version, and returns whether it did. The engine calls this only for pruning, and
    /// only if [`Profile::can_remove`] is set.
    async fn remove(&self, name: &str, version: &Version) -> Result<bool> {
        let _ = (name, version);
        Err(Error::new(ErrorKind::Unsupported, "this store cannot delete conditionally"))
    }

    /// Returns a check that this client could renew a lock in a cell, or `None` if there is nothing left to check.
    ///
    /// The engine asks before every acquire request, so a store remembers a check that has passed. The check counts as
    /// one request, and must not change the cell. If it fails, so does the acquire request.
    #[doc(hidden)]
    fn renewal_check<'a>(
        &'a self,
        name: &'a str,
    ) -> Option<Pin<Box<dyn Future<Output = Result<()>> + Send + 'a>>> {
        let _ = name;
        None
    }
}

/// The properties of a store that the engine depends on.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Profile {
    /// The engine's name, such as `s3`.
    pub name: &'static str,
    /// The minimum TTL. A third of it should be enough for several requests.
    pub min_ttl: Duration,
    /// The resolution of the store's clock.
    pub tick: Duration,
    /// Whether the store has its own field for the holder, which other programs read and write. Such a store applies
    /// [`Write::shown`] and reports [`Cell::native_holder`]. The default is `false`.
    pub shows_holder: bool,
    /// Whether the store implements [`CellStore::remove`]. The default is `false`.
    pub can_remove: bool,
    /// The conditions under which mutual exclusion can fail. The default lists those of every such store.
    pub exclusion: &'static str,
    /// Whether [`Cell::created_at`] is the time of the latest write, because the store keeps no other date.
    pub(crate) dates_latest_write: bool,
}

impl Profile {
    /// Creates the profile of a store that has only the required operations.
    #[must_use]
    pub const fn new(name: &'static str, min_ttl: Duration, tick: Duration) -> Profile {
        let exclusion = "a lock's record is deleted, edited or rolled back while it is held; the clocks of the \
                         store, or of a proxy in front of it, differ or step by more than `skew`; two copies of \
                         the store both accept writes";
        Profile {
            name,
            min_ttl,
            tick,
            shows_holder: false,
            can_remove: false,
            exclusion,
            dates_latest_write: false,
        }
    }

    /// Returns the guarantees of an engine on this store.
    #[must_use]
    pub fn guarantees(&self) -> Guarantees {
        Guarantees {
            engine: self.name,
            shared: false,
            permits: false,
            converts: false,
            fifo: false,
            wakes: Wakes::Poll,
            run_records: true,
            rate_limits: false,
            ends: Ends::Ttl,
            token: "the store's clocks agree to within 10 s; no record is deleted within a minute of its \
                    creation, or of Tenure's first write to it; no record is rolled back or restored within \
                    a minute of its last grant",
            exclusion: self.exclusion,
            shortest_term: self.min_ttl,
            longest_term: MAX_TTL,
            longest_queue: 0,
        }
    }
}

/// Identifies one state of a cell. The engine only compares versions for equality. Cloning is cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct Version(Arc<[u8]>);

impl Version {
    /// Creates a version from whatever the store needs for a conditional write, such as an ETag.
    #[must_use]
    pub fn new(bytes: impl AsRef<[u8]>) -> Version {
        Version(bytes.as_ref().into())
    }

    /// Returns the bytes from which the version was created.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Version({})", self.0.escape_ascii())
    }
}

/// The reply to a read.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Reading {
    /// The cell, or `None` if it does not exist.
    pub cell: Option<Cell>,
    /// The store's time.
    pub time: Duration,
}

impl Reading {
    /// Creates a reply.
    #[must_use]
    pub fn new(cell: Option<Cell>, time: Duration) -> Reading {
        Reading { cell, time }
    }
}

/// One state of a cell.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Cell {
    /// The version of this state.
    pub version: Version,
    /// The body that the engine wrote. It is `None` if another program created the cell, and that program takes part
    /// in locking through [`native_holder`](Cell::native_holder).
    pub body: Option<Vec<u8>>,
    /// The holder that the store's own field names, whoever wrote it.
    pub native_holder: Option<NativeHolder>,
    /// When the store created the cell, by its own clock. A custom store must keep it when it replaces the cell.
    ///
    /// Without it, a create that arrives just after a deletion can lower a token if the store's clocks differ.
    pub created_at: Option<Duration>,
}

impl Cell {
    /// Creates a cell without a native holder.
    #[must_use]
    pub fn new(version: Version, body: Option<Vec<u8>>) -> Cell {
        Cell { version, body, native_holder: None, created_at: None }
    }
}

/// A holder as the store's own fields describe it, such as the `spec` of a Kubernetes Lease.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct NativeHolder {
    /// The holder's name, which is not empty.
    pub identity: String,
    /// Any bytes that change with each renewal.
    pub heartbeat: Vec<u8>,
    /// How long the holder relies on one renewal.
    pub ttl: Duration,
    /// When the last renewal was written, by the store's clock. Without it, a dead holder must be watched for its TTL.
    pub renewed_at: Option<Duration>,
}

impl NativeHolder {
    /// Creates a holder whose last renewal has no known time.
    #[must_use]
    pub fn new(identity: String, heartbeat: Vec<u8>, ttl: Duration) -> NativeHolder {
        NativeHolder { identity, heartbeat, ttl, renewed_at: None }
    }
}

/// A conditional write.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Write {
    /// The cell's name. It has at most 253 of the characters `a-z`, `0-9`, `-` and `.`, and is a valid DNS subdomain.
    pub name: String,
    /// The version that the cell must have, or `None` if the cell must not exist.
    pub expected: Option<Version>,
    /// The new body, which is JSON of at most 192 KiB.
    pub body: String,
    /// What the store's own field for the holder must show afterwards. Stores without such a field ignore it.
    pub shown: Shown,
}

impl Write {
    /// Creates a write that leaves the native holder unchanged.
    #[must_use]
    pub fn new(name: String, expected: Option<Version>, body: String) -> Write {
        Write { name, expected, body, shown: Shown::Unchanged }
    }
}

/// The change that a write makes to the store's own field for the holder.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Shown {
    /// The field stays as it is.
    Unchanged,
    /// The field names no holder.
    Free,
    /// The field names this holder, with a heartbeat that other programs recognize as new.
    Held {
        /// The holder's name.
        identity: String,
        /// How long the holder relies on this write.
        ttl: Duration,
        /// An estimate of the store's time.
        now: Duration,
    },
}

/// The reply to a write.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Written {
    /// The write was executed.
    Done {
        /// The cell's new version.
        version: Version,
        /// The store's time, if the reply has it. Without it, the engine reads the cell about once per TTL.
        time: Option<Duration>,
    },
    /// The condition failed, another write interfered, or the store is throttling writes.
    ///
    /// The engine does not conclude that nothing was written, because a retry in a library or a proxy can conflict
    /// with its own first attempt. It reads the cell to find out.
    Rejected {
        /// How long to wait before the next request for this cell.
        pause: Duration,
    },
}
