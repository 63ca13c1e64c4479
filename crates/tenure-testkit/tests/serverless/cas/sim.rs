//! The real core and the compare-and-swap engine through many seeds, and the mistakes, each of which must be caught.

use tenure_testkit::cas::sim::{Mistake, Simulation};

use crate::simulator::{Run, Simulator, simulator_tests};

const SIMULATOR: Simulator<Mistake> =
    Simulator { run, by_name: Mistake::by_name, seeds_each: 1, search: 0..200 };

/// A second holder can also repeat a job.
const TWO_HOLDERS: [&str; 2] = ["exclusion", "run_once"];

fn run(seed: u64, mistake: Option<Mistake>) -> Run {
    let report = mistake.into_iter().fold(Simulation::new(seed), Simulation::broken).run();
    Run { report: report.to_string(), history: report.history, verdict: report.verdict }
}

simulator_tests! {
    sound_0 = 0, sound_1 = 1, sound_3 = 3;
    mod broken: Mistake {
        renewal_keeps_heartbeat = RenewalKeepsHeartbeat, 0, super::TWO_HOLDERS;
        waiter_uses_own_ttl = WaiterUsesOwnTtl, 0, super::TWO_HOLDERS;
        renewal_shortens_ttl = RenewalShortensTtl, 0, super::TWO_HOLDERS;
        no_skew = NoSkew, 0, super::TWO_HOLDERS;
        earlier_heartbeat_counts = EarlierHeartbeatCounts, 2, super::TWO_HOLDERS;
        watch_starts_before_read = WatchStartsBeforeRead, 18, super::TWO_HOLDERS;
        reads_go_back = ReadsGoBack, 3, ["run_once"];
        no_dated_expiry = NoDatedExpiry, 0, ["dead_holder_freed"];
        token_is_counter = TokenIsCounter, 0, ["tokens_grow"];
        no_token_head_start = NoTokenHeadStart, 2, ["tokens_grow"];
        store_clocks_far_apart = StoreClocksFarApart, 0, ["exclusion", "tokens_grow"];
        young_cell_deleted = YoungCellDeleted, 1, ["tokens_grow"];
    }
}

#[test]
fn one_seed_is_one_run_event_by_event() {
    SIMULATOR.repeats_itself(1);
}

#[test]
fn replay() {
    SIMULATOR.replay();
}
