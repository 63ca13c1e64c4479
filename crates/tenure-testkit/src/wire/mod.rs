//! The wire simulator, which runs the real core and the real engines against real servers, on a paused clock.
//!
//! Clients run the [simulator's](tenure_lab::sim) workload. Their connections are in-memory streams. A seeded network
//! takes each message from a stream, delays it or breaks its connection, and then lets a real server execute it. The
//! server's clock follows virtual time, and the whole simulation waits for each reply, so the seed determines every
//! event of a run.
//!
//! | Module | Job |
//! | --- | --- |
//! | `plan` | The parameters that a seed selects before a run begins |
//! | `run` | The phases of one run |
//! | `network` | Connections, and the faults that strike their messages |
//! | `pause` | The clock of a client, and its pauses |
//! | `store`, `redis`, `postgres` | The servers, and how their ground truth is read |
//! | `ledger` | The ground truth over time |
//! | `checks` | The comparison of what clients were told with the ledger |
//! | `rate_limits` | The workload and the check of a run with a rate limit |
//! | `search` | Many runs, and the environment variables that select them |

mod checks;
mod ledger;
mod network;
mod pause;
mod plan;
mod postgres;
mod rate_limits;
mod redis;
mod run;
mod search;
mod store;

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::sync::Arc;

use tenure::engine::Moment;
use tenure::internals::unpoisoned::Mutex;
use tenure_lab::broken::Broken;
use tenure_lab::sim::hot_key::LocalPath;

pub use self::checks::Script;
pub use self::ledger::Cause;
use self::plan::{Fault, Plan};
use self::run::Tracing;
pub use self::search::{Search, Summary};
pub use self::store::Role;
use self::store::Store;

/// The servers against which the clients run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deployment {
    /// One Redis server.
    Redis,
    /// Redis Cluster, simulated over three standalone servers.
    Cluster,
    /// Redlock on three servers.
    Redlock,
    /// PostgreSQL with lease rows.
    Postgres,
}

impl Deployment {
    /// Returns the name of the deployment's tests.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Deployment::Redis => "redis",
            Deployment::Cluster => "cluster",
            Deployment::Redlock => "redlock",
            Deployment::Postgres => "postgres",
        }
    }

    fn servers(self) -> usize {
        match self {
            Deployment::Redis | Deployment::Postgres => 1,
            Deployment::Cluster | Deployment::Redlock => 3,
        }
    }

    /// Returns how many servers must have a lock.
    fn quorum(self) -> usize {
        if self == Deployment::Redlock { self.servers() / 2 + 1 } else { 1 }
    }
}

/// A violation in a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The name of the check or invariant.
    pub kind: &'static str,
    /// When the violation showed.
    pub at: Moment,
    /// A description.
    pub what: String,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The deployment.
    pub deployment: Deployment,
    /// The seed.
    pub seed: u64,
    /// The first violation of each kind, in order of time.
    pub findings: Vec<Finding>,
    /// The number of requests that the servers executed.
    pub requests: usize,
    /// The number of faults that were injected.
    pub faults: usize,
    /// The number of leases that tasks received.
    pub leases: usize,
    /// The number of acquire requests that a failover ended after they had queued their owner.
    pub interrupted_waiters: usize,
    /// The number of acquire requests that were not sent, because their callers had left.
    pub discards: usize,
    /// How tasks got leases without a request of their own.
    pub local_paths: BTreeSet<LocalPath>,
    /// The run's plan, and every event and message. It is empty unless the run was [traced](Simulator::trace).
    pub trace: Vec<String>,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Finding { kind, at, what } in &self.findings {
            writeln!(f, "seed {}: {kind} at {at:?}: {what}", self.seed)?;
        }
        write!(f, "replay: {}", replay_command(self.deployment, self.seed))
    }
}

fn replay_command(deployment: Deployment, seed: u64) -> String {
    let test = deployment.name();
    format!("TENURE_WIRE_SEED={seed} cargo test -p tenure-testkit --test nightly wire::{test} -- --nocapture")
}

/// The servers of a deployment, on which any number of runs can be made one after another.
pub struct Simulator {
    deployment: Deployment,
    store: Arc<Mutex<dyn Store>>,
}

impl Simulator {
    /// Starts the servers.
    ///
    /// # Errors
    /// If a server does not start, or its clock cannot be replaced.
    pub fn start(deployment: Deployment) -> io::Result<Simulator> {
        let store: Arc<Mutex<dyn Store>> = match deployment {
            Deployment::Redis | Deployment::Redlock => {
                Arc::new(Mutex::new(redis::Servers::start(deployment)?))
            }
            Deployment::Cluster => Arc::new(Mutex::new(redis::Cluster::start()?)),
            Deployment::Postgres => Arc::new(Mutex::new(postgres::Postgres::start()?)),
        };
        Ok(Simulator { deployment, store })
    }

    /// Executes the run of a seed on a new runtime in this thread, and checks it.
    ///
    /// # Panics
    /// If a server fails or a task panics; the seed is printed then. If called inside another runtime.
    pub fn run(&mut self, seed: u64) -> Report {
        run::run(&Plan::of(self.deployment, seed), &self.store, Tracing::Off)
    }

    /// Like [`run`](Simulator::run), with a deliberate mistake that the checks should find.
    ///
    /// # Panics
    /// As for [`run`](Simulator::run).
    pub fn run_broken(&mut self, seed: u64, broken: Broken) -> Report {
        run::run(&Plan { broken: Some(broken), ..Plan::of(self.deployment, seed) }, &self.store, Tracing::Off)
    }

    /// Like [`run`](Simulator::run), but the clients share a rate limit, whose grants the report counts as leases. Lost
    /// data may break the bound, so such faults occur only if `loses_data`.
    ///
    /// # Panics
    /// As for [`run`](Simulator::run).
    pub fn run_rate_limit(&mut self, seed: u64, loses_data: bool) -> Report {
        let mut plan = Plan { has_rate_limit: true, ..Plan::of(self.deployment, seed) };
        plan.faults
            .retain(|fault| loses_data || !matches!(fault, Fault::EmptyRestart | Fault::LossyFailover));
        run::run(&plan, &self.store, Tracing::Off)
    }

    /// Like [`run`](Simulator::run), and fills in the report's trace.
    ///
    /// # Panics
    /// As for [`run`](Simulator::run).
    pub fn trace(&mut self, seed: u64) -> Report {
        run::run(&Plan::of(self.deployment, seed), &self.store, Tracing::On)
    }
}
