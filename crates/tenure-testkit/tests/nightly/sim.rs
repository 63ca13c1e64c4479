//! The simulator's workload on a real server.

use tenure_testkit::broken::Broken;
use tenure_testkit::judge::INVARIANTS;
use tenure_testkit::patience::figures_count;
use tenure_testkit::server::{RedisOptions, RedisServer};
use tenure_testkit::sim::{Report, Setup, on_redis};

/// The invariants that a late wakeup can break. A waiter that refreshes its queue entry late loses its position.
const TIMED_INVARIANTS: [&str; 3] = ["loss_told", "served", "fifo"];

/// The checks that detect broken engines must find nothing in a correct one, even under the conditions that expose
/// those engines.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_real_server_is_sound() {
    let server = RedisServer::start(RedisOptions::default()).unwrap();
    let url = format!("redis://{}", server.address());
    let shown = [
        Broken::ReadersPassWriter,
        Broken::NoAllowance,
        Broken::ValidityAfterReply,
        Broken::RenewalAlwaysKept,
        Broken::PushedGrantWithoutShortTerm,
    ];
    for broken in std::iter::once(None).chain(shown.map(Some)) {
        let runs = (0..6).map(|seed| on_redis(&url, seed, Setup::live(seed, broken), None));
        for report in futures_util::future::try_join_all(runs).await.unwrap() {
            assert_sound(&report);
        }
    }
}

fn assert_sound(report: &Report) {
    let Some(violated) = report.verdict.violated() else { return };
    assert!(!figures_count() && TIMED_INVARIANTS.contains(&violated), "{report}");
    // A verdict has only the earliest violation, which must not hide a later one.
    let expectations = report.setup.expectations(false);
    for (name, check) in INVARIANTS.iter().filter(|(name, _)| !TIMED_INVARIANTS.contains(name)) {
        if let Err(violation) = check(&report.history, &expectations) {
            panic!("{name} does not hold: {}\n{report}", violation.what);
        }
    }
}
