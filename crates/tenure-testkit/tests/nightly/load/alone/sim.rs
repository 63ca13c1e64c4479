//! The simulator's workload on a real server. Its request timeout of 250 ms tolerates no other load.

use tenure_testkit::broken::Broken;
use tenure_testkit::server::{RedisOptions, RedisServer};
use tenure_testkit::sim::{Setup, on_redis};

use crate::verdicts::assert_sound;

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
            println!("seed {}: {:?}", report.seed, report.setup);
            assert_sound(&report.verdict, report.history, &report.setup.expectations(false));
        }
    }
}
