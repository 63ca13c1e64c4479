//! The store, the clocks and the processes of one simulated run.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tenure::engine::cas::Cell;
use tenure::engine::{Clock, Moment};
use tenure::internals::unpoisoned::Mutex;
use tenure::{Background, Tenure};
use tenure_lab::judge::Recorder;
use tokio::time::Instant;

use super::link::Link;
use super::mistakes::{self, Mistake};
use crate::cas::{FaultyStore, LeaseStore, MemoryStore, StoreFaults};

/// The store's time when a run starts.
const EPOCH: Duration = Duration::from_secs(1_800_000_000);
/// The rate of an exact clock, in thousandths.
const EXACT: u32 = 1000;
const WRONG_WALL_CLOCK: Duration = Duration::from_secs(3600);

pub(super) struct World {
    pub(super) mistake: Option<Mistake>,
    /// Whether a further process has more requests than it may send concurrently.
    pub(super) has_bursts: bool,
    /// The store as processes reach it.
    pub(super) store: FaultyStore,
    /// The store without its faults, if it shows its holder.
    pub(super) leases: Option<LeaseStore>,
    pub(super) recorder: Recorder,
    memory: MemoryStore,
    origin: Instant,
    random: Mutex<StdRng>,
    clients: AtomicU32,
}

/// A client, with its own clock and its own connection to the store.
pub(super) struct Process {
    pub(super) number: u32,
    pub(super) tenure: Tenure,
    pub(super) link: Link,
    rate: u32,
}

impl Process {
    /// Converts a moment of this process's clock to the run's clock.
    pub(super) fn true_time(&self, moment: Moment) -> Moment {
        Moment::from_nanos(moment.as_nanos() * u64::from(EXACT) / u64::from(self.rate))
    }
}

#[derive(Debug)]
struct DriftingClock {
    origin: Instant,
    rate: u32,
    /// What its wall clock showed when the run started.
    epoch: Duration,
}

impl Clock for DriftingClock {
    fn now(&self) -> Moment {
        Moment::default() + self.origin.elapsed() * self.rate / EXACT
    }

    fn since_1970(&self) -> Duration {
        self.epoch + self.now().since(Moment::default())
    }
}

impl World {
    pub(super) fn new(seed: u64, mistake: Option<Mistake>) -> World {
        let origin = Instant::now();
        let mut random = StdRng::seed_from_u64(seed);
        let memory = MemoryStore::with_clock(move || EPOCH + origin.elapsed());
        let mut faults = StoreFaults::all();
        // On some networks, slow messages are the rule.
        faults.slow *= [1.0, 1.0, 6.0][random.random_range(0..3)];
        if mistake == Some(Mistake::StoreClocksFarApart) {
            faults.clock_spread *= 4;
        }
        let leases = (seed % 2 == 1).then(|| LeaseStore::new(memory.clone()));
        let store = match &leases {
            // The holder of a Lease changes without its body, so the body cannot be its version.
            Some(leases) => {
                FaultyStore::new(leases.clone(), StoreFaults { content_as_version: false, ..faults }, seed)
            }
            None => FaultyStore::new(memory.clone(), faults, seed),
        };
        let recorder = Recorder::new(Arc::new(DriftingClock { origin, rate: EXACT, epoch: EPOCH }));
        let random = Mutex::new(random);
        let has_bursts = seed % 4 == 3;
        World {
            mistake,
            has_bursts,
            store,
            leases,
            recorder,
            memory,
            origin,
            random,
            clients: AtomicU32::new(0),
        }
    }

    pub(super) fn next_client(&self) -> u32 {
        self.clients.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(super) fn start_process(&self) -> Process {
        let rate = self.choose(&[990, EXACT, 1010]);
        let epoch = self.choose(&[EPOCH - WRONG_WALL_CLOCK, EPOCH, EPOCH + WRONG_WALL_CLOCK]);
        let clock = Arc::new(DriftingClock { origin: self.origin, rate, epoch });
        let background = Background::on_this_runtime_with(self.random().random(), clock);
        let link = Link::new(self.store.clone());
        let engine = mistakes::engine(self.mistake, link.clone(), &background);
        Process {
            number: self.next_client(),
            tenure: Tenure::with_background(engine, background),
            link,
            rate,
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.origin.elapsed()
    }

    /// Returns the current state of a cell, with the version that processes see.
    pub(super) fn cell(&self, name: &str) -> Option<Cell> {
        let cell = self.leases.as_ref().map_or_else(|| self.memory.get(name), |leases| leases.get(name))?;
        Some(self.store.published(cell))
    }

    pub(super) fn body(&self, name: &str) -> Option<Value> {
        Some(serde_json::from_slice(&self.cell(name)?.body?).expect("a body is JSON"))
    }

    pub(super) fn choose<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.random().random_range(0..choices.len())]
    }

    pub(super) fn duration(&self, range: Range<Duration>) -> Duration {
        self.random().random_range(range)
    }

    fn random(&self) -> MutexGuard<'_, StdRng> {
        self.random.lock()
    }
}
