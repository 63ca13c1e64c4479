//! The engine for Apache ZooKeeper.
//!
//! Every holder and waiter of a lock has an *entry*: an ephemeral sequential node in the lock's directory. Entries are
//! ordered by their sequence number, and the id of the transaction that created an entry is the basis of its fencing
//! token. Their names follow the lock recipes of Curator, kazoo and Go's client, so those can share a lock with Tenure.
//!
//! Pass a `zk://` or `zks://` URL to [`connect`](crate::connect), or use [`Options`] for settings that a URL cannot
//! express. `docs/engines/zookeeper.md` describes the requirements, guarantees and failure modes.

// The modules, from the top layer down:
//
// - `store` implements locking. Its documentation lists the threads, locks and invariants of the whole engine.
// - `nodes` tracks this client's entries, and `sessions` keeps alive the sessions that own them.
// - `names` and `entry` define and parse the stored format. They perform no I/O.
// - `client` speaks the wire protocol, and explains why the engine does not use a general-purpose ZooKeeper client.
mod client;
mod entry;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod names;
mod nodes;
mod options;
mod sessions;
mod store;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

pub use self::options::{Acl, DEFAULT_REQUEST_LIMIT, Layout, Options};
use self::store::{Store, run_detached};
use crate::base::background::Background;
use crate::base::error::{Error, Result};
use crate::base::guarantees::{Ends, Guarantees, Wakes};
use crate::base::key::Key;
use crate::base::time::{MAX_TTL, MIN_TTL};
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, Grant, LockEntry, Page, PrunePage, Record,
    RecordPage, Released, RenewRequest, Renewed, View, update,
};
pub use crate::engine_common::credentials::Credentials;
use crate::engine_common::renewal;
use crate::engine_common::requests::check_value;

const ENGINE: &str = "zookeeper";
/// The number of clients that may wait for one key. It is limited because waiters read the names of all entries.
const MAX_WAITERS: usize = 1024;

/// The syntax of this engine's URLs.
pub(crate) const URLS: &[&str] = &[
    "zk://[user:password@]host[:port][,host[:port]...][/path]",
    "zks://[user:password@]host[:port][,host[:port]...][/path]",
];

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
        token: "no backup is restored that is older than the last grant; after a total data loss, the server's \
                clock is correct, and the lost ensemble averaged fewer than one election per 72 minutes; all \
                clients of a lock have the same path in their URL",
        exclusion: "an ensemble that loses committed data (disks that lose synced writes, a crash while \
                    forceSync is off, a backup that is restored); lock entries that are deleted manually; a \
                    maxSessionTimeout that is lowered below the TTL of a running client; a kazoo client \
                    without extra_lock_patterns locking the same key",
        shortest_term: MIN_TTL,
        longest_term: MAX_TTL,
        longest_queue: MAX_WAITERS,
    }
}

fn with_connect_context(error: Error) -> Error {
    error.operation("connect").engine(ENGINE)
}

/// An [`Engine`] that is connected to a ZooKeeper ensemble. See [`Options`] for an example.
#[derive(Debug)]
#[doc(alias = "zk")]
pub struct Zookeeper(Arc<Store>);

impl Zookeeper {
    /// Parses a URL into [`Options`], which can be adjusted before connecting.
    ///
    /// # Errors
    /// `Invalid` if the URL is malformed.
    #[doc(alias("builder", "from_url"))]
    pub fn options(url: &str) -> Result<Options> {
        Options::from_url(url).map_err(with_connect_context)
    }

    async fn connect(options: Options, background: &Background) -> Result<Zookeeper> {
        Ok(Zookeeper(Store::connect(options, background).await?))
    }
}

#[async_trait]
impl Engine for Zookeeper {
    fn guarantees(&self) -> Guarantees {
        self.0.guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        request.check(&self.guarantees())?;
        check_value(request)?;
        let (node, guard) = self.0.node_for(request);
        run_detached(self.0.background(), self.0.clone().acquire(request.clone(), node, guard)).await
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let request = update::as_request(self, entry, value)?;
        check_value(&request)?;
        run_detached(self.0.background(), self.0.clone().update_lock(request)).await
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        renewal::run(self, request, async { Ok(self.0.renew(&request.entries).await) }).await
    }

    fn renewal_group(&self, entry: &LockEntry) -> u64 {
        self.0.session_of(entry).unwrap_or_default().cast_unsigned()
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        run_detached(self.0.background(), self.0.clone().release(entry.clone())).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        run_detached(self.0.background(), self.0.clone().write_record(entry.clone(), record.clone())).await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        run_detached(self.0.background(), self.0.clone().inspect(key.clone())).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        run_detached(self.0.background(), self.0.clone().list(starts_with.to_owned(), after)).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        run_detached(self.0.background(), self.0.clone().list_records(starts_with.to_owned(), after)).await
    }

    async fn prune(&self, _idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        run_detached(self.0.background(), self.0.clone().prune(after)).await
    }

    async fn time(&self, _key: &Key) -> Result<Duration> {
        run_detached(self.0.background(), self.0.clone().server_time()).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.0.subscribe(listener);
    }
}
