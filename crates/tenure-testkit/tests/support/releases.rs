//! The versions that `released/` records, and the programs of the latest. Several crates' tests include this file.

#![allow(dead_code, reason = "each test program uses only some functions")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Returns the commits that have recorded a fixture, including those that only introduced a format.
pub(crate) fn with_fixture(fixture: &str) -> Vec<String> {
    let mut commits = Vec::new();
    for folder in std::fs::read_dir(Path::new(ROOT).join("released")).unwrap().map(Result::unwrap) {
        let Ok(mut files) = std::fs::read_dir(folder.path().join("data")) else { continue };
        if files.any(|file| file.unwrap().path().file_prefix().unwrap() == fixture) {
            commits.push(folder.file_name().into_string().unwrap());
        }
    }
    assert!(!commits.is_empty(), "no commit has the fixture {fixture}");
    commits
}

/// Returns a program of the latest release, and builds it unless it is cached. Panics without the git history.
pub(crate) fn program(name: &str) -> PathBuf {
    let mut script = Command::new(Path::new(ROOT).join("scripts/released.sh"));
    let output = script.stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{script:?} failed");
    Path::new(String::from_utf8(output.stdout).unwrap().trim_end()).join(name)
}

/// Returns `url` without the parameters that the latest release does not know, and would reject.
pub(crate) fn url(url: &str) -> String {
    const UNKNOWN: [&str; 2] = ["accept=", "restart_wait="];
    let Some((base, query)) = url.split_once('?') else { return url.to_owned() };
    let is_known = |parameter: &&str| !UNKNOWN.iter().any(|name| parameter.starts_with(name));
    let known: Vec<&str> = query.split('&').filter(is_known).collect();
    if known.is_empty() { base.to_owned() } else { format!("{base}?{}", known.join("&")) }
}
