//! The deterministic simulator, which runs the real core and its renewer on a paused clock with seeded faults.
//!
//! Several clients, each with several tasks, compete for a few keys of an in-memory store through
//! [`Chaos`](crate::chaos::Chaos). Faults are injected for a while and then stopped. The [history
//! checker](crate::judge) verifies that safety always held, that the clients made progress afterwards, and that nothing
//! remains in the store. The seed determines every event of a run.
//!
//! ```no_run
//! use tenure_lab::sim::Simulation;
//!
//! let report = Simulation::new(42).run();
//! assert!(report.verdict.is_sound(), "{report}");
//! ```
//!
//! # How nondeterminism is excluded
//!
//! - *Time*: tokio's clock is paused, and advances only when every task is waiting. The clients, the store and the
//!   recorder all use it. The seed makes the store's clock run slightly fast or slow.
//! - *Threads*: each run has its own current-thread runtime, which also replaces the two threads of each client.
//! - *Owners and jitter*: they come from the client's seeded `Background`.
//! - *Faults*: each client's `Chaos` has its own generator. It draws all of a request's random numbers when the request
//!   is sent, even those that it does not need, so disabling one fault does not shift the others.
//! - *The workload*: each task has its own generator.
//! - *`select!`*: it is always `biased`, both in the core and here.
//! - *Hash maps*: their order varies between runs, so no code iterates over one where the order has an effect. The
//!   store is ordered by key, and the renewer's schedule by time.
//! - *The process ID*: it appears only in a holder's display name, and in no event.

mod clock;
mod handle;
pub mod hot_key;
mod live;
mod phases;
mod setup;
pub mod votes;
pub mod workload;
mod world;

use std::fmt;
use std::sync::Arc;

use tenure::Background;
use tenure::engine::memory::Memory;

pub use self::clock::{SimClock, on_a_paused_clock};
pub use self::live::on_redis;
pub use self::phases::NOBODY;
use self::phases::run;
pub use self::setup::Setup;
use self::workload::Mix;
pub use self::world::{Client, World};
use crate::broken::Broken;
use crate::judge::{History, Verdict, judge};

/// The configuration of one simulated run.
#[derive(Clone, Copy, Debug)]
pub struct Simulation {
    seed: u64,
    broken: Option<Broken>,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The deliberate mistake, if any.
    pub broken: Option<Broken>,
    /// The setup that the seed selected.
    pub setup: Setup,
    /// The recorded events.
    pub history: History,
    /// The history checker's verdict.
    pub verdict: Verdict,
}

impl Simulation {
    /// Creates the run for a seed, on the unmodified memory engine.
    #[must_use]
    pub fn new(seed: u64) -> Simulation {
        Simulation { seed, broken: None }
    }

    /// Adds a deliberate mistake to the run.
    #[must_use]
    pub fn broken(self, broken: Broken) -> Simulation {
        Simulation { broken: Some(broken), ..self }
    }

    /// Executes the run on a new runtime in this thread, and checks its history.
    ///
    /// # Panics
    /// If it is called inside another runtime, or if the core or the simulator panics. The seed is printed.
    #[must_use]
    pub fn run(self) -> Report {
        let mut setup = Setup::of(self.seed);
        let mut mix = Mix::default();
        hot_key::apply(self.seed, true, &mut setup, &mut mix);
        let _replay_on_panic = ReplayOnPanic(self);
        let history = on_a_paused_clock(async {
            let store =
                Memory::new(&Background::on_this_runtime_with(self.seed, SimClock::new(setup.store_rate)));
            let mut world =
                World::new(self.seed, setup.clone(), self.broken, SimClock::new(1000), String::new());
            world.mix = mix;
            for _ in 0..setup.clients {
                let background = world.background(world.next_seed());
                world.add_behind_chaos(Arc::new(store.client(&background)), background);
            }
            run(world, Arc::new(store)).await
        });
        let verdict = judge(&history, &setup.expectations(true));
        Report { seed: self.seed, broken: self.broken, setup, history, verdict }
    }

    /// Returns the command that replays this run.
    #[must_use]
    pub fn replay(&self) -> String {
        let broken = self.broken.map(|broken| format!("TENURE_SIM_BROKEN={} ", broken.name()));
        format!(
            "TENURE_SIM_SEED={} {}cargo test -p tenure-testkit --test serverless sim::replay -- --nocapture",
            self.seed,
            broken.unwrap_or_default()
        )
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let simulation = Simulation { seed: self.seed, broken: self.broken };
        writeln!(f, "seed {}: {:?}", self.seed, self.setup)?;
        writeln!(f, "{}", self.verdict)?;
        write!(f, "replay: {}", simulation.replay())
    }
}

/// Prints the replay command if a run panics, because the panic's message does not include the seed.
struct ReplayOnPanic(Simulation);

impl Drop for ReplayOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("a simulation panicked; replay: {}", self.0.replay());
        }
    }
}
