//! The simulator's workload on a real server. Its request timeout of 250 ms tolerates no other load.

use tenure_lab::broken::Broken;
use tenure_lab::server::{RedisOptions, RedisServer};
use tenure_lab::sim::{Setup, on_redis};
use tenure_testkit::seeds;

use crate::verdicts::assert_sound;

const SEEDS: u64 = 6;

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
    // The runs last in real time, so each setup gets only one of its seeds. They take turns from night to night.
    let setups = std::iter::once(None).chain(shown.map(Some)).zip(seeds::first()..);
    let runs =
        setups.map(|(broken, turn)| on_redis(&url, turn % SEEDS, Setup::live(turn % SEEDS, broken), None));
    for report in futures_util::future::try_join_all(runs).await.unwrap() {
        println!("seed {}: {:?}", report.seed, report.setup);
        assert_sound(&report.verdict, report.history, &report.setup.expectations(false));
    }
}
