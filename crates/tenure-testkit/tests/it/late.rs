//! The late-request sweep in the simulator, and a few pairs of messages on real stores. The nightly tests run more of
//! both.

use tenure_lab::broken::Broken;
use tenure_lab::server::{EtcdServer, MariadbServer, ZookeeperServer, can_run};
use tenure_testkit::late::Sweep;

use crate::pairs;

/// The cases run concurrently, and mostly wait.
const FEW_PAIRS: usize = 4;
const LATE_RELEASE: &str = "GiveUp/Release/0/Request/AcquireAgain";

#[test]
fn every_simulated_case_is_sound() {
    let report = Sweep::from_env().simulate();
    println!("{report}");
    assert!(report.passed(), "the report is above");
}

#[test]
fn a_late_release_that_frees_the_next_lock_is_caught() {
    let report = Sweep::from_env().only(LATE_RELEASE).simulate_broken(Broken::ReleaseWithoutOwnerCheck);
    assert_eq!(report.violated(), ["exclusion"], "{report}");
    assert!(
        report.to_string().contains(&format!("replay: TENURE_LATE_CASE={LATE_RELEASE} cargo test")),
        "{report}"
    );
}

#[test]
fn a_case_that_holds_nothing_does_not_pass() {
    // The subject stores no run record while it acquires a lock.
    let report = Sweep::from_env().only("Acquire/Record/0/Request/Release").simulate();
    assert!(report.violated().is_empty() && !report.passed(), "{report}");
}

#[test]
fn a_late_record_of_a_running_job_does_not_undo_its_success() {
    let report = Sweep::from_env().only("BeginRun/Record/0/Request/RecordSuccess").simulate();
    assert!(report.passed(), "{report}");
}

#[test]
fn etcd_pairs() {
    if can_run(EtcdServer::missing()) {
        assert!(pairs::etcd(FEW_PAIRS).passed(), "the report is above");
    }
}

#[test]
fn mysql_pairs() {
    if can_run(MariadbServer::missing()) {
        assert!(pairs::mysql(FEW_PAIRS).passed(), "the report is above");
    }
}

#[test]
fn zookeeper_pairs() {
    if can_run(ZookeeperServer::missing()) {
        assert!(pairs::zookeeper(FEW_PAIRS).passed(), "the report is above");
    }
}
