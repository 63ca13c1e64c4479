//! An in-process store for testing code that uses locks.
//!
//! The store supports several clients, follows the test's clock, and simulates outages and lost leases on demand. The
//! guide `docs/guides/rust.md` in the repository has more examples.
//!
//! # Examples
//! ```
//! # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() -> tenure::Result<()> {
//! let store = tenure::testing::Store::new();
//! let one = store.client();
//! let other = store.client();
//!
//! let lease = one.mutex("report").acquire().await?;
//! assert!(other.mutex("report").try_acquire().await?.is_none());
//!
//! store.set_available(false);
//! lease.lost().await; // Takes no real time on a paused clock.
//! # Ok(()) }
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;

use crate::base::unpoisoned::Mutex;
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, Grant, LockEntry, Mode, Page, PrunePage,
    RateReply, RateRequest, Record, RecordPage, Released, RenewRequest, Renewed, StoreEvent, View,
};
use crate::engine::memory::Memory;
use crate::{Background, Error, ErrorKind, Guarantees, Key, Result, Tenure};

/// An in-process store that runs on the test's runtime and uses its clock, paused or not. It is cheap to clone.
#[doc(alias("Mock", "Fake"))]
#[derive(Clone, Debug)]
pub struct Store(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    memory: Memory,
    answers: AtomicBool,
    clients: AtomicU64,
    listeners: Mutex<Vec<EventListener>>,
}

impl Store {
    /// Creates an empty store.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    #[must_use]
    #[expect(clippy::new_without_default, reason = "a default should not need a runtime")]
    pub fn new() -> Store {
        let memory = Memory::new(&Background::on_this_runtime(0));
        Store(Arc::new(Shared {
            memory,
            answers: true.into(),
            clients: 1.into(),
            listeners: Mutex::default(),
        }))
    }

    /// Creates a client that behaves like one in another process.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    #[must_use]
    pub fn client(&self) -> Tenure {
        let background = Background::on_this_runtime(self.0.clients.fetch_add(1, Ordering::Relaxed));
        let engine = Connection { memory: self.0.memory.client(&background), store: self.0.clone() };
        Tenure::with_background(Arc::new(engine), background)
    }

    /// Starts an outage with `false`, and ends it with `true`. During an outage, every request fails with `Unavailable`
    /// and TTLs keep running.
    #[doc(alias = "outage")]
    pub fn set_available(&self, is_available: bool) {
        self.0.answers.store(is_available, Ordering::SeqCst);
    }

    /// Returns the current number of holders of `key`.
    #[must_use]
    pub fn holders(&self, key: &str) -> usize {
        Key::new(key).map_or(0, |key| self.0.memory.peek(&key).0.len())
    }

    /// Removes all holders of a key, as an operator or a failover would. The holders are notified without the clock
    /// advancing.
    ///
    /// # Errors
    /// `Invalid` for an invalid key.
    ///
    /// # Cancel safety
    /// This method never waits.
    #[doc(alias("revoke", "force_release"))]
    pub async fn take_away(&self, key: &str) -> Result<()> {
        let key = Key::new(key)?;
        for owner in self.0.memory.peek(&key).0 {
            let entry =
                LockEntry { key: key.clone(), owner, mode: Mode::Exclusive, term: Duration::ZERO, raw: None };
            let _ = self.0.memory.release(&entry).await?;
            for listener in self.0.listeners.lock().iter() {
                listener.send(StoreEvent::LossHint(owner));
            }
        }
        Ok(())
    }
}

/// One client's view of the store.
#[derive(Debug)]
struct Connection {
    memory: Memory,
    store: Arc<Shared>,
}

impl Connection {
    fn if_available(&self) -> Result<&Memory> {
        if self.store.answers.load(Ordering::SeqCst) {
            Ok(&self.memory)
        } else {
            Err(Error::new(ErrorKind::Unavailable, "the test has switched the store off"))
        }
    }
}

#[async_trait]
impl Engine for Connection {
    fn guarantees(&self) -> Guarantees {
        self.memory.guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        self.if_available()?.acquire(request).await
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        self.if_available()?.update_lock(entry, value).await
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        match self.if_available() {
            Ok(memory) => memory.renew(request).await,
            Err(error) => request.unknown(&error),
        }
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.if_available()?.release(entry).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.if_available()?.write_record(entry, record).await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.if_available()?.inspect(key).await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.if_available()?.inspect_holders(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.if_available()?.list(starts_with, after).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        self.if_available()?.list_records(starts_with, after).await
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.if_available()?.prune(idle, after).await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.if_available()?.rate_limit(request).await
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.if_available()?.time(key).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.store.listeners.lock().push(listener);
    }
}
