//! Searches many seeds for violations.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::{Deployment, Report, Simulator};
use crate::seeds;

/// How many findings of each kind a search prints.
const PRINTED_PER_KIND: usize = 5;

/// Which seeds to run.
#[derive(Clone, Debug)]
pub struct Search {
    seeds: Range<u64>,
    /// The only seed to run. Its trace is printed.
    replayed: Option<u64>,
}

/// The result of a search.
#[derive(Clone, Debug)]
pub struct Summary {
    deployment: Deployment,
    runs: u64,
    requests: usize,
    faults: usize,
    leases: usize,
    elapsed: Duration,
    /// The seeds of each kind of finding.
    failed: BTreeMap<&'static str, Vec<u64>>,
}

impl Search {
    /// Selects `count` new [seeds], unless `TENURE_WIRE_SEED` names one to replay.
    ///
    /// # Panics
    /// If a variable has an invalid value.
    #[must_use]
    pub fn from_env(count: u64) -> Search {
        Search { seeds: seeds::range(count), replayed: seeds::number_from_env("TENURE_WIRE_SEED") }
    }

    /// Runs one seed after another, and prints the findings.
    ///
    /// # Panics
    /// As for [`Simulator::run`].
    pub fn run(&self, simulator: &mut Simulator) -> Summary {
        let started = Instant::now();
        let mut summary = Summary::new(simulator.deployment);
        if let Some(seed) = self.replayed {
            let report = simulator.trace(seed);
            println!("{}", report.trace.join("\n"));
            summary.add(&report);
        } else {
            for seed in self.seeds.clone() {
                summary.add(&simulator.run(seed));
            }
        }
        Summary { elapsed: started.elapsed(), ..summary }
    }
}

impl Summary {
    fn new(deployment: Deployment) -> Summary {
        let failed = BTreeMap::new();
        Summary { deployment, runs: 0, requests: 0, faults: 0, leases: 0, elapsed: Duration::ZERO, failed }
    }

    /// Returns whether no run had a finding.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.failed.is_empty()
    }

    fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.requests += report.requests;
        self.faults += report.faults;
        self.leases += report.leases;
        let mut is_printed = false;
        for finding in &report.findings {
            let seeds = self.failed.entry(finding.kind).or_default();
            seeds.push(report.seed);
            is_printed |= seeds.len() <= PRINTED_PER_KIND;
        }
        if is_printed {
            println!("{report}");
        }
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Summary { runs, requests, faults, leases, elapsed, .. } = self;
        let name = self.deployment.name();
        write!(
            f,
            "{name}: {runs} runs in {elapsed:.0?}, with {requests} requests, {faults} faults and {leases} leases"
        )?;
        for (kind, seeds) in &self.failed {
            write!(f, "\n  {kind}: in {} runs, with the seeds {seeds:?}", seeds.len())?;
        }
        Ok(())
    }
}
