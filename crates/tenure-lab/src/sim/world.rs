//! The clients of a run, their keys, and the store that they share.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::memory::{Census, Memory};
use tenure::engine::{Engine, Owner};
use tenure::fence::Mark;
use tenure::internals::unpoisoned::Mutex;
use tenure::{Background, Key, Tenure};

use super::Setup;
use super::clock::SimClock;
use super::workload::{JobRuns, LeaseEnd, Mix};
use crate::broken::{Broken, Plot, Side};
use crate::chaos::{Chaos, Connection};
use crate::judge::{LeaseId, Recorder, Watched};

/// A client of a run.
pub struct Client {
    pub(super) number: u32,
    /// The client itself.
    pub tenure: Tenure,
    /// Whether the workload has closed the client.
    pub(super) is_closed: AtomicBool,
    /// One connection for each server.
    pub(super) connections: Vec<Arc<Connection>>,
}

impl Client {
    /// Partitions the client for `span`. A client of several servers loses all or some of them, or it pauses.
    /// The low bits of the random `span` select the case.
    pub(super) fn cut_off(&self, span: Duration) {
        let random_bits = span.as_micros();
        for (number, connection) in self.connections.iter().enumerate() {
            match random_bits % 3 {
                _ if self.connections.len() == 1 => connection.cut_off(span),
                0 => connection.hold_up(span),
                1 if (random_bits >> (number + 2)) & 1 == 0 => {}
                _ => connection.cut_off(span),
            }
        }
    }
}

/// The ground truth of a store, which is read without network faults and without changing it.
#[async_trait]
pub(super) trait Store: Send + Sync {
    /// Returns the holders of a key.
    async fn holders(&self, key: &Key) -> Vec<Owner>;
    async fn census(&self) -> Census;
    /// Stops injecting faults into the store.
    fn calm(&self) {}
}

#[async_trait]
impl Store for Memory {
    async fn holders(&self, key: &Key) -> Vec<Owner> {
        self.peek(key).0
    }

    async fn census(&self) -> Census {
        Memory::census(self)
    }
}

/// The state that all tasks of a run share.
pub struct World {
    pub(super) seed: u64,
    pub(super) setup: Setup,
    /// What the tasks do.
    pub mix: Mix,
    /// The deliberate mistake of the clients or the store, if any.
    plot: Option<Plot>,
    /// The clock of all clients.
    clock: Arc<SimClock>,
    /// Records the run's history.
    pub recorder: Recorder,
    /// The clients, by their numbers.
    pub clients: Vec<Client>,
    pub(super) keys: Vec<Key>,
    /// The key of the run-once job.
    pub(super) job: Key,
    /// The prefix of all keys, which separates runs that share a store.
    pub(super) prefix: String,
    /// The high-water mark of the fenced resource that each key protects.
    pub(super) registers: Mutex<HashMap<Key, Mark>>,
    /// What each holder knew when its lease ended, beyond the history's events.
    pub lease_ends: Mutex<HashMap<LeaseId, LeaseEnd>>,
    /// What the callers know about the job's runs.
    pub job_runs: Mutex<JobRuns>,
}

impl World {
    /// Creates a world without clients.
    pub fn new(
        seed: u64,
        setup: Setup,
        broken: Option<Broken>,
        clock: Arc<SimClock>,
        prefix: String,
    ) -> World {
        let keys =
            (0..setup.keys).filter_map(|number| Key::new(format!("{prefix}key/{number}")).ok()).collect();
        let plot = broken.map(Broken::plot);
        let recorder = Recorder::new(clock.clone());
        World {
            seed,
            setup,
            mix: Mix::default(),
            plot,
            clock,
            recorder,
            clients: Vec::new(),
            keys,
            job: Key::new(format!("{prefix}job")).expect("the prefix must be valid in a key"),
            prefix,
            registers: Mutex::default(),
            lease_ends: Mutex::default(),
            job_runs: Mutex::default(),
        }
    }

    /// Returns every key that the workload may use.
    pub fn all_keys(&self) -> Vec<Key> {
        self.keys.iter().chain([&self.job]).cloned().collect()
    }

    /// The seed of the client that is added next.
    pub fn next_seed(&self) -> u64 {
        self.seed.wrapping_mul(1_000_003).wrapping_add(self.clients.len() as u64)
    }

    pub(super) fn background(&self, seed: u64) -> Background {
        Background::on_this_runtime_with(seed, self.clock.clone())
    }

    /// Adds a client whose engine is wrapped in [`Chaos`].
    pub(super) fn add_behind_chaos(&mut self, engine: Arc<dyn Engine>, background: Background) {
        let engine = self.broken_on(Side::Store, engine);
        let chaos = Chaos::new(engine, self.setup.faults.clone(), self.next_seed() ^ 0xc4a0_5000);
        let connections = vec![chaos.connection.clone()];
        self.add(Arc::new(chaos), background, connections);
    }

    /// Adds a client, whose `connections` the run may partition.
    pub fn add(
        &mut self,
        engine: Arc<dyn Engine>,
        background: Background,
        connections: Vec<Arc<Connection>>,
    ) {
        let number = u32::try_from(self.clients.len()).expect("the number of clients must fit in 32 bits");
        let engine = Arc::new(Watched::new(self.broken_on(Side::Client, engine), &self.recorder, number));
        self.clients.push(Client {
            number,
            tenure: Tenure::with_background(engine, background),
            is_closed: AtomicBool::new(false),
            connections,
        });
    }

    /// Wraps an engine in the run's deliberate mistake, if that belongs to this side.
    pub fn broken_on(&self, side: Side, engine: Arc<dyn Engine>) -> Arc<dyn Engine> {
        match &self.plot {
            Some(plot) => plot.wrap_on(side, engine),
            None => engine,
        }
    }
}
