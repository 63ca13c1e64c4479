//! Clients of one memory store on the paused clock of the test's runtime.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::FutureExt as _;
use metrics_util::debugging::{DebuggingRecorder, Snapshotter};
use tenure::engine::memory::Memory;
use tenure::engine::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, LockEntry, Owner, Page, Record, Released,
    RenewRequest, Renewed, StoreEvent, View,
};
use tenure::{Background, Error, ErrorKind, Guarantees, Key, Lease, Lock, Result, Tenure};
use tokio::task::JoinHandle;
use tokio::time::advance;

pub(crate) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Returns a client of a new store, and the store.
pub(crate) fn client() -> (Tenure, Memory) {
    client_on(Background::on_this_runtime(1))
}

pub(crate) fn client_on(background: Background) -> (Tenure, Memory) {
    let memory = Memory::new(&background);
    let other = memory.client(&background);
    (Tenure::with_background(Arc::new(memory), background), other)
}

/// Another client of the same store.
pub(crate) fn another(memory: &Memory, seed: u64) -> Tenure {
    let background = Background::on_this_runtime(seed);
    Tenure::with_background(Arc::new(memory.client(&background)), background)
}

/// Two clients of a new store.
pub(crate) fn two_clients() -> (Tenure, Tenure, Memory) {
    let (one, memory) = client();
    (one, another(&memory, 2), memory)
}

/// Yields until the background work has run.
pub(crate) async fn settle() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

/// Moves the clock without running any task, as a pause of the process does.
pub(crate) fn pause_process(duration: Duration) {
    let _ = advance(duration).now_or_never();
}

pub(crate) async fn holders(engine: &dyn Engine, key: &str) -> usize {
    engine.inspect(&Key::new(key).unwrap()).await.unwrap().holders.len()
}

pub(crate) async fn waiters(engine: &dyn Engine, key: &str) -> usize {
    engine.inspect(&Key::new(key).unwrap()).await.unwrap().waiters.len()
}

/// Asserts that none of the keys has a holder or a waiter.
pub(crate) async fn assert_unused(engine: &dyn Engine, keys: &[&str]) {
    for key in keys {
        assert_eq!((holders(engine, key).await, waiters(engine, key).await), (0, 0), "{key}");
    }
}

#[track_caller]
pub(crate) fn assert_error(error: &Error, kind: ErrorKind, part: &str) {
    assert!(
        error.kind() == kind && error.to_string().contains(part),
        "not {kind:?} with {part:?}: {error:?}"
    );
}

/// Starts acquiring in a new task, and returns when that task can make no more progress.
pub(crate) async fn waiting_for(lock: Lock) -> JoinHandle<Result<Lease>> {
    let task = tokio::spawn(async move { lock.acquire().await });
    settle().await;
    task
}

/// Force-releases all holders of a key, as an operator would.
pub(crate) async fn force_release(tenure: &Tenure, key: &str) {
    let holders = tenure.inspect(key).await.unwrap().holders;
    tenure.force_release(key, &holders).await.unwrap();
}

/// Runs a scenario on a paused clock, and returns its metrics.
pub(crate) fn recorded(scenario: impl Future<Output = ()>) -> Snapshotter {
    let recorder = DebuggingRecorder::new();
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build().unwrap();
    metrics::with_local_recorder(&recorder, || runtime.block_on(scenario));
    recorder.snapshotter()
}

/// A faulty connection to a store.
///
/// The reply to the next acquire request can be delayed, or lost after the request took effect. While the connection is
/// dead, no request arrives, and each one fails after the request timeout.
#[derive(Debug)]
pub(crate) struct Lossy {
    store: Memory,
    loses_next_reply: AtomicBool,
    reply_delay_ms: AtomicU64,
    dead: AtomicBool,
    full: AtomicBool,
    claims: AtomicU32,
    listener: OnceLock<EventListener>,
}

/// The request timeout.
pub(crate) const LIMIT: Duration = Duration::from_secs(2);

impl Lossy {
    /// A client of a store over such a connection.
    pub(crate) fn client(store: &Memory, seed: u64) -> (Tenure, Arc<Lossy>) {
        let background = Background::on_this_runtime(seed);
        let connection = Arc::new(Lossy {
            store: store.client(&background),
            loses_next_reply: AtomicBool::new(false),
            reply_delay_ms: AtomicU64::new(0),
            dead: AtomicBool::new(false),
            full: AtomicBool::new(false),
            claims: AtomicU32::new(0),
            listener: OnceLock::new(),
        });
        (Tenure::with_background(connection.clone(), background), connection)
    }

    pub(crate) fn lose_the_next_answer(&self) {
        self.loses_next_reply.store(true, Ordering::SeqCst);
    }

    pub(crate) fn answer_next_after(&self, millis: u64) {
        self.reply_delay_ms.store(millis, Ordering::SeqCst);
    }

    pub(crate) fn set_dead(&self, dead: bool) {
        self.dead.store(dead, Ordering::SeqCst);
    }

    /// Rejects run records from now on, like a store that is out of memory. Renewals need none.
    pub(crate) fn fill_the_store(&self) {
        self.full.store(true, Ordering::SeqCst);
    }

    /// Sends a loss hint, as an engine does when its session has ended.
    pub(crate) fn hints(&self, owner: Owner) {
        self.listener.get().unwrap().send(StoreEvent::LossHint(owner));
    }

    /// Returns the number of acquire requests that were sent since the last call.
    pub(crate) fn claims(&self) -> u32 {
        self.claims.swap(0, Ordering::SeqCst)
    }

    async fn check_delivery(&self) -> Result<()> {
        if !self.dead.load(Ordering::SeqCst) {
            return Ok(());
        }
        tokio::time::sleep(LIMIT).await;
        Err(Error::new(ErrorKind::Unavailable, "no answer within 2s").maybe())
    }
}

#[async_trait]
impl Engine for Lossy {
    fn guarantees(&self) -> Guarantees {
        self.store.guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        self.claims.fetch_add(1, Ordering::SeqCst);
        self.check_delivery().await?;
        let answer = self.store.acquire(request).await;
        let delay = ms(self.reply_delay_ms.swap(0, Ordering::SeqCst));
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        if self.loses_next_reply.swap(false, Ordering::SeqCst) {
            return Err(Error::new(ErrorKind::Unavailable, "the answer was lost").maybe());
        }
        answer
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        match self.check_delivery().await {
            Ok(()) => self.store.renew(request).await,
            Err(error) => request.unknown(&error),
        }
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.check_delivery().await?;
        self.store.release(entry).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        if self.full.load(Ordering::SeqCst) {
            return Err(Error::new(ErrorKind::Unavailable, "the store is out of memory"));
        }
        self.store.write_record(entry, record).await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.check_delivery().await?;
        self.store.inspect(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.store.list(starts_with, after).await
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.store.time(key).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.listener.set(listener).unwrap();
    }
}
