//! The core's access to its engine. It adds the operation, the key and the engine's name to every error.
//!
//! It also ends the requests when the caller's runtime, on which the engine's connections run, shuts down. The engine's
//! timeouts run on that runtime too, so a request from another runtime would otherwise wait forever. Renewals have
//! their own thread and continue, because a lease may still be in use.

use std::sync::Arc;
use std::time::Duration;

use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Key;
use crate::base::shutdown::{ShutdownWatch, runtime_shut_down};
use crate::contract::{
    AcquireRequest, Answer, Cursor, Engine, Grant, LockEntry, Page, PrunePage, RateReply, RateRequest,
    Record, RecordPage, Released, RenewRequest, Renewed, View,
};

/// How long a release after the shutdown counts as pending work.
const LAST_RELEASE_TIMEOUT: Duration = Duration::from_millis(250);

/// The methods are those of [`Engine`] that send a request.
pub(crate) struct EngineHandle {
    pub(crate) plain: Arc<dyn Engine>,
    name: &'static str,
    /// The request runtime, if the client neither owns it nor can replace it.
    runtime: Option<Arc<ShutdownWatch>>,
    background: Background,
}

impl EngineHandle {
    pub(super) fn new(engine: Arc<dyn Engine>, background: &Background) -> EngineHandle {
        EngineHandle {
            name: engine.guarantees().engine,
            plain: engine,
            runtime: background.callers_runtime().filter(|_| !background.has_fallback()).cloned(),
            background: background.clone(),
        }
    }

    pub(crate) async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        self.write(self.plain.acquire(request)).await.map_err(self.context("acquire", Some(&request.key)))
    }

    pub(crate) async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let grant = self.write(self.plain.update_lock(entry, value)).await;
        grant.map_err(self.context("update_lock", Some(&entry.key)))
    }

    pub(crate) async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        let mut replies = self.plain.renew(request).await;
        for (reply, entry) in replies.iter_mut().zip(&request.entries) {
            if let Renewed::Unknown(error) = reply {
                *error = self.context("renew", Some(&entry.key))(error.clone());
            }
        }
        replies
    }

    pub(crate) async fn release(&self, entry: &LockEntry) -> Result<Released> {
        if self.has_shut_down() {
            self.release_after_shutdown(entry.clone());
            return Err(runtime_shut_down().maybe());
        }
        self.write(self.plain.release(entry)).await.map_err(self.context("release", Some(&entry.key)))
    }

    pub(crate) async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let written = self.write(self.plain.write_record(entry, record)).await;
        written.map_err(self.context("write_record", Some(&entry.key)))
    }

    pub(crate) async fn inspect(&self, key: &Key) -> Result<View> {
        self.read(self.plain.inspect(key)).await.map_err(self.context("inspect", Some(key)))
    }

    pub(crate) async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.read(self.plain.inspect_holders(key)).await.map_err(self.context("inspect", Some(key)))
    }

    pub(crate) async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.read(self.plain.list(starts_with, after)).await.map_err(self.context("list", None))
    }

    pub(crate) async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        self.read(self.plain.list_records(starts_with, after)).await.map_err(self.context("list", None))
    }

    pub(crate) async fn rate_limit(&self, request: &RateRequest) -> Result<Vec<RateReply>> {
        let replies = self.write(self.plain.rate_limit(request)).await;
        replies.map_err(self.context("rate_limit", Some(&request.name)))
    }

    pub(crate) async fn time(&self, key: &Key) -> Result<Duration> {
        self.read(self.plain.time(key)).await.map_err(self.context("time", Some(key)))
    }

    pub(crate) async fn prune(&self, idle: Duration, after: Option<Cursor>) -> Result<PrunePage> {
        self.write(self.plain.prune(idle, after)).await.map_err(self.context("prune", None))
    }

    /// Returns a function that adds the operation, the key and the engine's name to an error.
    fn context(&self, operation: &'static str, key: Option<&Key>) -> impl FnOnce(Error) -> Error {
        move |error| {
            let error = error.operation(operation).within(self.name);
            match key {
                Some(key) => error.key(key),
                None => error,
            }
        }
    }

    fn has_shut_down(&self) -> bool {
        self.runtime.as_ref().is_some_and(|runtime| runtime.has_shut_down())
    }

    async fn read<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let Some(runtime) = &self.runtime else { return request.await };
        let reply = tokio::select! {
            // Polling the request could poll a timer of the runtime, which panics after the shutdown.
            biased;
            () = runtime.shut_down() => return Err(runtime_shut_down()),
            reply = request => reply,
        };
        // An engine may notice the end of its tasks first.
        reply.map_err(|error| if error.kind() == ErrorKind::Closed { runtime_shut_down() } else { error })
    }

    async fn write<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        if self.has_shut_down() {
            return Err(runtime_shut_down());
        }
        match self.read(request).await {
            Err(error) if self.runtime.is_some() && error.kind() == ErrorKind::Closed => Err(error.maybe()),
            reply => reply,
        }
    }

    /// Tries a release on the renewal runtime. That works on an engine without connections, and SQLite would otherwise
    /// keep the lock until the client is dropped.
    fn release_after_shutdown(&self, entry: LockEntry) {
        let engine = self.plain.clone();
        let pending = self.background.owe();
        self.background.renewals().spawn(async move {
            let _ = tokio::time::timeout(LAST_RELEASE_TIMEOUT, engine.release(&entry)).await;
            drop(pending);
        });
    }
}
