//! Runs the real core and the compare-and-swap engine over a [`FaultyStore`](super::FaultyStore), on a paused clock.
//!
//! Processes wait for locks, try them once, extend them, campaign, take sets of keys, run a job, and die. Their clocks
//! run up to 1% fast or slow, and their wall clocks may be wrong. A janitor deletes idle cells. With an odd seed, the
//! store shows its holder, and programs that behave like client-go compete for two of the keys.
//!
//! The [history checker](tenure_lab::judge) tests exclusion, tokens and run-once jobs. Two more checks follow:
//!
//! - `nothing_left`: a key whose TTL outlasts the run has no entry, although its acquires were cancelled and failed.
//! - `dead_holder_freed`: after the TTL and the takeover delay, a new process gets every other key with one attempt.
//!
//! One seed determines every event of a run.

mod actors;
mod foreign;
mod link;
mod mistakes;
mod world;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tenure_lab::judge::{Event, Expectations, History, INVARIANTS, Verdict, Violation, What};
use tenure_lab::sim::on_a_paused_clock;
use tokio::time::sleep;

use self::actors::{EXPIRING_KEYS, EXTENDED_TTL, LASTING_KEY};
pub use self::mistakes::Mistake;
use self::world::World;
use super::StoreFaults;

/// The invariants that apply to what the actors record.
const CHECKED: [&str; 4] = ["tokens_grow", "exclusion", "run_once", "nothing_left"];
const CHECK_INTERVAL: Duration = Duration::from_secs(20);
/// How many events of its key are shown before a violation.
const EVENTS_SHOWN: usize = 24;

/// The configuration of one simulated run.
#[derive(Clone, Copy, Debug)]
pub struct Simulation {
    seed: u64,
    mistake: Option<Mistake>,
}

/// The result of a run. Its `Display` has the verdict and the command that replays the run.
#[derive(Clone, Debug)]
pub struct Report {
    /// The recorded events.
    pub history: History,
    /// The first violation, if there is one.
    pub verdict: Verdict,
    simulation: Simulation,
}

impl Simulation {
    /// Creates the run for a seed.
    #[must_use]
    pub fn new(seed: u64) -> Simulation {
        Simulation { seed, mistake: None }
    }

    /// Adds a deliberate mistake to the run.
    #[must_use]
    pub fn broken(self, mistake: Mistake) -> Simulation {
        Simulation { mistake: Some(mistake), ..self }
    }

    /// Executes the run on a new runtime in this thread, and checks its history.
    ///
    /// # Panics
    /// If the engine panics or returns an error other than an outage. If called inside another runtime.
    #[must_use]
    pub fn run(self) -> Report {
        let (history, blocked_key) = on_a_paused_clock(async {
            let world = Arc::new(World::new(self.seed, self.mistake));
            let whole_run = async {
                actors::run(&world).await;
                finish(&world).await
            };
            let blocked_key = tokio::select! {
                biased;
                () = violation(&world), if self.mistake.is_some() => None,
                blocked_key = whole_run => blocked_key,
            };
            (world.recorder.history(), blocked_key)
        });
        Report { verdict: judge(&history, blocked_key), history, simulation: self }
    }
}

/// Resolves once the history has a violation, which later events cannot undo. It shortens the runs that must fail.
async fn violation(world: &World) {
    while judge(&world.recorder.history(), None).is_sound() {
        sleep(CHECK_INTERVAL).await;
    }
}

/// Ends the faults and waits for every expiry. Returns a key that a new process still finds busy.
async fn finish(world: &World) -> Option<&'static str> {
    let max_lateness = StoreFaults::all().max_lateness;
    world.store.change(|faults| {
        *faults = StoreFaults { content_as_version: faults.content_as_version, ..StoreFaults::default() };
    });
    world.recorder.record_plain(0, What::Calm);
    let newcomer = world.start_process();
    let takeover_delay = newcomer.tenure.engine().takeover_delay().unwrap_or_default();
    sleep(max_lateness + EXTENDED_TTL + takeover_delay).await;

    let holders = |body: Value| body["holders"].as_array().map_or(0, Vec::len);
    let holders = world.body(LASTING_KEY).map_or(0, holders);
    world.recorder.record_plain(0, What::End { holders, waiters: 0, listeners: 0 });
    for key in EXPIRING_KEYS {
        if newcomer.tenure.mutex(key).try_acquire().await.expect("the faults have ended").is_none() {
            return Some(key);
        }
    }
    None
}

fn judge(history: &History, blocked_key: Option<&str>) -> Verdict {
    // The checked invariants depend on no timing.
    let expectations = Expectations {
        fifo: false,
        term: Duration::ZERO,
        refresh: Duration::ZERO,
        request_limit: Duration::ZERO,
        slack: Duration::ZERO,
        patience: Duration::ZERO,
        woken_in_vain: 0,
    };
    let checked = INVARIANTS.iter().filter(|(invariant, _)| CHECKED.contains(invariant));
    let violations = checked.filter_map(|(invariant, check)| {
        check(history, &expectations).err().map(|violation| Violation { invariant, ..violation })
    });
    let events = history.events();
    let never_freed = blocked_key.map(|key| Violation {
        invariant: "dead_holder_freed",
        what: format!("a new process finds {key:?} busy after its TTL and the takeover delay"),
        at: events.len() - 1,
    });
    let Some(violation) = violations.chain(never_freed).min_by_key(|violation| violation.at) else {
        return Verdict::Sound;
    };
    let key = &events[violation.at].key;
    let earlier = events[..=violation.at].iter().rev().filter(|event| key.is_none() || event.key == *key);
    let mut around: Vec<Event> = earlier.take(EVENTS_SHOWN).cloned().collect();
    around.reverse();
    Verdict::Unsound { violation, around }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Simulation { seed, mistake } = self.simulation;
        writeln!(f, "seed {seed}: {}", self.verdict)?;
        write!(f, "replay: TENURE_SIM_SEED={seed} ")?;
        if let Some(mistake) = mistake {
            write!(f, "TENURE_SIM_BROKEN={mistake:?} ")?;
        }
        write!(f, "cargo test -p tenure-testkit --test serverless cas::sim::replay -- --nocapture")
    }
}
