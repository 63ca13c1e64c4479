//! A store wrapper with which a test decides what happens to one client's next requests.

use std::collections::VecDeque;
use std::future::pending;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::Cursor;
use tenure::engine::cas::{Cell, CellStore, Profile, Reading, Version, Write, Written};
use tenure::{Error, ErrorKind, Result};
use tenure_testkit::cas::FaultyStore;
use tokio::time::sleep;

#[derive(Clone, Debug)]
pub(super) enum ReadFault {
    /// The reply has this state instead of the current one.
    Stale(Option<Cell>),
    /// The request takes this long to reach the store.
    Slow(Duration),
    /// The reply takes this long to reach the client.
    SlowReply(Duration),
    /// The store rejects the request with a transient error.
    Throttled,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum WriteFault {
    /// The write stays in transit until the test delivers it.
    Held,
    /// The write is executed, but never answered.
    Unanswered,
    /// The write is rejected without being executed, and the store asks for this pause.
    Rejected(Duration),
    /// The write is executed, but a hidden retry is rejected, and the store asks for this pause.
    Retried(Duration),
    /// The write takes this long to reach the store.
    Slow(Duration),
}

#[derive(Debug, Default)]
struct State {
    reads: VecDeque<ReadFault>,
    writes: VecDeque<WriteFault>,
    held: Vec<Write>,
    is_disconnected: bool,
    removal_delay: Duration,
}

#[derive(Clone, Debug)]
pub(super) struct Script {
    store: FaultyStore,
    state: Arc<Mutex<State>>,
}

impl Script {
    pub(super) fn new(store: FaultyStore) -> Script {
        Script { store, state: Arc::default() }
    }

    /// Sets the faults of the next reads, one each.
    pub(super) fn reads(&self, faults: impl IntoIterator<Item = ReadFault>) {
        self.state().reads = faults.into_iter().collect();
    }

    /// Sets the faults of the next writes, one each.
    pub(super) fn writes(&self, faults: impl IntoIterator<Item = WriteFault>) {
        self.state().writes = faults.into_iter().collect();
    }

    pub(super) fn delay_removals(&self, delay: Duration) {
        self.state().removal_delay = delay;
    }

    /// Drops all further reads and writes.
    pub(super) fn disconnect(&self) {
        self.state().is_disconnected = true;
    }

    /// Delivers the oldest held write, and returns whether the store executed it.
    pub(super) async fn deliver(&self) -> bool {
        let write = self.state().held.remove(0);
        matches!(self.store.write(&write).await.unwrap(), Written::Done { .. })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    async fn connection(&self) {
        if self.state().is_disconnected {
            pending::<()>().await;
        }
    }
}

#[async_trait]
impl CellStore for Script {
    fn profile(&self) -> Profile {
        self.store.profile()
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        self.connection().await;
        let fault = self.state().reads.pop_front();
        match fault {
            Some(ReadFault::Stale(cell)) => return Ok(Reading::new(cell, self.store.read(name).await?.time)),
            Some(ReadFault::Slow(delay)) => sleep(delay).await,
            Some(ReadFault::SlowReply(delay)) => {
                let reply = self.store.read(name).await;
                sleep(delay).await;
                return reply;
            }
            Some(ReadFault::Throttled) => return Err(Error::new(ErrorKind::Unavailable, "slow down")),
            None => {}
        }
        self.store.read(name).await
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        self.connection().await;
        let fault = self.state().writes.pop_front();
        match fault {
            Some(WriteFault::Held) => self.state().held.push(write.clone()),
            Some(WriteFault::Unanswered) => drop(self.store.write(write).await?),
            Some(WriteFault::Rejected(pause)) => return Ok(Written::Rejected { pause }),
            Some(WriteFault::Retried(pause)) => {
                return self.store.write(write).await.map(|_| Written::Rejected { pause });
            }
            Some(WriteFault::Slow(delay)) => {
                sleep(delay).await;
                return self.store.write(write).await;
            }
            None => return self.store.write(write).await,
        }
        pending().await
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        self.store.list(after).await
    }

    async fn remove(&self, name: &str, version: &Version) -> Result<bool> {
        let delay = self.state().removal_delay;
        sleep(delay).await;
        self.store.remove(name, version).await
    }
}
