//! Clients of one memory store on the paused clock of the test's runtime.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::memory::Memory;
use tenure::engine::{Answer, Claim, Cursor, Doubt, Engine, Page, Record, Released, Renewed, Stake, View};
use tenure::{Background, Error, ErrorKind, Key, Promises, Result, Tenure};

pub(crate) fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A client of a new store.
pub(crate) fn client() -> (Tenure, Memory) {
    let background = Background::on_this_runtime(1);
    let memory = Memory::new(&background);
    let other = memory.client(&background);
    (Tenure::with_background(Arc::new(memory), background), other)
}

/// Another client of the same store.
pub(crate) fn another(memory: &Memory, seed: u64) -> Tenure {
    let background = Background::on_this_runtime(seed);
    Tenure::with_background(Arc::new(memory.client(&background)), background)
}

/// Lets the background work be done.
pub(crate) async fn settle() {
    for _ in 0..50 {
        tokio::task::yield_now().await;
    }
}

pub(crate) async fn holders(engine: &dyn Engine, key: &str) -> usize {
    engine.look(&tenure::Key::new(key).unwrap()).await.unwrap().holders.len()
}

pub(crate) async fn waiters(engine: &dyn Engine, key: &str) -> usize {
    engine.look(&tenure::Key::new(key).unwrap()).await.unwrap().waiters.len()
}

/// A connection to a store. The reply to the next claim can be delayed, or lost after the claim took effect. While the connection
/// is dead, no request arrives, and each fails after the time limit of a request.
#[derive(Debug)]
pub(crate) struct Lossy {
    store: Memory,
    loses: AtomicBool,
    /// In milliseconds.
    late: AtomicU64,
    dead: AtomicBool,
    claims: AtomicU32,
}

/// The time limit of a request.
pub(crate) const LIMIT: Duration = Duration::from_secs(2);

impl Lossy {
    /// A client of a store over such a connection.
    pub(crate) fn client(store: &Memory, seed: u64) -> (Tenure, Arc<Lossy>) {
        let background = Background::on_this_runtime(seed);
        let connection = Arc::new(Lossy {
            store: store.client(&background),
            loses: AtomicBool::new(false),
            late: AtomicU64::new(0),
            dead: AtomicBool::new(false),
            claims: AtomicU32::new(0),
        });
        (Tenure::with_background(connection.clone(), background), connection)
    }

    pub(crate) fn lose_the_next_answer(&self) {
        self.loses.store(true, Ordering::SeqCst);
    }

    pub(crate) fn answer_next_after(&self, millis: u64) {
        self.late.store(millis, Ordering::SeqCst);
    }

    pub(crate) fn set_dead(&self, dead: bool) {
        self.dead.store(dead, Ordering::SeqCst);
    }

    /// How many claims were sent since the last call.
    pub(crate) fn claims(&self) -> u32 {
        self.claims.swap(0, Ordering::SeqCst)
    }

    async fn arrives(&self) -> Result<()> {
        if !self.dead.load(Ordering::SeqCst) {
            return Ok(());
        }
        tokio::time::sleep(LIMIT).await;
        Err(Error::new(ErrorKind::Unavailable, "no answer within 2s").maybe())
    }
}

#[async_trait]
impl Engine for Lossy {
    fn promises(&self) -> Promises {
        self.store.promises()
    }

    async fn claim(&self, claim: &Claim) -> Result<Answer> {
        self.claims.fetch_add(1, Ordering::SeqCst);
        self.arrives().await?;
        let answer = self.store.claim(claim).await;
        tokio::time::sleep(Duration::from_millis(self.late.swap(0, Ordering::SeqCst))).await;
        if self.loses.swap(false, Ordering::SeqCst) {
            return Err(Error::new(ErrorKind::Unavailable, "the answer was lost").maybe());
        }
        answer
    }

    async fn renew(&self, stakes: &[Stake]) -> Vec<Renewed> {
        match self.arrives().await {
            Ok(()) => self.store.renew(stakes).await,
            Err(error) => stakes.iter().map(|_| Renewed::Unknown(error.clone())).collect(),
        }
    }

    async fn release(&self, stake: &Stake) -> Result<Released> {
        self.arrives().await?;
        self.store.release(stake).await
    }

    async fn note(&self, stake: &Stake, record: &Record) -> Result<()> {
        self.store.note(stake, record).await
    }

    async fn look(&self, key: &Key) -> Result<View> {
        self.arrives().await?;
        self.store.look(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.store.list(starts_with, after).await
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.store.time(key).await
    }

    fn on_doubt(&self, doubt: Doubt) {
        self.store.on_doubt(doubt);
    }
}
