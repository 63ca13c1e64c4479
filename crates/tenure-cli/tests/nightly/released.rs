//! This version opens the data that released versions stored, and accepts their options. The checks are in `released/`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use tenure_testkit::server::launcher;

use crate::support::Launch;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../released");

fn script(name: &str, commit: &str) -> Command {
    let tenure = Path::new(env!("CARGO_BIN_EXE_tenure"));
    let seckill = tenure.with_file_name("seckill");
    assert!(seckill.exists(), "build the whole workspace first");
    let mut command = Command::new("bash");
    command.arg(Path::new(SCRIPTS).join(name)).arg(commit);
    command.env("TENURE", tenure).env("SECKILL", seckill);
    command
}

fn check_fixture(commit: &str, fixture: &str) {
    let mut check = script("check.sh", commit);
    check.env("TENURE_LAUNCHER", launcher::program());
    if fixture.starts_with("fence-") {
        check.env("FENCE_PROBE", tenure_testkit::examples::folder().join("fence_probe"));
    }
    check
        .arg(fixture)
        .launch()
        .end_within(Duration::from_secs(600))
        .exits(0)
        .shows(&format!("ok {fixture}:"));
}

/// Defines a module with one test per fixture of a release, and one for its options.
macro_rules! release {
    ($module:ident = $commit:literal: $($fixture:ident),* $(,)?) => {
        mod $module {
            use crate::support::Launch;

            $(
                #[test]
                fn $fixture() {
                    super::check_fixture($commit, &stringify!($fixture).replace('_', "-"));
                }
            )*

            #[test]
            fn no_command_or_option_is_missing() {
                super::script("flags.sh", $commit).exits(0);
            }
        }
    };
}

release! {
    commit_7c6409b = "7c6409b":
    sqlite, redis, postgres, postgres_session, mysql, etcd, zookeeper, sale,
}

release! {
    commit_bd52f63 = "bd52f63":
    sqlite, redis, postgres, postgres_session, mysql, etcd, zookeeper, sale,
    sale_postgres, sale_mysql, fence_sqlite, fence_redis, fence_postgres, fence_mysql,
}

// The target `cloud` checks the fixtures of Kubernetes and S3.
release! {
    commit_ec28f570 = "ec28f570":
    sqlite, redis, postgres, postgres_session, mysql, etcd, zookeeper, sale,
    sale_postgres, sale_mysql, fence_sqlite, fence_redis, fence_postgres, fence_mysql,
}

/// Format 2 of the flash sale's tables.
mod commit_7014474b {
    #[test]
    fn the_sale_opens_on_each_database() {
        for fixture in ["sale", "sale-postgres", "sale-mysql"] {
            super::check_fixture("7014474b", fixture);
        }
    }
}
