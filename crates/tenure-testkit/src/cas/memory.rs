//! A complete store for the compare-and-swap engine, which keeps its cells in the memory of this process.
//!
//! It uses only Tenure's public API. A store for a real server has the same three parts: the [`CellStore`]
//! implementation, a function that [opens](open) a URL, and one that [registers](register) the URL's scheme.
//!
//! ```
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
//! tenure_testkit::cas::memory::register()?;
//!
//! let tenure = tenure::connect("cells://example?ttl=15s").await?;
//! let lease = tenure.mutex("reports").acquire().await?;
//! lease.release().await?.or_lost()?;
//! # tenure.close().await }
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use tenure::engine::cas::{CasEngine, Cell, CellStore, Profile, Reading, StoreUrl, Version, Write, Written};
use tenure::engine::{Cursor, Engine};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Background, Error, ErrorKind, Result};

const NAME: &str = "cells";
/// The forms of the store's URLs, as `tenure::engine::known` lists them.
const URLS: &[&str] = &["cells://NAME"];
/// A third of it leaves a renewal enough time for a read and a write.
const MIN_TTL: Duration = Duration::from_secs(5);
/// The clock counts whole seconds, like the `Date` header of an HTTP server.
const TICK: Duration = Duration::from_secs(1);
const PAGE_SIZE: usize = 100;

/// A store of cells in memory. Clones share their cells.
#[derive(Clone)]
pub struct MemoryStore {
    state: Arc<Mutex<State>>,
    clock: Arc<dyn Fn() -> Duration + Send + Sync>,
}

#[derive(Default)]
struct State {
    cells: BTreeMap<String, Cell>,
    /// The source of versions. It belongs to the store, so a cell that is deleted and created again repeats none.
    writes: u64,
}

impl MemoryStore {
    /// Creates an empty store on the machine's wall clock.
    #[must_use]
    pub fn new() -> MemoryStore {
        MemoryStore::with_clock(|| SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())
    }

    /// Creates an empty store whose `clock` returns the time since the Unix epoch.
    #[must_use]
    pub fn with_clock(clock: impl Fn() -> Duration + Send + Sync + 'static) -> MemoryStore {
        MemoryStore { state: Arc::default(), clock: Arc::new(clock) }
    }

    /// Returns the store that URLs with this name share, and creates it if there is none.
    #[must_use]
    pub fn named(name: &str) -> MemoryStore {
        static STORES: Mutex<BTreeMap<String, MemoryStore>> = Mutex::new(BTreeMap::new());
        let mut stores = STORES.lock();
        stores.entry(name.to_owned()).or_default().clone()
    }

    /// Returns a cell, or `None` if it does not exist.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<Cell> {
        self.state().cells.get(name).cloned()
    }

    /// Stores a body if the cell has the expected version, or is absent and none is expected. Returns the new version.
    #[must_use]
    pub fn put(&self, name: &str, expected: Option<&Version>, body: &str) -> Option<Version> {
        let now = self.time();
        // The comparison and the write happen under one lock. A real store must make them one atomic request.
        let mut state = self.state();
        if state.cells.get(name).map(|cell| &cell.version) != expected {
            return None;
        }
        state.writes += 1;
        let version = Version::new(state.writes.to_string());
        let mut cell = Cell::new(version.clone(), Some(body.into()));
        cell.created_at = state.cells.get(name).map_or(Some(now), |replaced| replaced.created_at);
        state.cells.insert(name.to_owned(), cell);
        Some(version)
    }

    /// Deletes a cell whatever its version is, as an operator would.
    pub fn delete(&self, name: &str) {
        self.state().cells.remove(name);
    }

    /// Returns the names of all cells, in order.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.state().cells.keys().cloned().collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns the store's time, rounded down to a tick.
    #[must_use]
    pub fn time(&self) -> Duration {
        Duration::from_secs((self.clock)().as_secs())
    }
}

impl Default for MemoryStore {
    fn default() -> MemoryStore {
        MemoryStore::new()
    }
}

// A real store must keep its credentials out of this output.
impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryStore").finish_non_exhaustive()
    }
}

#[async_trait]
impl CellStore for MemoryStore {
    fn profile(&self) -> Profile {
        profile()
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        Ok(Reading::new(self.get(name), self.time()))
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        // This write cannot fail. If a real one fails after it may have been sent, return `Err(error.maybe())`.
        Ok(match self.put(&write.name, write.expected.as_ref(), &write.body) {
            Some(version) => Written::Done { version, time: Some(self.time()) },
            None => Written::Rejected { pause: Duration::ZERO },
        })
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        let start = after.map_or(Bound::Unbounded, |cursor| Bound::Excluded(cursor.0));
        let state = self.state();
        let page = state.cells.range((start, Bound::Unbounded)).take(PAGE_SIZE);
        let names: Vec<String> = page.map(|(name, _)| name.clone()).collect();
        let next = names.last().filter(|_| names.len() == PAGE_SIZE).cloned().map(Cursor);
        Ok((names, next))
    }

    async fn remove(&self, name: &str, version: &Version) -> Result<bool> {
        let mut state = self.state();
        let is_unchanged = state.cells.get(name).is_some_and(|cell| cell.version == *version);
        if is_unchanged {
            state.cells.remove(name);
        }
        Ok(is_unchanged)
    }
}

/// Returns the properties of every memory store.
#[must_use]
pub fn profile() -> Profile {
    let mut profile = Profile::new(NAME, MIN_TTL, TICK);
    profile.can_remove = true;
    profile
}

/// Opens the store that a URL of the form `cells://NAME` names.
///
/// # Errors
/// `Invalid` if the URL has no name, or a parameter that is unknown or malformed.
pub async fn open(url: &str, background: &Background) -> Result<Arc<dyn Engine>> {
    // The list names the store's own parameters. The parser adds those that all such engines share.
    let url = StoreUrl::parse(url, &[])?;
    let name = url.address().to_owned();
    if name.is_empty() {
        let error = Error::new(ErrorKind::Invalid, "the URL names no store");
        return Err(error.advice("write cells://NAME").engine(NAME));
    }
    // A real store opens its connections in this future, and checks there that the server honors conditions.
    let connect = async move { Ok(MemoryStore::named(&name)) };
    Ok(Arc::new(CasEngine::connect(connect, url.options()?, background).await?))
}

/// Makes `tenure::connect` accept the scheme `cells:` in this process.
///
/// # Errors
/// `Invalid` if another engine has that scheme.
pub fn register() -> Result<()> {
    tenure::engine::register(
        URLS,
        || profile().guarantees(),
        |url, background| Box::pin(open(url, background)),
    )
}
