//! Ends the requests of an engine when the caller's runtime, on which its connections run, shuts down.
//!
//! An engine's timeouts run on that runtime too, so a request from another runtime would otherwise wait forever.
//! Renewals have their own thread and continue, because a lease may still be in use.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;

use crate::base::background::Background;
use crate::base::error::{ErrorKind, Result};
use crate::base::guarantees::Guarantees;
use crate::base::key::Key;
use crate::base::shutdown::{ShutdownWatch, runtime_shut_down};
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, Grant, LockEntry, LossHints, Page, PrunePage, RateReply,
    RateRequest, Record, RecordPage, Released, Renewed, View,
};

/// How long a release after the shutdown counts as pending work.
const LAST_RELEASE_TIMEOUT: Duration = Duration::from_millis(250);

struct RuntimeBound {
    engine: Arc<dyn Engine>,
    runtime: Arc<ShutdownWatch>,
    background: Background,
}

/// Binds an engine to the request runtime, if the client neither owns that runtime nor can replace it.
pub(super) fn bind(engine: Arc<dyn Engine>, background: &Background) -> Arc<dyn Engine> {
    match background.callers_runtime().filter(|_| !background.has_fallback()) {
        Some(runtime) => {
            Arc::new(RuntimeBound { engine, runtime: runtime.clone(), background: background.clone() })
        }
        None => engine,
    }
}

impl RuntimeBound {
    async fn read<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let reply = tokio::select! {
            // Polling the request could poll a timer of the runtime, which panics after the shutdown.
            biased;
            () = self.runtime.shut_down() => return Err(runtime_shut_down()),
            reply = request => reply,
        };
        // An engine may notice the end of its tasks first.
        reply.map_err(|error| if error.kind() == ErrorKind::Closed { runtime_shut_down() } else { error })
    }

    async fn write<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        if self.runtime.has_shut_down() {
            return Err(runtime_shut_down());
        }
        let reply = self.read(request).await;
        reply.map_err(|error| if error.kind() == ErrorKind::Closed { error.maybe() } else { error })
    }

    /// Tries a release on the renewal runtime. That works on an engine without connections, and SQLite would otherwise
    /// keep the lock until the client is dropped.
    fn release_after_shutdown(&self, entry: LockEntry) {
        let engine = self.engine.clone();
        let pending = self.background.owe();
        self.background.renewals().spawn(async move {
            let _ = tokio::time::timeout(LAST_RELEASE_TIMEOUT, engine.release(&entry)).await;
            drop(pending);
        });
    }
}

#[async_trait]
impl Engine for RuntimeBound {
    fn promises(&self) -> Guarantees {
        self.engine.promises()
    }

    async fn claim(&self, request: &AcquireRequest) -> Result<Answer> {
        self.write(self.engine.claim(request)).await
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        self.write(self.engine.update_lock(entry, value)).await
    }

    async fn renew(&self, entries: &[LockEntry]) -> Vec<Renewed> {
        self.engine.renew(entries).await
    }

    async fn renew_once(&self, entries: &[LockEntry]) -> Vec<Renewed> {
        self.engine.renew_once(entries).await
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        if self.runtime.has_shut_down() {
            self.release_after_shutdown(entry.clone());
            return Err(runtime_shut_down().maybe());
        }
        self.write(self.engine.release(entry)).await
    }

    async fn note(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.write(self.engine.note(entry, record)).await
    }

    async fn look(&self, key: &Key) -> Result<View> {
        self.read(self.engine.look(key)).await
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.read(self.engine.inspect_holders(key)).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.read(self.engine.list(starts_with, after)).await
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        self.read(self.engine.list_records(starts_with, after)).await
    }

    async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        self.write(self.engine.rate_limit(request)).await
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.read(self.engine.time(key)).await
    }

    async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.write(self.engine.prune(idle, after)).await
    }

    fn renewal_group(&self, entry: &LockEntry) -> u64 {
        self.engine.renewal_group(entry)
    }

    fn records_complete_since(&self, key: &Key) -> Option<Duration> {
        self.engine.records_complete_since(key)
    }

    fn may_lack_clock(&self) -> bool {
        self.engine.may_lack_clock()
    }

    fn takeover_delay(&self) -> Option<Duration> {
        self.engine.takeover_delay()
    }

    fn on_doubt(&self, hints: LossHints) {
        self.engine.on_doubt(hints);
    }
}

impl fmt::Debug for RuntimeBound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.engine.fmt(f)
    }
}
