//! The parameters that a seed selects before a run begins.
//!
//! Reordering the random draws changes the run of every seed.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::engine::refresh_interval;

use crate::chaos::Faults;
use crate::judge::Expectations;

/// The parameters of one run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setup {
    /// The number of clients.
    pub clients: u32,
    /// The number of tasks per client.
    pub tasks: u32,
    /// The number of keys for which they compete.
    pub keys: u32,
    /// The TTL of their locks.
    pub term: Duration,
    /// Whether leases are renewed.
    pub renewal: bool,
    /// How fast the store's clock runs, in thousandths of the clients' clocks.
    pub store_rate: u64,
    /// How long faults are injected.
    pub storm: Duration,
    /// The faults to inject.
    pub faults: Faults,
    /// The percentage of lock attempts that read.
    pub readers: u32,
    /// If set, the last key is a semaphore with this many permits.
    pub permits: Option<u32>,
}

impl Setup {
    /// Returns the setup that a seed selects.
    #[must_use]
    pub fn of(seed: u64) -> Setup {
        let mut random = StdRng::seed_from_u64(seed ^ 0x5e70_9a11);
        let ttl_ms = [300, 1_000, 3_000, 10_000][random.random_range(0..4)];
        Setup {
            clients: random.random_range(2..=4),
            tasks: random.random_range(1..=3),
            keys: random.random_range(1..=2),
            term: Duration::from_millis(ttl_ms),
            renewal: random.random_bool(0.8),
            store_rate: [980, 1000, 1020][random.random_range(0..3)],
            storm: Duration::from_millis(random.random_range(4_000..12_000)),
            faults: Faults::swarm(&mut random),
            // Some runs use only one mode, because the other modes could mask its bugs.
            readers: [0, 0, 30, 75][random.random_range(0..4)],
            permits: random.random_bool(0.4).then(|| random.random_range(2..=5)),
        }
    }

    /// Returns the longest TTL to which a lease is extended.
    #[must_use]
    pub fn longest_term(&self) -> Duration {
        self.term * 2
    }

    /// Returns how long the effects of a fault can last. An acquire with an unknown outcome is undone or expires after
    /// its TTL. A queue entry lasts three refresh intervals, and so does a handoff whose notification was lost.
    #[must_use]
    pub fn settling(&self) -> Duration {
        self.longest_term() + refresh_interval(self.term) * 6 + self.faults.limit * 4
    }

    /// Returns the expectations against which the run is checked.
    #[must_use]
    pub fn expectations(&self, fifo: bool) -> Expectations {
        let refresh = refresh_interval(self.term);
        Expectations {
            // The store skips a waiter that it cannot notify, which does not violate the FIFO guarantee.
            fifo: fifo && self.faults.deaf == 0,
            term: self.longest_term(),
            refresh,
            request_limit: self.faults.limit,
            slack: refresh / 10 + Duration::from_millis(50),
            patience: self.settling() + Duration::from_millis(500) * self.clients * self.tasks,
            woken_in_vain: 0,
        }
    }
}
