//! Servers that vote, through many seeds; and mistakes in voting, each of which must be caught.

use std::ops::Range;

use tenure_testkit::sim::votes::{Report, Voting, Wrong};

/// How many seeds each of the two tests runs; a tenth of `TENURE_SIM_SEEDS`, if that is set: a run takes longer than
/// those of one store.
const SEEDS_EACH: u64 = 2;
/// How far to look for a seed that catches a mistake, should the fixed one not do so any more because
/// the core makes its requests in another order.
const SEARCH: Range<u64> = 0..150;

fn assert_sound(report: &Report) {
    assert!(report.verdict.is_sound(), "{report}");
}

fn run_part(part: u64) {
    let each = match std::env::var("TENURE_SIM_SEEDS") {
        Ok(number) => number.parse::<u64>().expect("TENURE_SIM_SEEDS is a number").div_ceil(10),
        Err(_) => SEEDS_EACH,
    };
    for seed in part * each..(part + 1) * each {
        assert_sound(&Voting::new(seed).run());
    }
}

#[test]
fn sound_0() {
    run_part(0);
}

#[test]
fn sound_1() {
    run_part(1);
}

/// The mistake is found, as a violation of one of these invariants, and without the mistake the same seed is sound.
fn is_caught(wrong: Wrong, fixed: u64, invariants: &[&str]) {
    let caught = |seed: &u64| {
        let report = Voting::new(*seed).wrong(wrong).run();
        let violated = report.verdict.violated();
        violated.is_some_and(|violated| {
            assert!(invariants.contains(&violated), "caught, but as something else\n{report}");
            true
        })
    };
    let seed = std::iter::once(fixed).chain(SEARCH).find(caught);
    let seed = seed.unwrap_or_else(|| panic!("no seed in {SEARCH:?} catches {wrong:?}"));
    if seed != fixed {
        println!("seed {fixed} does not catch {wrong:?} any more, {seed} does: write that here");
    }
    // Only in the nightly tests, which set the number of seeds.
    if std::env::var_os("TENURE_SIM_SEEDS").is_some() {
        assert_sound(&Voting::new(seed).run());
    }
}

macro_rules! wrong {
    ($($name:ident = $wrong:ident, $seed:literal, $invariants:expr;)*) => {
        mod wrong {
            use super::*;

            $(
                #[test]
                fn $name() { is_caught(Wrong::$wrong, $seed, &$invariants); }
            )*

            #[test]
            fn none_is_forgotten() {
                let tested = [$(Wrong::$wrong),*];
                for wrong in Wrong::ALL {
                    assert!(tested.contains(&wrong), "{wrong:?} has no test here");
                }
            }
        }
    };
}

wrong! {
    no_taking_back = NoTakingBack, 25, ["served"];
    silence_votes = SilenceVotes, 1, ["exclusion", "tokens_grow"];
    silence_renews = SilenceRenews, 35, ["exclusion", "served"];
    rounds_mixed = RoundsMixed, 47, ["exclusion"];
    old_ignored = OldIgnored, 11, ["served"];
    no_allowance = NoAllowance, 85, ["exclusion"];
    validity_after_reply = ValidityAfterReply, 59, ["exclusion", "tokens_grow"];
    same_ballot_twice = SameBallotTwice, 23, ["gone_is_gone", "tokens_grow"];
    ballot_forgotten = BallotForgotten, 5, ["tokens_grow", "gone_is_gone"];
    renewal_recreates = RenewalRecreates, 1, ["gone_is_gone"];
    renewal_overwrites = RenewalOverwrites, 0, ["gone_is_gone", "exclusion"];
    release_of_anybody = ReleaseOfAnybody, 0, ["exclusion", "tokens_grow"];
    release_of_later_bids = ReleaseOfLaterBids, 27, ["exclusion"];
    release_forgets = ReleaseForgets, 0, ["gone_is_gone", "tokens_grow"];
    release_raises_nothing = ReleaseRaisesNothing, 71, ["gone_is_gone"];
    no_silence = NoSilence, 39, ["exclusion", "gone_is_gone", "tokens_grow"];
    short_silence = ShortSilence, 3, ["exclusion", "gone_is_gone", "tokens_grow"];
    loss_unseen = LossUnseen, 43, ["exclusion", "gone_is_gone", "tokens_grow"];
    clocks_step = ClocksStep, 0, ["exclusion", "tokens_grow"];
}

#[test]
fn one_seed_is_one_run_event_by_event() {
    for seed in 0..1 {
        let once = Voting::new(seed).run();
        let again = Voting::new(seed).run();
        let (once, again) = (once.history.events(), again.history.events());
        for (number, (one, other)) in once.iter().zip(again).enumerate() {
            assert_eq!(one.to_string(), other.to_string(), "seed {seed}, event {number}");
        }
        assert_eq!(once.len(), again.len(), "seed {seed}");
        assert!(once.len() > 100, "seed {seed} did next to nothing: {} events", once.len());
    }
}

/// Makes the run again that a failure named: `TENURE_SIM_SEED`, `TENURE_SIM_BROKEN`. Prints all of it.
#[test]
fn replay() {
    let Ok(seed) = std::env::var("TENURE_SIM_SEED") else {
        assert_sound(&Voting::new(0).run());
        return;
    };
    let mut voting = Voting::new(seed.parse().expect("TENURE_SIM_SEED is a number"));
    if let Ok(name) = std::env::var("TENURE_SIM_BROKEN") {
        let wrong = Wrong::ALL.into_iter().find(|wrong| format!("{wrong:?}") == name);
        voting = voting.wrong(wrong.expect("TENURE_SIM_BROKEN names a mistake"));
    }
    let report = voting.run();
    for event in report.history.events() {
        println!("{event}");
    }
    println!("{report}");
    assert_sound(&report);
}
