//! Selects the parameters of a Redlock run, and builds its servers and clients.
//!
//! Reordering the random draws changes the run of every seed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::engine::redis::redlock::Redlock;
use tenure::internals::redlock::Voter;
use tenure::internals::unpoisoned::Mutex;

use super::mistakes::WrongVoter;
use super::node::{Crash, Node};
use super::servers::{Servers, inject_faults};
use super::{Channels, Voting, Wrong};
use crate::broken::Broken;
use crate::chaos::ChaosVoter;
use crate::judge::History;
use crate::sim::phases::run;
use crate::sim::world::World;
use crate::sim::{Setup, SimClock};

/// The parameters that a seed selects before a run begins.
#[derive(Clone, Debug)]
pub(super) struct VoteSetup {
    pub(super) common: Setup,
    /// The offset of each server's clock, and its rate in thousandths.
    clocks: Vec<(Duration, u64)>,
    /// How long the servers keep the last ballot of a key.
    ballot_retention: Duration,
    /// The kind of crash that the servers suffer, if any.
    crash: Option<Crash>,
    /// The servers' uptime at their first request. With `None`, they vote from the start.
    uptime: Option<Duration>,
    /// The number of clients that use release hints. The others poll.
    hinting_clients: u32,
}

impl VoteSetup {
    pub(super) fn of(seed: u64) -> VoteSetup {
        let mut common = Setup::of(seed);
        common.readers = 0;
        common.permits = None;
        // Waiters poll, which makes long runs expensive.
        common.term = common.term.min(Duration::from_secs(3));
        common.storm = common.storm.min(Duration::from_secs(7));
        let mut random = StdRng::seed_from_u64(seed ^ 0x0b01_7e50);
        let count = if random.random_bool(0.6) { 3 } else { 5 };
        let max_skew = [0, 500, 8_000][random.random_range(0..3)];
        // The clocks are all slow or all fast, at the limit of the drift allowance, or each has a random
        // rate.
        let rates = [980..=980, 1020..=1020, 980..=1020][random.random_range(0..3)].clone();
        let clock = |_| {
            let ahead = Duration::from_millis(random.random_range(0..=max_skew));
            (ahead, random.random_range(rates.clone()))
        };
        let mut clocks: Vec<(Duration, u64)> = (0..count).map(clock).collect();
        if random.random_bool(0.1) {
            clocks[0].0 += Duration::from_secs(3600);
        }
        let crashes = [None, None, Some(Crash::Kept), Some(Crash::Stale), Some(Crash::Wiped)];
        // The shorter retention ends within a run, but still exceeds the usual skew between the clocks.
        let ballot_retention = Duration::from_secs([11, 3600][random.random_range(0..2)]);
        let mut crash = crashes[random.random_range(0..crashes.len())];
        if random.random_bool(0.4) {
            crash = Some([Crash::Flushed, Crash::Replaced][random.random_range(0..2)]);
        }
        let uptime = [None, Some(1), Some(25), Some(3600)][random.random_range(0..4)];
        let hinting_clients = [0, 1, common.clients, common.clients][random.random_range(0..4)];
        VoteSetup {
            common,
            clocks,
            ballot_retention,
            crash,
            uptime: uptime.map(Duration::from_secs),
            hinting_clients,
        }
    }

    /// Returns the history, and whether the faults ended while a majority restarted among replacements.
    pub(super) async fn run(self, Voting { seed, wrong }: Voting) -> (History, bool) {
        let VoteSetup { mut common, clocks, ballot_retention, crash, uptime, hinting_clients } = self;
        // These mistakes show only if a lease is used until it expires.
        common.renewal &= !matches!(wrong, Some(Wrong::ValidityAfterReply | Wrong::NoAllowance));
        let ttl = common.term;
        let max_ttl = common.longest_term();
        let node = |(ahead, rate)| Arc::new(Node::new(ahead, rate, max_ttl, ballot_retention, wrong));
        let nodes: Arc<[Arc<Node>]> = clocks.into_iter().map(node).collect();
        if let Some(uptime) = uptime {
            for node in nodes.iter() {
                node.state().reset_uptime(uptime);
            }
        }
        let broken = match wrong {
            Some(Wrong::ValidityAfterReply) => Some(Broken::ValidityAfterReply),
            Some(Wrong::NoAllowance) => Some(Broken::NoAllowance),
            _ => None,
        };
        let mut world = World::new(seed, common, broken, SimClock::new(1000), String::new());
        let channels: Vec<Arc<Channels>> = nodes.iter().map(|node| Channels::new(node.clone())).collect();
        for client in 0..world.setup.clients {
            let background = world.background(world.next_seed());
            let mut connections = Vec::new();
            let mut voters = Vec::<Arc<dyn Voter>>::new();
            for (number, (node, channels)) in (0_u64..).zip(nodes.iter().zip(&channels)) {
                let seed = world.next_seed() ^ 0xc4a0_5000 ^ (number << 40);
                let server = if client < hinting_clients { channels.connect() } else { node.clone() };
                let inner = ChaosVoter::new(server, world.setup.faults.clone(), seed);
                connections.push(inner.connection.clone());
                voters.push(match wrong {
                    Some(wrong) => Arc::new(WrongVoter { inner, wrong, last_renewals: Mutex::default() }),
                    None => Arc::new(inner),
                });
            }
            world.add(Arc::new(Redlock::over(voters, max_ttl, &background)), background, connections);
        }
        let last_crash = Arc::new(Mutex::new(Crash::Kept));
        let fault_task =
            tokio::spawn(inject_faults(nodes.clone(), crash, last_crash.clone(), wrong, ttl, seed))
                .abort_handle();
        let servers =
            Arc::new(Servers { nodes, last_crash, fault_task, was_majority_down: AtomicBool::new(false) });
        let history = run(world, servers.clone()).await;
        (history, crash == Some(Crash::Replaced) && servers.was_majority_down.load(Ordering::Relaxed))
    }
}
