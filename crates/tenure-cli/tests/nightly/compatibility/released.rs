//! This version opens the data that released versions stored. The checks are in `released/`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tenure_testkit::examples;

use crate::releases;
use crate::support::Launch;

fn check_fixture(commit: &str, fixture: &str) {
    let tenure = Path::new(env!("CARGO_BIN_EXE_tenure"));
    let seckill = tenure.with_file_name("seckill");
    assert!(seckill.exists(), "build the whole workspace first");
    let mut check = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../released/check.sh"));
    check.args([commit, fixture]).env("TENURE", tenure).env("SECKILL", seckill);
    check.env("TENURE_LAUNCHER", examples::launcher());
    let examples = tenure_testkit::examples::folder();
    check.env("FENCE_PROBE", examples.join("fence_probe")).env("RATE_PROBE", examples.join("rate_probe"));
    check.launch().end_within(Duration::from_secs(600)).exits(0).shows(&format!("ok {fixture}:"));
}

/// Defines a test for each fixture, which opens the data of every commit that has it.
macro_rules! fixtures {
    ($($fixture:ident),* $(,)?) => {$(
        #[test]
        fn $fixture() {
            let fixture = stringify!($fixture).replace('_', "-");
            for commit in releases::with_fixture(&fixture) {
                check_fixture(&commit, &fixture);
            }
        }
    )*};
}

// The target `cloud` checks the fixtures of Kubernetes and S3.
fixtures! {
    sqlite, redis, postgres, postgres_session, mysql, etcd, zookeeper,
    sale, sale_postgres, sale_mysql, fence_sqlite, fence_redis, fence_postgres, fence_mysql,
}
