//! Simulates the real core over the memory engine with many seeds. Each broken engine must be detected.

use tenure_testkit::broken::Broken;
use tenure_testkit::sim::Simulation;

use crate::simulator::{Run, Simulator, simulator_tests};

const SIMULATOR: Simulator<Broken> =
    Simulator { run, by_name: Broken::by_name, seeds_each: 3, cost: 1, search: 0..80 };

fn run(seed: u64, broken: Option<Broken>) -> Run {
    let report = broken.into_iter().fold(Simulation::new(seed), Simulation::broken).run();
    Run { report: report.to_string(), history: report.history, verdict: report.verdict }
}

simulator_tests! {
    sound_0 = 0, sound_1 = 1, sound_2 = 2, sound_3 = 3, sound_4 = 4, sound_5 = 5, sound_6 = 6, sound_7 = 7;
    mod broken: Broken {
        release_without_owner_check = ReleaseWithoutOwnerCheck, 0, ["exclusion", "tokens_grow", "fifo"];
        validity_after_reply = ValidityAfterReply, 33, ["exclusion", "tokens_grow"];
        counter_restarts = CounterRestarts, 0, ["tokens_grow"];
        renewal_recreates = RenewalRecreates, 1, ["gone_is_gone", "exclusion", "tokens_grow"];
        renewal_always_kept = RenewalAlwaysKept, 16, ["exclusion", "tokens_grow"];
        no_undo_after_timeout = NoUndoAfterTimeout, 30, ["gone_is_gone"];
        owner_reused_after_undo = OwnerReusedAfterUndo, 1, ["gone_is_gone"];
        claim_resent_after_release = ClaimResentAfterRelease, 0, ["gone_is_gone"];
        waiter_not_woken = WaiterNotWoken, 0, ["served"];
        everyone_woken = EveryoneWoken, 0, ["no_herd"];
        head_is_skipped = HeadIsSkipped, 3, ["fifo"];
        no_allowance = NoAllowance, 34, ["exclusion", "tokens_grow", "fifo"];
        pushed_grant_without_short_term = PushedGrantWithoutShortTerm, 0, ["served"];
        push_counted_twice = PushCountedTwice, 0, ["exclusion", "tokens_grow", "fifo"];
        token_minted_before_the_grant = TokenMintedBeforeTheGrant, 5, ["tokens_grow"];
        readers_pass_writer = ReadersPassWriter, 16, ["fifo", "served"];
        permits_without_weight = PermitsWithoutWeight, 1, ["exclusion"];
        one_reader_frees_all = OneReaderFreesAll, 0, ["exclusion"];
        downgrade_with_gap = DowngradeWithGap, 0, ["exclusion", "tokens_grow", "served"];
        permits_without_term = PermitsWithoutTerm, 17, ["served", "nothing_left"];
        permit_wakes_everyone = PermitWakesEveryone, 1, ["no_herd"];
    }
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
        "TENURE_SIM_SEED=0 TENURE_SIM_BROKEN=counter_restarts cargo test -p tenure-testkit --test it";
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
