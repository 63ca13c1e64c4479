//! The parameters that a seed selects before a run begins.
//!
//! Each run has only some of the faults and calls, because one that is always present hides the executions that happen
//! only without it.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tenure::engine::refresh_interval;
use tenure::internals::redlock::{AHEAD, silence};
use tenure_lab::broken::Broken;
use tenure_lab::chaos::Faults;
use tenure_lab::judge::Expectations;
use tenure_lab::sim::workload::Mix;
use tenure_lab::sim::{Setup, hot_key};

use super::Deployment;

/// A fault. Each one is set off by a message, whatever that message contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// One direction of the message's connection stalls.
    Stall,
    /// The client's connections stall one after another in each direction, and resume in random order at about the same
    /// time.
    Clog,
    /// Nothing passes between the client and any server, not even on new connections.
    Partition,
    /// The connection is reset, and the message is lost. If it is a reply, its request was executed.
    Reset,
    /// The connection is reset, and a request that it carries arrives afterwards.
    LateRequest,
    /// Every reply to the client is late by a good part of the request timeout, also on new connections. The message's
    /// connection may be reset as well.
    SlowReplies,
    /// The client's process is paused.
    Pause,
    /// The server forgets its scripts or prepared statements.
    FlushScripts,
    /// The server restarts with its data.
    Restart,
    /// The server restarts without its data.
    EmptyRestart,
    /// The server becomes a replica for a while. In a cluster, its replica takes over.
    RoleChange,
    /// The replica of a cluster node stops replicating, and later takes over.
    LossyFailover,
    /// Slots of a cluster migrate to another node.
    Migration,
}

impl Fault {
    /// Returns the faults of a deployment, each with the share of the runs that have it.
    fn all_of(deployment: Deployment) -> Vec<(Fault, f64)> {
        let mut all = vec![
            (Fault::Stall, 0.6),
            (Fault::Clog, 0.5),
            (Fault::Partition, 0.15),
            (Fault::Reset, 0.4),
            (Fault::LateRequest, 0.3),
            (Fault::Pause, 0.15),
            (Fault::FlushScripts, 0.15),
            (Fault::Restart, 0.15),
            (Fault::EmptyRestart, 0.2),
        ];
        if deployment == Deployment::Cluster {
            all.extend([(Fault::RoleChange, 0.6), (Fault::LossyFailover, 0.15), (Fault::Migration, 0.25)]);
        } else {
            all.push((Fault::RoleChange, 0.15));
        }
        all
    }
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub(super) struct Plan {
    pub(super) deployment: Deployment,
    pub(super) seed: u64,
    /// The deliberate mistake, if any.
    pub(super) broken: Option<Broken>,
    /// Whether the clients take units of a rate limit, and no locks.
    pub(super) has_rate_limit: bool,
    pub(super) setup: Setup,
    pub(super) mix: Mix,
    /// What all keys begin with. A hash tag puts them into one slot.
    pub(super) prefix: &'static str,
    /// Whether a further client forces releases.
    pub(super) has_operator: bool,
    /// When the first client is closed, if before the end.
    pub(super) close_after: Option<Duration>,
    /// Whether the tasks continue after the faults, to show that they make progress.
    pub(super) has_calm: bool,
    /// Whether requests and renewals share a connection to PostgreSQL, as in the command.
    pub(super) has_one_connection: bool,
    /// The faults of this run. One that is listed several times is more frequent.
    pub(super) faults: Vec<Fault>,
    /// The probability that a message sets off a fault.
    pub(super) fault_rate: f64,
    /// That probability for a while after a fault of the same client.
    pub(super) burst_rate: f64,
    /// The longest usual delay of a message.
    pub(super) latency: Duration,
    /// Whether messages that are written together travel separately.
    pub(super) splits_writes: bool,
}

pub(super) fn pick<T: Copy>(random: &mut StdRng, choices: &[T]) -> T {
    choices[random.random_range(0..choices.len())]
}

impl Plan {
    pub(super) fn of(deployment: Deployment, seed: u64) -> Plan {
        let random = &mut StdRng::seed_from_u64(seed ^ 0x3172_e000);
        let mut setup = draw_setup(deployment, random);
        if has_long_queues(seed) {
            // The tasks of a client share one queue entry for a mutex, so a long queue needs many clients.
            setup = Setup { clients: setup.clients * 8, tasks: 2, keys: 1, ..setup };
        }
        let pace = pace(setup.term);
        let has_jobs = deployment != Deployment::Redlock;
        let mut mix = Mix {
            pause: pick(random, &[pace / 10, pace / 2, pace * 2]),
            settling_pause: Duration::from_secs(20),
            work: pick(random, &[pace / 30, pace / 8, pace / 2]),
            long_work: pick(random, &[0.0, 0.05, 0.3]),
            tries: pick(random, &[0, 0, 0, 50]),
            elections: pick(random, &[0, 0, 30, 100]),
            sets: pick(random, &[0, 0, 0, 0, 20]),
            jobs: if has_jobs { pick(random, &[0, 0, 0, 0, 40]) } else { 0 },
            retry_failed: random.random_bool(0.5),
            ttls: if mixes_ttls(seed) { mixed_ttls(setup.term) } else { Vec::new() },
        };
        hot_key::apply(seed, deployment != Deployment::Redlock, &mut setup, &mut mix);
        let mut faults = draw_faults(deployment, random);
        if has_slow_replies(seed) {
            faults.push(Fault::SlowReplies);
        }
        let fault_rate = random.random_range(0.005_f64.ln()..0.15_f64.ln()).exp();
        Plan {
            deployment,
            seed,
            broken: None,
            has_rate_limit: false,
            mix,
            prefix: pick(random, &["", "{app}"]),
            has_operator: random.random_bool(0.2),
            close_after: random.random_bool(0.15).then(|| setup.storm.mul_f64(random.random_range(0.3..1.0))),
            has_calm: random.random_bool(0.1),
            has_one_connection: random.random_bool(0.25),
            faults,
            fault_rate,
            burst_rate: pick(random, &[fault_rate, 0.2, 0.4]),
            latency: Duration::from_millis(pick(random, &[0, 1, 5, 20, 50])),
            splits_writes: random.random_bool(0.3),
            setup,
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.setup.faults.limit
    }

    /// Draws the length of a fault. Lengths near the protocol's own intervals change the order of events most often.
    pub(super) fn fault_length(&self, random: &mut StdRng) -> Duration {
        let refresh = refresh_interval(self.setup.term);
        let intervals = [
            self.latency * 4 + Duration::from_millis(5),
            refresh,
            refresh * 3,
            pace(self.setup.term),
            self.timeout() / 2,
            self.timeout(),
        ];
        let length = pick(random, &intervals).mul_f64(random.random_range(0.5..1.5));
        Duration::from_millis(u64::try_from(length.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns a bound on the delay of any message. A clog lasts up to two and a half fault lengths.
    pub(super) fn longest_delay(&self) -> Duration {
        (refresh_interval(self.setup.term) * 3).max(self.timeout()) * 4
    }

    /// Returns how long the effects of faults can last. Besides those of the simulator, these are messages in flight,
    /// work that began during the faults, and Redlock's quarantine.
    pub(super) fn settling(&self) -> Duration {
        let quarantine = match self.deployment {
            Deployment::Redlock => silence(self.setup.longest_term()) + AHEAD,
            _ => Duration::ZERO,
        };
        self.setup.settling() + self.longest_delay() + self.setup.longest_term() * 3 + quarantine
    }

    pub(super) fn expectations(&self) -> Expectations {
        let common = self.setup.expectations(false);
        Expectations {
            request_limit: self.longest_delay(),
            // A handoff takes a release, a notification, and perhaps a refresh and a request for the token.
            slack: common.slack + self.latency * 10,
            patience: common.patience + self.settling(),
            ..common
        }
    }
}

/// This and the next two functions draw no random number, so every 300 consecutive seeds have each combination.
fn has_long_queues(seed: u64) -> bool {
    seed.is_multiple_of(25)
}

fn mixes_ttls(seed: u64) -> bool {
    seed % 4 == 2
}

fn has_slow_replies(seed: u64) -> bool {
    seed % 3 == 1
}

/// The run's own TTL is the longest, because the checks derive their bounds from it.
fn mixed_ttls(longest: Duration) -> Vec<Duration> {
    [1, 2, 20].map(|divisor| (longest / divisor).max(Duration::from_millis(300))).into()
}

/// Returns the unit of time for the workload. A long TTL must not make a run long.
fn pace(ttl: Duration) -> Duration {
    ttl.min(Duration::from_secs(2))
}

fn draw_faults(deployment: Deployment, random: &mut StdRng) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (fault, share) in Fault::all_of(deployment) {
        if random.random_bool(share) {
            faults.extend(std::iter::repeat_n(fault, pick(random, &[1, 2, 5])));
        }
    }
    // A long chain of events needs a run in which no other fault interrupts it.
    if !faults.is_empty() && random.random_bool(0.4) {
        return vec![pick(random, &faults), pick(random, &faults)];
    }
    faults
}

fn draw_setup(deployment: Deployment, random: &mut StdRng) -> Setup {
    let ttl = Duration::from_millis(pick(random, &[300, 600, 600, 1000, 1000, 2000, 5000, 30_000]));
    let can_share = deployment != Deployment::Redlock;
    Setup {
        clients: random.random_range(2..=3),
        tasks: pick(random, &[1, 1, 2, 3, 4]),
        keys: pick(random, &[1, 1, 2, 3]),
        term: ttl,
        renewal: random.random_bool(0.85),
        store_rate: pick(random, &[990, 1000, 1010]),
        storm: pace(ttl) * random.random_range(6..=12),
        faults: Faults {
            limit: Duration::from_millis(pick(random, &[800, 2000, 2000, 2000])),
            ..Faults::none()
        },
        readers: if can_share { pick(random, &[0, 0, 30, 75]) } else { 0 },
        permits: (can_share && random.random_bool(0.3)).then(|| random.random_range(1..=3)),
    }
}
