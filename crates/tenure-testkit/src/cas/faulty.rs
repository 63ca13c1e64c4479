//! A wrapper that makes any [`CellStore`] misbehave in every way that its contract allows.
//!
//! All handles of one store share a mutex, which is never held across an await. A write runs as a task, so it still
//! arrives after the engine has given up on it. Random numbers are drawn in the order of the requests, so a run on a
//! paused clock depends only on its seed.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{RngExt, SeedableRng};
use tenure::engine::Cursor;
use tenure::engine::cas::{Cell, CellStore, Profile, Reading, Version, Write, Written};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Error, ErrorKind, Result};
use tokio::time::{Instant, sleep};

/// The pause that a throttled client is asked for.
const THROTTLE_PAUSE: Duration = Duration::from_millis(200);

/// The faults of a [`FaultyStore`]. A probability applies to each request. The default has no faults.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreFaults {
    /// The maximum time that a message normally travels, in each direction.
    pub latency: Duration,
    /// The probability that a request or its reply takes up to `max_slowness` longer.
    pub slow: f64,
    /// The maximum extra time of a slow message.
    pub max_slowness: Duration,
    /// The probability that a request arrives up to `max_lateness` late.
    pub late: f64,
    /// The maximum delay of a late request.
    pub max_lateness: Duration,
    /// The probability that a request is executed but its reply is lost.
    pub lost_reply: f64,
    /// The probability that a write is sent twice, and only the second attempt is answered.
    pub hidden_retry: f64,
    /// The probability that a write is rejected without being tried, as with HTTP status 429.
    pub throttled: f64,
    /// The probability that a read returns an earlier state.
    pub stale_read: f64,
    /// How long after it was replaced a state can still be read.
    pub max_staleness: Duration,
    /// How far the clock of the store's second server is ahead. Each request reaches either server.
    pub clock_spread: Duration,
    /// Whether a cell's version is its body, as with an ETag that is a hash. Set it before the first request.
    pub content_as_version: bool,
}

impl StoreFaults {
    /// Returns all faults, at rates at which locks are still granted and mostly kept.
    #[must_use]
    pub fn all() -> StoreFaults {
        StoreFaults {
            latency: Duration::from_millis(40),
            slow: 0.05,
            max_slowness: Duration::from_millis(1800),
            late: 0.02,
            max_lateness: Duration::from_secs(40),
            lost_reply: 0.04,
            hidden_retry: 0.04,
            throttled: 0.04,
            stale_read: 0.1,
            max_staleness: Duration::from_secs(30),
            clock_spread: Duration::from_secs(10),
            content_as_version: true,
        }
    }
}

/// The numbers of requests that the engine has sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// The number of reads.
    pub reads: u64,
    /// The number of writes, whether or not they were executed.
    pub writes: u64,
}

/// A store with seeded faults. Clones share the store, the faults and the counters.
#[derive(Clone, Debug)]
pub struct FaultyStore {
    inner: Arc<dyn CellStore>,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    faults: StoreFaults,
    random: StdRng,
    requests: Requests,
    /// The earlier states of each cell, with the time at which each was replaced.
    replaced: HashMap<String, VecDeque<(Instant, Option<Cell>)>>,
}

/// What happens to one request.
struct Fate {
    request_delay: Duration,
    reply_delay: Duration,
    loses_reply: bool,
    is_retried: bool,
    is_throttled: bool,
    is_stale: bool,
    clock_offset: Duration,
}

impl FaultyStore {
    /// Wraps a store.
    #[must_use]
    pub fn new(inner: impl CellStore, faults: StoreFaults, seed: u64) -> FaultyStore {
        let random = StdRng::seed_from_u64(seed);
        let state = State { faults, random, requests: Requests::default(), replaced: HashMap::new() };
        FaultyStore { inner: Arc::new(inner), state: Arc::new(Mutex::new(state)) }
    }

    /// Changes the faults of later requests.
    pub fn change(&self, change: impl FnOnce(&mut StoreFaults)) {
        change(&mut self.state().faults);
    }

    /// Returns how many requests were sent since the last call.
    #[must_use]
    pub fn take_requests(&self) -> Requests {
        std::mem::take(&mut self.state().requests)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns a cell with the version that clients see.
    pub(super) fn published(&self, mut cell: Cell) -> Cell {
        if self.state().faults.content_as_version {
            cell.version = Version::new(cell.body.as_deref().unwrap_or_default());
        }
        cell
    }

    /// Executes a write, and returns the new version unless it is rejected.
    async fn execute(&self, write: &Write) -> Result<Option<(Version, Option<Duration>)>> {
        let before = self.inner.read(&write.name).await?.cell;
        if before.clone().map(|cell| self.published(cell).version) != write.expected {
            return Ok(None);
        }
        let mut inner_write = write.clone();
        inner_write.expected = before.as_ref().map(|cell| cell.version.clone());
        let Written::Done { version, time } = self.inner.write(&inner_write).await? else { return Ok(None) };
        self.state().remember(&write.name, before);
        let cell = self.published(Cell::new(version, Some(write.body.clone().into_bytes())));
        Ok(Some((cell.version, time)))
    }

    async fn deliver(self, write: Write, fate: Fate) -> Result<Written> {
        delay(fate.request_delay).await;
        let written = if fate.is_throttled {
            Written::Rejected { pause: THROTTLE_PAUSE }
        } else {
            if fate.is_retried {
                self.execute(&write).await?;
            }
            match self.execute(&write).await? {
                Some((version, time)) => {
                    Written::Done { version, time: time.map(|time| time + fate.clock_offset) }
                }
                None => Written::Rejected { pause: Duration::ZERO },
            }
        };
        fate.reply(written).await.map_err(Error::maybe)
    }
}

impl State {
    fn draw(&mut self) -> Fate {
        let State { faults, random, .. } = self;
        let mut sometimes_up_to = |probability: f64, max: Duration| {
            if random.random_bool(probability) { max.mul_f64(random.random()) } else { Duration::ZERO }
        };
        let lateness = sometimes_up_to(faults.late, faults.max_lateness);
        let mut travel =
            || sometimes_up_to(1.0, faults.latency) + sometimes_up_to(faults.slow, faults.max_slowness);
        Fate {
            request_delay: travel() + lateness,
            reply_delay: travel(),
            loses_reply: random.random_bool(faults.lost_reply),
            is_retried: random.random_bool(faults.hidden_retry),
            is_throttled: random.random_bool(faults.throttled),
            is_stale: random.random_bool(faults.stale_read),
            clock_offset: if random.random() { faults.clock_spread } else { Duration::ZERO },
        }
    }

    fn remember(&mut self, name: &str, state: Option<Cell>) {
        self.recent_states(name).push_back((Instant::now(), state));
    }

    fn recent_states(&mut self, name: &str) -> &mut VecDeque<(Instant, Option<Cell>)> {
        let max_staleness = self.faults.max_staleness;
        let states = self.replaced.entry(name.to_owned()).or_default();
        states.retain(|(replaced_at, _)| replaced_at.elapsed() < max_staleness);
        states
    }

    /// Returns one of the states that a stale read can show, if there is any.
    fn earlier_state(&mut self, name: &str) -> Option<Option<Cell>> {
        let count = self.recent_states(name).len();
        let index = (0..count).choose(&mut self.random)?;
        Some(self.replaced[name][index].1.clone())
    }
}

impl Fate {
    async fn reply<T>(&self, reply: T) -> Result<T> {
        delay(self.reply_delay).await;
        if self.loses_reply {
            return Err(Error::new(ErrorKind::Unavailable, "the connection closed before the reply"));
        }
        Ok(reply)
    }
}

/// Even a timer of zero would wait for the next millisecond.
async fn delay(duration: Duration) {
    if !duration.is_zero() {
        sleep(duration).await;
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl CellStore for FaultyStore {
    fn profile(&self) -> Profile {
        self.inner.profile()
    }

    fn location(&self) -> Option<String> {
        self.inner.location()
    }

    fn locate(&self, name: &str) -> String {
        self.inner.locate(name)
    }

    fn renewal_check<'a>(&'a self, name: &'a str) -> Option<BoxFuture<'a, Result<()>>> {
        self.inner.renewal_check(name)
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        self.state().requests.reads += 1;
        let fate = self.state().draw();
        delay(fate.request_delay).await;
        let current = self.inner.read(name).await?;
        let earlier = if fate.is_stale { self.state().earlier_state(name) } else { None };
        let cell = earlier.unwrap_or(current.cell).map(|cell| self.published(cell));
        fate.reply(Reading::new(cell, current.time + fate.clock_offset)).await
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        self.state().requests.writes += 1;
        let fate = self.state().draw();
        let delivery = tokio::spawn(self.clone().deliver(write.clone(), fate));
        delivery.await.map_err(|_| Error::new(ErrorKind::Unavailable, "the store has stopped").maybe())?
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        self.inner.list(after).await
    }

    async fn remove(&self, name: &str, version: &Version) -> Result<bool> {
        let Some(cell) = self.inner.read(name).await?.cell else { return Ok(false) };
        if self.published(cell.clone()).version != *version || !self.inner.remove(name, &cell.version).await?
        {
            return Ok(false);
        }
        self.state().remember(name, Some(cell));
        Ok(true)
    }
}
