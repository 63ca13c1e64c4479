//! The servers of a run as a group: their ground truth, and the task that crashes them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::Key;
use tenure::engine::Owner;
use tenure::engine::memory::Census;
use tenure::internals::unpoisoned::Mutex;
use tokio::time::{Instant, sleep};

use super::Wrong;
use super::node::{Crash, Node, micros};
use crate::sim::world::Store;

pub(super) struct Servers {
    pub(super) nodes: Arc<[Arc<Node>]>,
    /// How the servers that are down come back.
    pub(super) last_crash: Arc<Mutex<Crash>>,
    pub(super) fault_task: tokio::task::AbortHandle,
    /// Whether a majority was down when the faults ended.
    pub(super) was_majority_down: AtomicBool,
}

#[async_trait]
impl Store for Servers {
    /// Returns the owner that holds the key on a majority, and any owner whose lock reappeared on a server
    /// after its final release there.
    async fn holders(&self, key: &Key) -> Vec<Owner> {
        let all: Vec<Option<Owner>> = self.nodes.iter().map(|node| node.state().holder(key)).collect();
        let mut holders = Vec::new();
        for (node, owner) in self.nodes.iter().zip(&all) {
            let Some(owner) = *owner else { continue };
            let votes = all.iter().flatten().filter(|other| **other == owner).count();
            if (votes > self.nodes.len() / 2 || node.has_released(owner)) && !holders.contains(&owner) {
                holders.push(owner);
            }
        }
        holders
    }

    async fn census(&self) -> Census {
        Census { holders: self.nodes.iter().map(|node| node.state().lock_count()).sum(), ..Census::default() }
    }

    fn calm(&self) {
        self.fault_task.abort();
        let crash = *self.last_crash.lock();
        let down: Vec<_> = self.nodes.iter().filter(|node| node.state().down).collect();
        let is_majority = down.len() > self.nodes.len() / 2;
        assert!(!(is_majority && crash == Crash::Replaced), "Redlock tolerates replacing only a minority");
        self.was_majority_down.store(is_majority, Ordering::Relaxed);
        for node in down {
            node.crash(crash);
        }
    }
}

/// Crashes and restarts servers. With [`Wrong::ClocksStep`], it steps their clocks forward instead.
pub(super) async fn inject_faults(
    nodes: Arc<[Arc<Node>]>,
    crash: Option<Crash>,
    last_crash: Arc<Mutex<Crash>>,
    wrong: Option<Wrong>,
    ttl: Duration,
    seed: u64,
) {
    let mut random = StdRng::seed_from_u64(seed ^ 0x00c4_a540);
    let mut last_replacement = None::<Instant>;
    loop {
        sleep(Duration::from_millis(random.random_range(300..3_000))).await;
        // A fault usually affects at most a bare majority, but sometimes up to all servers.
        let max_count = if random.random_bool(0.3) { nodes.len() } else { nodes.len() / 2 + 1 };
        let first = random.random_range(0..nodes.len());
        let mut count = random.random_range(1..=max_count);
        let crash = match crash {
            // The protocol tolerates replacing only a minority within one TTL. Until another replacement is
            // safe, servers restart without their data instead.
            Some(Crash::Replaced) if last_replacement.is_some_and(|at| at.elapsed() < ttl * 3) => {
                Some(Crash::Wiped)
            }
            Some(Crash::Replaced) => {
                last_replacement = Some(Instant::now());
                count = count.min(nodes.len() / 2);
                crash
            }
            crash => crash,
        };
        let affected = || nodes.iter().cycle().skip(first).take(count).map(|node| node.state());
        let severity = random.random_range(0.0..1.0);
        match (crash, wrong) {
            (_, Some(Wrong::ClocksStep)) => {
                for mut state in affected() {
                    state.ahead += micros(ttl.mul_f64(severity * 2.0));
                }
            }
            (Some(crash), _) => {
                *last_crash.lock() = crash;
                for mut state in affected() {
                    state.down = true;
                }
                sleep(Duration::from_secs(1).mul_f64(severity * severity)).await;
                for mut state in affected() {
                    state.start(crash);
                }
            }
            (None, _) => return,
        }
        for node in nodes.iter() {
            node.state().take_snapshot();
        }
    }
}
