//! What versions before this one stored is opened by this one, and what their commands took is still taken.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use crate::support::Launch;

/// The first released version.
const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../released/7c6409b");

fn passes(script: &str, words: &[&str]) {
    let tenure = Path::new(env!("CARGO_BIN_EXE_tenure"));
    let seckill: PathBuf = tenure.with_file_name("seckill");
    assert!(seckill.exists(), "build the whole workspace first");
    let mut command = Command::new("bash");
    command.arg(Path::new(RELEASED).join(script)).args(words);
    command.env("TENURE", tenure).env("SECKILL", seckill);
    command.launch().end_within(Duration::from_secs(600)).exits(0);
}

macro_rules! opens {
    ($($name:ident = $store:literal;)*) => { $(
        #[test]
        fn $name() {
            passes("check.sh", &[$store]);
        }
    )* };
}

opens! {
    sqlite = "sqlite";
    redis = "redis";
    postgres = "postgres";
    postgres_session = "postgres-session";
    mysql = "mysql";
    etcd = "etcd";
    zookeeper = "zookeeper";
    sale = "sale";
}

#[test]
fn no_command_or_option_is_gone() {
    passes("flags.sh", &[]);
}
