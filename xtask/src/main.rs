//! Chores of this repository: `cargo xtask CHORE`.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

mod chores;
mod dependencies;
mod peers;
mod source;
mod spdx;
mod steady;
mod tidy;

const HELP: &str = "\
usage: cargo xtask CHORE

  ci        everything CI runs: the tests, then the checks (.ci/run)
  checks    formatting, lints, feature combinations, other systems, Python, documentation, tidy, licences
  nightly   the tests that the quick ones leave; `nightly STORE`: those whose names contain it
  steady    the tests again and again, beside busy processes: `steady --runs 10`
  peers     free locks on each store: Tenure, an earlier version and, on Redis, rslock, in turns: `peers --runs 5`
  package   a static command, for Debian and as an image, in target/package; `package aarch64` for that machine
  package-tools  installs what `package` needs: as root, on Debian
  tidy      the rules of the source tree that no compiler checks
  licences  the licences of all dependencies, and the Rust version they need
";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let root = root();
    let outcome = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["ci"] => chores::ci(&root),
        ["checks"] => chores::checks(&root),
        ["package"] => chores::package(&root, "x86_64"),
        ["package", machine] => chores::package(&root, machine),
        ["package-tools"] => chores::package_tools(&root),
        ["nightly"] => chores::nightly(&root, None),
        ["nightly", part] => chores::nightly(&root, Some(part)),
        ["steady"] => steady::steady(&root, 10),
        ["steady", "--runs", runs] => count(runs).and_then(|runs| steady::steady(&root, runs)),
        ["peers"] => peers::peers(&root, 5),
        ["peers", "--runs", runs] => count(runs).and_then(|runs| peers::peers(&root, runs)),
        [peers::ON_A_STORE, store, runs] => {
            count(runs).and_then(|runs| peers::on_a_store(&root, store, runs))
        }
        [task] if steady::WORK.contains(&task) => steady::be_load(task),
        ["tidy"] => told(tidy::complaints(&root)),
        ["licences"] => told(dependencies::complaints(&root)),
        ["help" | "--help" | "-h"] => {
            print!("{HELP}");
            Ok(())
        }
        _ => {
            eprint!("{HELP}");
            return ExitCode::from(64);
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(what) => {
            eprintln!("{what}");
            ExitCode::FAILURE
        }
    }
}

fn count(runs: &str) -> Result<u32, String> {
    let count = runs.parse().ok().filter(|runs| *runs > 0);
    count.ok_or_else(|| format!("--runs takes a number from 1 on, not {runs}"))
}

/// A command without the variables that cargo set for xtask: crates that read them would be rebuilt, with their dependents.
fn as_typed(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name
            .to_str()
            .is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_"))
        {
            command.env_remove(name);
        }
    }
    command
}

/// The root of the workspace.
fn root() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here).to_owned()
}

/// Succeeds if there are no complaints; otherwise the error lists one on each line.
fn told(complaints: Result<Vec<String>, String>) -> Result<(), String> {
    match complaints? {
        none if none.is_empty() => Ok(()),
        some => Err(format!("{}\n{} complaints", some.join("\n"), some.len())),
    }
}
