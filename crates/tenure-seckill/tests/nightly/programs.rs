//! Other builds of `seckill`: the optimized one, and those of the releases.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

fn root() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
}

fn output_of(command: &mut Command) -> String {
    let output = command.current_dir(root()).stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{command:?} failed");
    String::from_utf8(output.stdout).unwrap()
}

/// Builds the release profile, unless `SECKILL_OPTIMIZED` names such a build.
pub(crate) fn optimized() -> PathBuf {
    if let Some(program) = std::env::var_os("SECKILL_OPTIMIZED") {
        return program.into();
    }
    let arguments = ["build", "--release", "--locked", "--package=tenure-seckill", "--message-format=json"];
    let messages = output_of(Command::new(env!("CARGO")).args(arguments));
    let executable =
        |line| Some(serde_json::from_str::<serde_json::Value>(line).ok()?["executable"].as_str()?.into());
    messages.lines().rev().find_map(executable).unwrap()
}

/// Builds a commit from the history, unless it is cached.
pub(crate) fn released(commit: &str) -> PathBuf {
    let folder = output_of(Command::new(root().join("scripts/released.sh")).args(["build", commit]));
    Path::new(folder.trim_end()).join("seckill")
}
