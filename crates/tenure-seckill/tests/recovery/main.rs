//! Recovery (R30): all long-running programs go through each fault of each store together, and without a restart.
//!
//! A fault is a row in [`faults`], and a program is an entry in [`programs`]. The command `tenure` must have been built
//! next to `seckill`, as `cargo xtask nightly recovery` does.

mod client;
mod faults;
mod log;
mod process;
mod programs;
mod sale;
mod store;
#[path = "../support/mod.rs"]
mod support;

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::thread::{self, sleep};
use std::time::{Duration, Instant};

use libtest_mimic::{Arguments, Trial};
use tenure_lab::patience::check_bound;

use self::faults::{Effect, FAULTS, Fault};
use self::programs::Program;
use self::store::{Kind, Store};

/// Longer than the programs' TTLs and timeouts.
const MIN_FAULT_TIME: Duration = Duration::from_secs(6);
/// The time that the guide on outages states.
const RECOVERY_TIME: Duration = Duration::from_secs(15);
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
const SAMPLES: u32 = 12;
const MAX_REPETITIONS: u32 = 3;

/// The prefix of a test's name selects the nightly run or the release check.
const STORES: [(&str, Kind); 4] = [
    ("redis", Kind::Redis),
    ("postgres", Kind::Postgres),
    ("release::mysql", Kind::Mysql),
    ("release::etcd", Kind::Etcd),
];

fn main() -> ExitCode {
    if std::env::args().nth(1).as_deref() == Some(client::ARGUMENT) {
        client::run();
    }
    let mut trials = Vec::new();
    for (prefix, kind) in STORES {
        for fault in FAULTS.iter().filter(|fault| (fault.applies_to)(kind)) {
            let name = format!("{prefix}::{}", fault.name);
            // A missed time bound is reported under the name of its thread.
            let thread = thread::Builder::new().name(name.clone());
            let test = move || thread.spawn(move || run(kind, fault))?.join().map_err(|_| "see above".into());
            trials.push(Trial::test(name, test));
        }
    }
    libtest_mimic::run(&Arguments::from_args(), trials).exit_code()
}

fn run(kind: Kind, fault: &Fault) {
    let store = Store::start(kind, fault.has_tls);
    if fault.is_also_at_start {
        store.disconnect();
    }
    let mut fleet = Fleet { programs: programs::start_all(&store), store };
    if fault.is_also_at_start {
        fleet.each(|program| program.during(Effect::Unusable));
        (fault.begin)(&fleet);
        sleep(MIN_FAULT_TIME);
        (fault.end)(&fleet);
        fleet.each(|program| program.after_startup(fault));
    }
    fleet.until_all_work();

    fleet.go_through(fault);
    let mut growing = fleet.highest_usage();
    // A client opens a spare connection when it first needs one. Unlike a leak, that does not happen in every round.
    for _ in 0..MAX_REPETITIONS {
        fleet.go_through(fault);
        growing = fleet.usage_above(growing);
        if growing.is_empty() {
            return;
        }
        println!("{}: these have grown: {growing:?}", thread::current().name().unwrap());
    }
    panic!("these have grown in every round: {growing:?}");
}

/// The numbers of descriptors, threads and sessions, by a description.
type Usage = BTreeMap<String, usize>;

struct Fleet {
    programs: Vec<Box<dyn Program>>,
    store: Store,
}

impl Fleet {
    /// Runs a step for all programs concurrently, so that the failure of one hides no other.
    fn each(&mut self, step: impl Fn(&mut dyn Program) + Sync) {
        let name = thread::current().name().unwrap_or_default().to_owned();
        thread::scope(|scope| {
            for program in &mut self.programs {
                thread::Builder::new()
                    .name(name.clone())
                    .spawn_scoped(scope, || step(&mut **program))
                    .unwrap();
            }
        });
    }

    fn go_through(&mut self, fault: &Fault) {
        self.each(|program| program.before());
        (fault.begin)(self);
        let begun = Instant::now();
        self.each(|program| program.during(fault.effect));
        if fault.effect == Effect::Harmless {
            self.until_all_work();
        } else {
            sleep(MIN_FAULT_TIME.saturating_sub(begun.elapsed()));
        }
        (fault.end)(self);
        self.until_all_work();
        self.each(|program| program.fill_pools());
    }

    fn until_all_work(&mut self) {
        let begun = Instant::now();
        self.each(|program| program.until_it_works());
        println!("{}: all programs work after {:.1?}", thread::current().name().unwrap(), begun.elapsed());
        check_bound(begun.elapsed(), RECOVERY_TIME);
    }

    fn sample_usage(&self) -> Usage {
        sleep(SAMPLE_INTERVAL);
        let processes = self.programs.iter().flat_map(|program| program.processes());
        let sessions = ("sessions".to_owned(), self.store.sessions());
        processes.flat_map(|process| process.usage()).chain([sessions]).collect()
    }

    fn highest_usage(&self) -> Usage {
        let mut highest = Usage::new();
        for (name, count) in (0..SAMPLES).flat_map(|_| self.sample_usage()) {
            let known = highest.entry(name).or_default();
            *known = count.max(*known);
        }
        highest
    }

    /// Returns the numbers that stay above their bounds. The programs keep working, so each number varies.
    fn usage_above(&self, bounds: Usage) -> Usage {
        let mut above = self.sample_usage();
        for _ in 0..SAMPLES * 2 {
            above.retain(|name, count| bounds.get(name).is_some_and(|bound| *count > *bound));
            if above.is_empty() {
                break;
            }
            for (name, count) in self.sample_usage() {
                above.entry(name).and_modify(|lowest| *lowest = count.min(*lowest));
            }
        }
        above
    }
}
