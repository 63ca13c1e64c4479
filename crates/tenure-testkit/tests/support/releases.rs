//! The versions that `released/` records, and their programs. The tests of several crates include this file.

#![allow(dead_code, reason = "each test program uses only some functions")]

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Returns the commits that the compatibility guarantees cover, oldest first.
pub(crate) fn all() -> Vec<&'static str> {
    let lines = include_str!("../../../../released/commits.txt").lines();
    lines.filter_map(|line| line.split_whitespace().next()).collect()
}

/// Returns the commit with which a mixed fleet runs: `TENURE_RELEASE`, or else the latest.
pub(crate) fn selected() -> String {
    std::env::var("TENURE_RELEASE").unwrap_or_else(|_| all().pop().unwrap().to_owned())
}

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

/// Returns a commit's source tree. Panics without the git history.
pub(crate) fn source(commit: &str) -> PathBuf {
    provide("source", commit)
}

/// Returns a program of a commit, and builds it unless it is cached.
pub(crate) fn program(commit: &str, name: &str) -> PathBuf {
    provide("build", commit).join(name)
}

fn provide(action: &str, commit: &str) -> PathBuf {
    let mut script = Command::new(Path::new(ROOT).join("scripts/released.sh"));
    let output = script.args([action, commit]).stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{script:?} failed");
    String::from_utf8(output.stdout).unwrap().trim_end().into()
}
