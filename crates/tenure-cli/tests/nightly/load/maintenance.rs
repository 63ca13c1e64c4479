//! `prune`, `who` and `doctor` run alongside a short lease and new keys, on a store with 100,000 old jobs.

use std::sync::Mutex;
use std::time::Duration;

use tenure_testkit::harness::{Harness, PostgresHarness, RedisHarness, SqliteHarness};
use tenure_testkit::suite::maintenance::{LEADER, MANY_JOBS, fill, hold_during};

use crate::examined::levels;
use crate::support::{Launch, tenure, with_long_timeout};

/// Detects a hang.
const TIMEOUT: Duration = Duration::from_secs(600);
/// How long `who` and `doctor` may each take on an idle machine.
const INSPECTION_TIME: Duration = Duration::from_secs(60);

pub(crate) fn holders_are_not_disturbed<H: Harness>(start: fn() -> H, url_of: fn(&H) -> String) {
    // Each test keeps all cores busy.
    static PROCESSORS: Mutex<()> = Mutex::new(());
    let _one_at_a_time = PROCESSORS.lock();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let harness = start();
        let url = url_of(&harness);
        let expired = fill(&harness, MANY_JOBS).await.iter().filter(|job| job.is_expired).count();
        let holder = tenure::connect(&url).await.unwrap();
        let commands = async { tokio::task::spawn_blocking(move || maintain(&url, expired)).await.unwrap() };
        hold_during(&harness, &holder, commands).await;
    });
}

fn maintain(url: &str, expired: usize) {
    let prune = tenure(&["prune", url, "--idle", "0s", "--json"]).launch();
    tenure(&["who", "--engine", url]).launch().end_within(INSPECTION_TIME).exits(0).shows(LEADER);
    let report = tenure(&["doctor", "--json", url]).launch().end_within(INSPECTION_TIME).json();
    assert!(!levels(&report, "term").is_empty(), "{report:#}");
    let pruned = prune.end_within(TIMEOUT).exits(0).json();
    // The key of one record is held from time to time.
    assert!([expired - 1, expired].iter().any(|count| pruned["removed_records"] == *count), "{pruned}");
}

#[test]
fn sqlite() {
    holders_are_not_disturbed(SqliteHarness::default, SqliteHarness::url);
}

#[test]
fn redis() {
    holders_are_not_disturbed(RedisHarness::plain, |harness| with_long_timeout(&harness.url()));
}

#[test]
fn postgres() {
    holders_are_not_disturbed(PostgresHarness::plain, |harness| with_long_timeout(&harness.url()));
}
