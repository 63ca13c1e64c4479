//! Simulates the real core over the memory engine with many seeds. Each broken engine must be detected.

use std::collections::BTreeSet;

use tenure_lab::broken::Broken;
use tenure_lab::sim::Simulation;
use tenure_lab::sim::hot_key::{LocalPath, local_paths};

use crate::simulator::{Run, Simulator, simulator_tests};

const SIMULATOR: Simulator<Broken> =
    Simulator { run, by_name: Broken::by_name, seeds_each: 3, search: 0..80 };

fn run(seed: u64, broken: Option<Broken>) -> Run {
    let report = broken.into_iter().fold(Simulation::new(seed), Simulation::broken).run();
    Run { report: report.to_string(), history: report.history, verdict: report.verdict }
}

simulator_tests! {
    sound_0 = 0, sound_1 = 1, sound_2 = 2, sound_3 = 3, sound_4 = 4, sound_5 = 5, sound_6 = 6, sound_7 = 7;
    mod broken: Broken {
        release_without_owner_check = ReleaseWithoutOwnerCheck, 0;
        validity_after_reply = ValidityAfterReply, 1;
        counter_restarts = CounterRestarts, 0;
        renewal_recreates = RenewalRecreates, 1;
        renewal_always_kept = RenewalAlwaysKept, 11;
        no_undo_after_timeout = NoUndoAfterTimeout, 30;
        owner_reused_after_undo = OwnerReusedAfterUndo, 1;
        claim_resent_after_release = ClaimResentAfterRelease, 0;
        waiter_not_woken = WaiterNotWoken, 0;
        everyone_woken = EveryoneWoken, 0;
        head_is_skipped = HeadIsSkipped, 3;
        no_allowance = NoAllowance, 43;
        pushed_grant_without_short_term = PushedGrantWithoutShortTerm, 0;
        push_counted_twice = PushCountedTwice, 1;
        token_minted_before_the_grant = TokenMintedBeforeTheGrant, 0;
        readers_pass_writer = ReadersPassWriter, 16;
        permits_without_weight = PermitsWithoutWeight, 1;
        one_reader_frees_all = OneReaderFreesAll, 0;
        downgrade_with_gap = DowngradeWithGap, 0;
        permits_without_term = PermitsWithoutTerm, 17;
        permit_wakes_everyone = PermitWakesEveryone, 1;
    }
}

#[test]
fn hot_keys_take_every_path_of_a_local_queue() {
    let mut paths = BTreeSet::new();
    for seed in [9, 19, 29, 39] {
        let report = Simulation::new(seed).run();
        assert!(report.verdict.is_sound(), "{report}");
        paths.extend(local_paths(&report.history));
    }
    assert_eq!(paths, BTreeSet::from(LocalPath::ALL));
}

#[test]
fn each_mistake_is_found_by_its_name() {
    assert_eq!(Broken::ALL.map(|broken| Broken::by_name(broken.name())), Broken::ALL.map(Some));
}

#[test]
fn a_failure_names_its_seed_and_the_command_that_replays_it() {
    let report = Simulation::new(0).broken(Broken::CounterRestarts).run();
    let text = report.to_string();
    assert!(text.contains("tokens_grow does not hold"), "{text}");
    let replay =
        "TENURE_SIM_SEED=0 TENURE_SIM_BROKEN=counter_restarts cargo test -p tenure-testkit --test serverless";
    assert!(text.contains(replay), "{text}");
}

#[test]
fn a_seed_determines_every_event() {
    (0..2).for_each(|seed| SIMULATOR.repeats_itself(seed));
}

#[test]
fn replay() {
    SIMULATOR.replay();
}
