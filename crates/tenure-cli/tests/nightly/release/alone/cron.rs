//! The memory of `tenure cron`. Most of it is the program's code, so it is measured in the build that users install.

use std::path::Path;
use std::process::Command;

use crate::load::cron::run_three_hundred_jobs;

#[test]
fn an_installed_runner_needs_less_than_30_mb() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--locked", "--profile=quick", "--package=tenure-cli", "--target-dir=target"]);
    assert!(cargo.current_dir(&root).status().unwrap().success());

    let resident_kib = run_three_hundred_jobs(|| Command::new(root.join("target/quick/tenure")));
    assert!(resident_kib.iter().all(|kib| *kib < 29_000), "{resident_kib:?}");
}
