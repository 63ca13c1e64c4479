//! The tests that all simulators share: many seeds must be sound, and each deliberate mistake must be detected.

use std::fmt::Debug;
use std::ops::Range;

use tenure_lab::judge::{History, Verdict};
use tenure_lab::patience::rounds;

/// The result of a run of either simulator.
pub(crate) struct Run {
    pub(crate) history: History,
    pub(crate) verdict: Verdict,
    /// Names the seed, and the command that replays it.
    pub(crate) report: String,
}

pub(crate) struct Simulator<Mistake> {
    pub(crate) run: fn(u64, Option<Mistake>) -> Run,
    /// The mistake that `TENURE_SIM_BROKEN` names.
    pub(crate) by_name: fn(&str) -> Option<Mistake>,
    /// How many seeds each test of soundness runs at night.
    pub(crate) seeds_each: u64,
    /// How many seeds are searched if the fixed one no longer detects a mistake, because the order of requests has
    /// changed.
    pub(crate) search: Range<u64>,
}

impl Run {
    fn assert_sound(&self) {
        assert!(self.verdict.is_sound(), "{}", self.report);
    }
}

impl<Mistake: Copy + Debug> Simulator<Mistake> {
    /// The seeds are divided into parts, which run concurrently.
    pub(crate) fn part_is_sound(&self, part: u64) {
        let each = rounds(self.seeds_each);
        (part * each..(part + 1) * each).for_each(|seed| (self.run)(seed, None).assert_sound());
    }

    /// The mistake is found, as a violation of one of these invariants, and without the mistake the same seed is sound.
    pub(crate) fn catches(&self, mistake: Mistake, fixed: u64, invariants: &[&str]) {
        let is_caught = |seed: &u64| {
            let Run { verdict, report, .. } = (self.run)(*seed, Some(mistake));
            let Some(violated) = verdict.violated() else { return false };
            assert!(invariants.contains(&violated), "caught, but as something else\n{report}");
            true
        };
        let seed = std::iter::once(fixed).chain(self.search.clone()).find(is_caught);
        let seed = seed.unwrap_or_else(|| panic!("no seed in {:?} catches {mistake:?}", self.search));
        if seed != fixed {
            println!("seed {fixed} does not catch {mistake:?} any more, {seed} does: write that here");
        }
        // The quick tests save the time of this run.
        if std::env::var_os("TENURE_NIGHT").is_some() {
            (self.run)(seed, None).assert_sound();
        }
    }

    pub(crate) fn repeats_itself(&self, seed: u64) {
        let once = (self.run)(seed, None);
        let again = (self.run)(seed, None);
        let once = once.history.events();
        let again = again.history.events();
        for (number, (one, other)) in once.iter().zip(again).enumerate() {
            assert_eq!(one.to_string(), other.to_string(), "seed {seed}, event {number}");
        }
        assert_eq!(once.len(), again.len(), "seed {seed}");
        assert!(once.len() > 100, "seed {seed} did next to nothing: {} events", once.len());
    }

    /// Replays and prints the run that `TENURE_SIM_SEED` and `TENURE_SIM_BROKEN` name.
    pub(crate) fn replay(&self) {
        let Ok(seed) = std::env::var("TENURE_SIM_SEED") else { return (self.run)(0, None).assert_sound() };
        let name = std::env::var("TENURE_SIM_BROKEN").ok();
        let mistake = name.map(|name| (self.by_name)(&name).expect("TENURE_SIM_BROKEN names a mistake"));
        let run = (self.run)(seed.parse().expect("TENURE_SIM_SEED is a number"), mistake);
        run.history.events().iter().for_each(|event| println!("{event}"));
        println!("{}", run.report);
        run.assert_sound();
    }
}

/// Defines a test for each part of the seeds, and one for each mistake, with its seed and the invariants that may
/// detect it.
macro_rules! simulator_tests {
    ($($part:ident = $number:literal),*; mod $module:ident: $all:ident {
        $($name:ident = $mistake:ident, $seed:literal $(, $invariants:expr)?;)*
    }) => {
        $(#[test] fn $part() { SIMULATOR.part_is_sound($number); })*

        mod $module {
            use super::{SIMULATOR, $all};

            $(#[test] fn $name() {
                SIMULATOR.catches($all::$mistake, $seed, crate::simulator::invariants!($all::$mistake $(, $invariants)?));
            })*

            #[test]
            fn every_variant_has_a_test() {
                for mistake in $all::ALL {
                    assert!([$($all::$mistake),*].contains(&mistake), "{mistake:?} has no test here");
                }
            }
        }
    };
}

/// Selects the listed invariants, or else those that the mistake itself names.
macro_rules! invariants {
    ($mistake:expr) => {
        $mistake.invariants()
    };
    ($mistake:expr, $listed:expr) => {
        &$listed
    };
}
pub(crate) use {invariants, simulator_tests};
