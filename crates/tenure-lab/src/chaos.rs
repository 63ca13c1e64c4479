//! An engine wrapper that injects network faults between a client and its store.
//!
//! The faults are seeded, so the same seed and the same sequence of requests cause the same faults. They are limited to
//! what a real network can do: a request is delayed, duplicated or dropped, and its reply is delayed or lost. Every
//! engine, and the core above it, must therefore stay correct under them.

mod connection;
mod faults;
mod voter;
mod wakeup;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::{
    AcquireRequest, Answer, Cursor, Demand, Engine, Grant, Interest, LockEntry, Page, Record, RecordPage,
    Released, RenewRequest, Renewed, View,
};
use tenure::{Key, Result};

pub use self::connection::Connection;
use self::connection::Copies;
pub use self::faults::Faults;
pub use self::voter::ChaosVoter;
use self::wakeup::with_fault;

/// An engine wrapper that injects faults. It stands for one client's connection to the store, so each client needs its
/// own.
pub struct Chaos {
    inner: Arc<dyn Engine>,
    pub(crate) connection: Arc<Connection>,
}

impl Chaos {
    /// Wraps the engine of one client.
    #[must_use]
    pub fn new(inner: Arc<dyn Engine>, faults: Faults, seed: u64) -> Chaos {
        Chaos { inner, connection: Connection::new(faults, seed) }
    }

    /// Stops injecting faults and ends any partition. Delayed messages still arrive.
    pub fn calm(&self) {
        self.connection.calm();
    }

    /// Partitions the client for `span`, so that no request, reply or notification gets through.
    pub fn cut_off(&self, span: Duration) {
        self.connection.cut_off(span);
    }

    /// Partitions the client permanently, as if it had died. The store still counts its notifications as delivered.
    pub fn die(&self) {
        self.connection.die();
    }

    async fn send<A, F>(
        &self,
        copies: Copies,
        request: A,
        work: fn(Arc<dyn Engine>, A) -> F,
    ) -> Result<F::Output>
    where
        A: Clone + Send + Sync + 'static,
        F: Future<Output: Send> + Send + 'static,
    {
        let inner = self.inner.clone();
        let reply = self.connection.send(copies, move || work(inner.clone(), request.clone())).await;
        reply.map_err(|error| error.engine(self.inner.guarantees().engine))
    }
}

impl fmt::Debug for Chaos {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Chaos({:?}, {:?})", self.connection.lock().faults, self.inner)
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl Engine for Chaos {
    forward_to_inner!(guarantees, renewal_group, may_lack_clock, takeover_delay, subscribe);
    forward_to_inner!(records_complete_since);
    forward_to_inner!(prune, rate_limit);

    async fn acquire(&self, acquire: &AcquireRequest) -> Result<Answer> {
        // A request that is on the network cannot be withdrawn.
        let mut acquire = acquire.clone();
        acquire.demand = Demand::default();
        let request = (acquire, self.connection.clone(), self.connection.draw_wake_fault());
        let answer =
            self.send(Copies::Immediate, request, |inner, (acquire, connection, fault)| async move {
                Ok(match inner.acquire(&acquire).await? {
                    Answer::Busy(mut busy) => {
                        busy.wake = with_fault(connection, busy.wake, fault);
                        Answer::Busy(busy)
                    }
                    granted => granted,
                })
            });
        answer.await?
    }

    async fn update_lock(&self, entry: &LockEntry, value: &[u8]) -> Result<Grant> {
        let update = |inner: Arc<dyn Engine>, (entry, value): (LockEntry, Vec<u8>)| async move {
            inner.update_lock(&entry, &value).await
        };
        self.send(Copies::Immediate, (entry.clone(), value.to_vec()), update).await?
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        // A late copy must reach the store even if no lease waits for it.
        let mut sent = request.clone();
        sent.interest = Interest::default();
        let answers = self.send(Copies::Late, sent, |inner, sent| async move { inner.renew(&sent).await });
        answers.await.unwrap_or_else(|error| request.unknown(&error))
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.send(Copies::Late, entry.clone(), |inner, entry| async move { inner.release(&entry).await })
            .await?
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        let note = |inner: Arc<dyn Engine>, (entry, record)| async move {
            inner.write_record(&entry, &record).await
        };
        self.send(Copies::Late, (entry.clone(), record.clone()), note).await?
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.send(Copies::Late, key.clone(), |inner, key| async move { inner.inspect(&key).await }).await?
    }

    async fn inspect_holders(&self, key: &Key) -> Result<View> {
        self.send(Copies::Late, key.clone(), |inner, key| async move { inner.inspect_holders(&key).await })
            .await?
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        let request = (starts_with.to_owned(), after);
        self.send(
            Copies::Late,
            request,
            |inner, (start, after)| async move { inner.list(&start, after).await },
        )
        .await?
    }

    async fn list_records(&self, starts_with: &str, after: Option<Cursor>) -> Result<RecordPage> {
        let request = (starts_with.to_owned(), after);
        self.send(Copies::Late, request, |inner, (start, after)| async move {
            inner.list_records(&start, after).await
        })
        .await?
    }

    async fn time(&self, key: &Key) -> Result<Duration> {
        self.send(Copies::Late, key.clone(), |inner, key| async move { inner.time(&key).await }).await?
    }
}
