//! The engine for etcd.
//!
//! Every holder and waiter of a lock has an *entry*: an etcd key below `<prefix><key>/` that is attached to an etcd
//! lease. Entries are ordered by create revision, and that revision is the basis of the fencing token. The Go package
//! `concurrency` uses the same layout, so Go programs and Tenure exclude each other and wait in one queue.
//!
//! Pass an `etcd://` or `etcds://` URL to [`connect`](crate::connect), or use [`Options`] for settings that a URL
//! cannot express. `docs/engines/etcd.md` describes the requirements, guarantees and failure modes.

// The modules, from the top layer down:
//
// - `store` implements locking. Its documentation lists the threads, locks and invariants of the whole engine.
// - `entries` and `leases` track what this client has in etcd, and `watches` multiplexes its watches.
// - `version_check` rejects a cluster that would lose locks.
// - `clock` reads the members' wall clock, which dates run records.
// - `names`, `queue` and `record` define and parse the stored format. They perform no I/O.
// - `client` speaks gRPC, and explains why the engine does not use a general-purpose etcd client.
mod client;
mod clock;
mod entries;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod leases;
mod names;
mod options;
mod queue;
mod record;
mod store;
pub(crate) mod version_check;
mod watches;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use self::options::MAX_TTL;
pub use self::options::{DEFAULT_REQUEST_LIMIT, Options};
use self::store::Store;
use crate::base::background::Background;
use crate::base::error::{Error, Result};
use crate::base::guarantees::{Ends, Guarantees, Wakes};
use crate::base::key::Key;
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, Grant, LockEntry, Page, PrunePage, Record,
    RecordPage, Released, RenewRequest, Renewed, View,
};
use crate::engine_common::batch::Batched;
pub use crate::engine_common::credentials::Credentials;

const ENGINE: &str = "etcd";
/// The shortest lease that a server with default settings grants. Each client asks its own server when it connects.
const DEFAULT_MIN_TTL: Duration = Duration::from_secs(2);
/// The number of clients that may wait for one key. It is limited because waiters read the whole queue.
const MAX_WAITERS: usize = 512;

/// The syntax of this engine's URLs.
pub(crate) const URLS: &[&str] = &["etcd://[user:password@]host[:port][,host[:port]]", "etcds://…"];

/// The engine's default guarantees. A connected engine reports the TTL bounds of its server and of `max_ttl`.
pub(crate) fn guarantees() -> Guarantees {
    Guarantees {
        engine: ENGINE,
        shared: true,
        permits: true,
        converts: false,
        fifo: true,
        wakes: Wakes::Watch,
        run_records: true,
        rate_limits: false,
        ends: Ends::Ttl,
        token: "the cluster keeps its data, or starts at a higher revision after it is restored from a backup or \
                recreated",
        exclusion: "lock entries that are deleted or modified manually; a backup that is restored; a stalled leader \
                    that revokes renewed leases, in etcd before 3.4.38, 3.5.23 and 3.6.5, if the URL accepts that \
                    or the client has not seen that version",
        shortest_term: DEFAULT_MIN_TTL,
        longest_term: MAX_TTL,
        longest_queue: MAX_WAITERS,
    }
}

/// An [`Engine`] that is connected to an etcd cluster. See [`Options`] for an example.
pub struct Etcd {
    store: Arc<Store>,
    batched: Batched,
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

impl Etcd {
    /// Parses a URL into [`Options`], which can be adjusted before connecting.
    ///
    /// # Errors
    /// `Invalid` if the URL is malformed.
    #[doc(alias("builder", "from_url"))]
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url).map_err(with_connect_context)
    }

    async fn connect(options: Options, background: &Background) -> Result<Etcd> {
        let store = Store::connect(options, background).await?;
        let batched = Batched::new(store.clone(), store.prefix(), background);
        store.set_mailboxes(batched.mailboxes());
        Ok(Etcd { store, batched })
    }
}

fn with_connect_context(error: Error) -> Error {
    error.operation("connect").engine(ENGINE)
}

#[async_trait]
impl Engine for Etcd {
    fn guarantees(&self) -> Guarantees {
        self.batched.guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        self.batched.acquire(request).await
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        self.batched.update_lock(entry, value).await
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        self.batched.renew(request).await
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.batched.release(entry).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.batched.write_record(entry, record).await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.batched.inspect(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.batched.list(starts_with, after).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        self.batched.list_records(starts_with, after).await
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.store.time_for_job(key).await
    }

    fn may_lack_clock(&self) -> bool {
        true
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.batched.prune(idle, after).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.batched.subscribe(listener);
    }
}
