//! Builds and runs the test kit's launcher, which starts a temporary store for a command.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::check::QUICK_FEATURES;
use crate::process::{clean_command, output};

/// The path of the launcher in the output folder.
pub(crate) const LAUNCHER: &str = "examples/store";

const HELP: &str = "\
Usage: cargo xtask store KIND COMMAND...

Start a temporary store on loopback, run COMMAND, and exit with its status. The store has its default
settings, so a database commit waits for the disk. Redis keeps its data only in memory.

Kinds:
  memory sqlite redis cluster cluster-6 redlock postgres postgres-session mysql etcd etcd-3 zookeeper
  kubernetes s3 (these two need `cargo xtask download cloud`)

Environment:
  PORT                  The first of up to six consecutive client ports, or 0 for any [default: 7399]
  TMPDIR                The folder in which the servers keep their data
  TENURE_SERVER_SEED    A folder whose content is copied into each server's folder before it starts

COMMAND receives:
  TENURE_URL            The URL of the store
  TENURE_SERVER_PORT    The client port of the first server
  TENURE_SERVER_PID     The process ID of the first server
  TENURE_SERVER_FOLDER  The folder with the data and the log of the first server
";

/// Replaces this process with the launcher, which therefore receives its signals and sets its exit status.
pub(crate) fn run(root: &Path, arguments: &[&str]) -> Result<(), String> {
    if let ["--help" | "-h", ..] = arguments {
        print!("{HELP}");
        return Ok(());
    }
    let launcher = build(root, &["--quiet"])?.join(LAUNCHER);
    let error = clean_command(&launcher).args(arguments).exec();
    Err(format!("{}: {error}", launcher.display()))
}

/// Builds the launcher, with further arguments for Cargo. Returns the output folder.
pub(crate) fn build(root: &Path, arguments: &[&str]) -> Result<PathBuf, String> {
    // The profile and the features are those of the quick tests, so that both share one build.
    let mut build = clean_command("cargo");
    build.args(["build", "--locked", "--profile=test", "--example=store"]).args(arguments);
    build.arg("--workspace").args(QUICK_FEATURES);
    output(build.current_dir(root).stdin(Stdio::null()))?;

    // The test profile and xtask's own profile have the same output folder.
    let mut folder = std::env::current_exe().map_err(|error| format!("failed to locate xtask: {error}"))?;
    folder.pop();
    Ok(folder)
}
