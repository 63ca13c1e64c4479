//! The stores that the S3 page lists as tested or as unsafe, other than MinIO on a single drive.

use std::process::Command;
use std::time::Duration;

use tenure_lab::server::{MinioOptions, MinioServer, SeaweedfsServer};

use crate::doctor::{DOCTOR, found};
use crate::examined::assert_levels;
use crate::site::Site;
use crate::support::Launch;

const PAGE: &str = include_str!("../../../../docs/engines/s3.md");
/// The limit for a command whose writes compete. SeaweedFS delays those for seconds.
const CONTENDED_LIMIT: Duration = Duration::from_secs(400);

fn minio(pools: usize) -> MinioServer {
    let options = MinioOptions { pools: Some(pools), ..MinioOptions::default() };
    MinioServer::start(options).unwrap()
}

/// Returns `tenure doctor` with the page's IAM policy, which allows no deletion.
fn restricted_doctor(server: &MinioServer, site: &Site) -> Command {
    let mut blocks = PAGE.split("```json").skip(1).filter_map(|rest| rest.split("```").next());
    let policy = blocks.find(|block| block.contains("s3:PutObject")).unwrap();
    let policy =
        policy.replace("/locks/", &format!("/{}/", site.name)).replace("my-bucket", MinioServer::BUCKET);
    let names = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
    let mut doctor = site.tenure(DOCTOR);
    doctor.envs(names.into_iter().zip(server.issue_keys(Some(&policy)).unwrap()));
    doctor
}

/// Starts eight commands for a new key. All must run, one at a time and with growing tokens.
fn assert_commands_take_turns(site: &Site) {
    let script = "mkdir inside && echo $TENURE_TOKEN >>tokens && sleep 0.1 && rmdir inside";
    let commands: Vec<_> = (0..8).map(|_| site.sh("run --ttl 5m k", script)).collect();
    for command in commands {
        let end = command.end_within(CONTENDED_LIMIT);
        assert_eq!(end.code(), 0, "{}", end.err);
    }
    let tokens: Vec<u64> = site.read("tokens").lines().map(|line| line.parse().unwrap()).collect();
    assert!(tokens.len() == 8 && tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

#[test]
fn minio_with_one_pool_is_safe() {
    let server = minio(1);
    let site = Site::s3_at(server.address());
    assert_commands_take_turns(&site);
    let report = restricted_doctor(&server, &site).launch().end_within(CONTENDED_LIMIT).json();
    assert_levels(&report, &[("race", "ok"), ("cleanup", "note")]);
}

/// If this test fails on a newer MinIO, update the engine's page.
#[test]
fn doctor_always_reports_minio_with_two_pools() {
    let server = minio(2);
    let site = Site::s3_at(server.address());
    for _ in 0..10 {
        let report = restricted_doctor(&server, &site).exits(1).json();
        assert_levels(&report, &[("race", "error")]);
        assert!(found(&report, "race").contains("concurrent creates"), "{report:#}");
    }
}

#[test]
fn seaweedfs_is_safe_with_a_long_timeout() {
    let server = SeaweedfsServer::start().unwrap();
    let site = Site::s3_at(server.address());
    assert_commands_take_turns(&site);
    let report = site.tenure(DOCTOR).launch().end_within(CONTENDED_LIMIT).json();
    assert_levels(&report, &[("race", "ok"), ("deleted", "ok"), ("cleanup", "ok")]);
}

#[test]
fn doctor_warns_of_the_default_timeout_on_seaweedfs() {
    let server = SeaweedfsServer::start().unwrap();
    let site = Site::s3_at(server.address());
    let doctor = || site.tenure_with("timeout=2s", DOCTOR).launch().end_within(CONTENDED_LIMIT);
    // On a busy machine, a request without a competitor can time out too, and there is no report.
    let end = std::iter::repeat_with(doctor).take(10).find(|end| end.code() != 69).unwrap();
    assert_levels(&end.json(), &[("race", "warning")]);
}
