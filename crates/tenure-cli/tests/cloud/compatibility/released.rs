//! This version opens the Leases and the objects that released versions stored. The checks are in `released/`.

use std::process::Command;
use std::time::Duration;

use tempfile::TempDir;
use tenure_testkit::examples;

use crate::releases;
use crate::site::isolate;
use crate::support::Launch;

fn check_fixture(commit: &str, fixture: &str) {
    let home = TempDir::new().unwrap();
    let mut check = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../released/check.sh"));
    isolate(&mut check, &home).args([commit, fixture]).env("TENURE", env!("CARGO_BIN_EXE_tenure"));
    check.env("TENURE_LAUNCHER", examples::launcher());
    check.launch().end_within(Duration::from_secs(600)).exits(0).shows(&format!("ok {fixture}:"));
}

#[test]
fn kubernetes() {
    for commit in releases::with_fixture("kubernetes") {
        check_fixture(&commit, "kubernetes");
    }
}

#[test]
fn s3() {
    for commit in releases::with_fixture("s3") {
        check_fixture(&commit, "s3");
    }
}
