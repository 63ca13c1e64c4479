//! Simulates Redlock with many seeds. Each deliberate mistake in voting must be detected.

mod contention;
mod disagreement;
mod distance;
mod late_bids;

use tenure_lab::sim::votes::{Voting, Wrong};

use crate::simulator::{Run, Simulator, simulator_tests};

const SIMULATOR: Simulator<Wrong> = Simulator {
    run,
    by_name: |name| Wrong::ALL.into_iter().find(|wrong| format!("{wrong:?}") == name),
    seeds_each: 2,
    search: 0..500,
};

fn run(seed: u64, wrong: Option<Wrong>) -> Run {
    let report = wrong.into_iter().fold(Voting::new(seed), Voting::wrong).run();
    Run { report: report.to_string(), history: report.history, verdict: report.verdict }
}

simulator_tests! {
    sound_0 = 0, sound_1 = 1;
    mod wrong: Wrong {
        no_taking_back = NoTakingBack, 25, ["served"];
        silence_votes = SilenceVotes, 1, ["exclusion", "tokens_grow"];
        silence_renews = SilenceRenews, 3, ["exclusion", "served"];
        rounds_mixed = RoundsMixed, 3, ["exclusion"];
        old_ignored = OldIgnored, 0, ["served"];
        no_allowance = NoAllowance, 85, ["exclusion"];
        validity_after_reply = ValidityAfterReply, 135, ["exclusion", "tokens_grow"];
        same_ballot_twice = SameBallotTwice, 23, ["gone_is_gone", "tokens_grow"];
        ballot_forgotten = BallotForgotten, 7, ["tokens_grow", "gone_is_gone"];
        renewal_recreates = RenewalRecreates, 1, ["gone_is_gone"];
        renewal_overwrites = RenewalOverwrites, 0, ["gone_is_gone", "exclusion"];
        release_of_anybody = ReleaseOfAnybody, 0, ["exclusion", "tokens_grow"];
        release_of_later_bids = ReleaseOfLaterBids, 2, ["exclusion"];
        release_forgets = ReleaseForgets, 0, ["gone_is_gone", "tokens_grow"];
        release_raises_nothing = ReleaseRaisesNothing, 33, ["gone_is_gone"];
        no_silence = NoSilence, 39, ["exclusion", "gone_is_gone", "tokens_grow"];
        short_silence = ShortSilence, 3, ["exclusion", "gone_is_gone", "tokens_grow"];
        loss_unseen = LossUnseen, 43, ["exclusion", "gone_is_gone", "tokens_grow"];
        clocks_step = ClocksStep, 0, ["exclusion", "tokens_grow"];
    }
}

#[test]
fn the_faults_end_while_a_majority_restarts_without_its_data() {
    let has_scenario = |seed| {
        let report = Voting::new(seed).run();
        assert!(report.verdict.is_sound(), "{report}");
        report.ends_during_majority_restart
    };
    // If a change alters the run of the first seed, another one takes its place.
    assert!(std::iter::once(3_997_751_288).chain(SIMULATOR.search).any(has_scenario));
}

#[test]
fn a_seed_determines_every_event() {
    SIMULATOR.repeats_itself(0);
}

#[test]
fn replay() {
    SIMULATOR.replay();
}
