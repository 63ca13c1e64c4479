//! Simulates Redlock: the real voting code of [`Redlock`](tenure::engine::redis::redlock::Redlock) runs
//! against in-memory servers.
//!
//! Besides the network faults, servers crash and restart with current, stale or no data, are flushed, or are replaced.
//! Their clocks drift and disagree by seconds, and one is sometimes off by an hour. Clients pause, which delays
//! everything that they send and receive.

mod channels;
mod mistakes;
mod node;
mod servers;
mod setup;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tenure::internals::redlock::REMEMBERED;

pub use self::channels::Channels;
pub use self::mistakes::Wrong;
pub use self::node::{Crash, Node};
use self::setup::VoteSetup;
use super::on_a_paused_clock;
use crate::judge::{Expectations, History, Verdict, judge};

/// The configuration of one simulated run.
#[derive(Clone, Copy, Debug)]
pub struct Voting {
    seed: u64,
    wrong: Option<Wrong>,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Report {
    voting: Voting,
    setup: VoteSetup,
    /// Whether the faults ended while a majority restarted without its data, in a run that also replaces servers.
    pub ends_during_majority_restart: bool,
    /// The recorded events.
    pub history: History,
    /// The history checker's verdict.
    pub verdict: Verdict,
}

/// Returns a single simulated server, so that a test can compare it with a real one.
#[must_use]
pub fn voter(longest_term: Duration) -> Arc<Node> {
    Arc::new(Node::new(Duration::ZERO, 1000, longest_term, REMEMBERED, None))
}

impl Voting {
    /// Creates the run for a seed, with the unmodified protocol.
    #[must_use]
    pub fn new(seed: u64) -> Voting {
        Voting { seed, wrong: None }
    }

    /// Adds a deliberate mistake to the run.
    #[must_use]
    pub fn wrong(self, wrong: Wrong) -> Voting {
        Voting { wrong: Some(wrong), ..self }
    }

    /// Executes the run on a new runtime in this thread, and checks its history.
    ///
    /// # Panics
    /// If it is called inside another runtime, or if the core or the simulator panics.
    #[must_use]
    pub fn run(self) -> Report {
        let setup = VoteSetup::of(self.seed);
        let (history, ends_during_majority_restart) = on_a_paused_clock(setup.clone().run(self));
        // A client that died during an acquire request blocks the key for one TTL.
        let patience = setup.common.term + Duration::from_secs(6);
        let verdict = judge(&history, &Expectations { patience, ..setup.common.expectations(false) });
        Report { voting: self, setup, ends_during_majority_restart, history, verdict }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Voting { seed, wrong } = self.voting;
        writeln!(f, "seed {seed}: {:?}", self.setup)?;
        writeln!(f, "{}", self.verdict)?;
        let wrong = wrong.map(|wrong| format!("TENURE_SIM_BROKEN={wrong:?} ")).unwrap_or_default();
        write!(
            f,
            "replay: TENURE_SIM_SEED={seed} {wrong}cargo test -p tenure-testkit --test serverless votes::replay -- --nocapture"
        )
    }
}
