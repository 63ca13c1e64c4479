//! One engine for every store that has compare-and-swap and a clock, such as Kubernetes and S3.
//!
//! A store implements [`CellStore`], which reads and conditionally writes versioned records. [`CasEngine`] adds
//! expiry, fencing tokens and run records. It supports mutexes, elections, sets of keys and run-once jobs. It has no
//! queue, and rejects shared locks and permits.
//!
//! | Call | Requests without contention |
//! | --- | --- |
//! | Acquire | One read and one write |
//! | Renew, release, store a run record | One write |
//! | Wait | About one read per second, and no write |
//!
//! The guide `docs/internals/adding-an-engine.md` in the repository walks through a complete store.
//!
//! # Internals
//!
//! `rules` is the state machine, and `knowledge` decides which replies to believe. Neither does I/O. `client` runs
//! them against the store.
//!
//! Every call runs as a task on the client's renewal runtime, so dropping its future cancels nothing. The store's
//! connections live there too, which keeps renewals independent of the caller's runtime (R2).

mod body;
mod cells;
mod client;
mod clock;
mod inspect;
mod knowledge;
mod locks;
mod names;
mod options;
mod renewals;
mod rules;
mod store;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tokio::task::JoinHandle;

use self::client::Client;
use self::knowledge::Standing;
pub use self::names::cell_name;
pub use self::options::{Options, StoreUrl};
pub use self::store::{Cell, CellStore, NativeHolder, Profile, Reading, Shown, Version, Write, Written};
use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result, closed};
use crate::base::guarantees::Guarantees;
use crate::base::key::Key;
use crate::base::url::parse::{checked_prefix, clamp_timeout, invalid};
use crate::contract::interest::Interest;
use crate::contract::update::not_held;
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, Grant, LockEntry, Page, PrunePage, Record,
    RecordPage, Released, RenewRequest, Renewed, View, update,
};
use crate::engine_common::renewal;
use crate::engine_common::requests::check_value;

/// An [`Engine`] on a [`CellStore`].
pub struct CasEngine(Arc<Client>);

impl CasEngine {
    /// Creates an engine on a store that has opened no connection yet.
    ///
    /// # Errors
    /// `Invalid` if the prefix or the maximum TTL is out of bounds.
    pub fn new(store: impl CellStore, mut options: Options, background: &Background) -> Result<CasEngine> {
        let Profile { name, min_ttl, .. } = store.profile();
        checked_prefix(&options.prefix).map_err(|error| error.engine(name))?;
        if let Some(max_ttl) = options.max_ttl.filter(|max_ttl| *max_ttl < min_ttl) {
            let what = format!("a max_ttl of {max_ttl:?} is shorter than the minimum TTL, {min_ttl:?}");
            return Err(invalid(what).engine(name));
        }
        options.timeout = clamp_timeout(options.timeout);
        Ok(CasEngine(Arc::new(Client::new(Box::new(store), options, background))))
    }

    /// Creates an engine on the store that `connect` returns. That future runs on the renewal runtime, so that the
    /// connections that it opens do not depend on the caller's runtime. It must enforce its own timeouts.
    ///
    /// # Errors
    /// The error of `connect`, or as for [`new`](CasEngine::new).
    pub async fn connect<S: CellStore>(
        connect: impl Future<Output = Result<S>> + Send + 'static,
        options: Options,
        background: &Background,
    ) -> Result<CasEngine> {
        let store = join(background.renewals().spawn(connect)).await.map_err(Error::surely)??;
        CasEngine::new(store, options, background)
    }

    /// Returns the store, for example to examine it. It can be downcast to its own type through [`Any`](std::any::Any).
    #[must_use]
    pub fn store(&self) -> &dyn CellStore {
        &*self.0.store
    }

    /// Starts a call as a task, which runs to completion even if the returned future is dropped.
    fn spawn<T, F, C>(&self, call: C) -> impl Future<Output = Result<T>> + use<T, F, C>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
        C: FnOnce(Arc<Client>) -> F,
    {
        join(self.0.background.renewals().spawn(call(self.0.clone())))
    }
}

async fn join<T>(task: JoinHandle<T>) -> Result<T> {
    task.await.map_err(|error| {
        if error.is_cancelled() {
            closed().maybe()
        } else {
            Error::new(ErrorKind::Internal, "the store's implementation panicked").maybe()
        }
    })
}

impl fmt::Debug for CasEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("CasEngine").field(&self.0.store).finish()
    }
}

#[async_trait]
impl Engine for CasEngine {
    fn guarantees(&self) -> Guarantees {
        let guarantees = self.0.profile.guarantees();
        let max_ttl = guarantees.longest_term.min(self.0.options.max_ttl.unwrap_or(Duration::MAX));
        Guarantees { longest_term: max_ttl, ..guarantees }
    }

    fn subscribe(&self, listener: EventListener) {
        self.0.events.register(listener);
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        request.check(&self.guarantees())?;
        check_value(request)?;
        let cell = self.0.cell_of(&request.key);
        // It is registered before its task starts, so that a release that follows can stop it.
        cell.knowledge().begin_acquire(
            request.owner,
            self.0.background.now(),
            request.ttl + self.0.options.timeout,
        );
        let request = request.clone();
        self.spawn(|client| async move { client.acquire(&cell, &request).await }).await?
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let request = update::as_request(self, entry, value)?;
        check_value(&request)?;
        let grant = self.spawn(|client| async move { client.update_lock(&request).await }).await??;
        grant.ok_or_else(not_held)
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        let renew = async {
            let entries = request.entries.clone();
            let interest = Interest::current();
            self.spawn(|client| async move { client.renew_batch(entries, interest).await }).await
        };
        renewal::run(self, request, renew).await
    }

    fn renewal_group(&self, entry: &LockEntry) -> u64 {
        renewal::group_of(entry.key.as_str())
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        let cell = self.0.cell_of(&entry.key);
        cell.knowledge().change_standing(entry.owner, Standing::Acquiring, Standing::Abandoned);
        let entry = entry.clone();
        self.spawn(|client| async move { client.release(&cell, &entry).await }).await?
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let (entry, record) = (entry.clone(), record.clone());
        self.spawn(|client| async move { client.store_record(&entry, &record).await }).await?
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        let key = key.clone();
        self.spawn(|client| async move { client.inspect(&key).await }).await?
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let starts_with = starts_with.to_owned();
        self.spawn(|client| async move { client.list(&starts_with, after).await }).await?
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let starts_with = starts_with.to_owned();
        self.spawn(|client| async move { client.list_records(&starts_with, after).await }).await?
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        let key = key.clone();
        self.spawn(|client| async move { client.time(&key).await }).await?
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.spawn(|client| async move { client.prune(idle, after).await }).await?
    }

    fn takeover_delay(&self) -> Option<Duration> {
        // The holder rounds the store's time up by a tick, and the newcomer rounds it down.
        Some(self.0.options.skew? + self.0.profile.tick * 2)
    }
}
