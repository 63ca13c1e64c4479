//! The development tasks of this repository. Run them with `cargo xtask TASK`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

mod bench;
mod checks;
mod dependencies;
mod nightly;
mod package;
mod process;
mod steady;
mod tidy;

const HELP: &str = "\
Usage: cargo xtask TASK

Tests:
  ci                 Run the quick tests and then the checks, as CI does
  nightly [PART...]  Run the nightly parts that have not passed on this commit, or these (see `nightly --help`)
  nightly FILTER     Run the nightly tests whose names contain FILTER
  nightly --status   Print each nightly part with its commit, result and duration
  steady [--runs N]  Run the quick tests N times under CPU and disk load [default: 10]

Checks:
  checks             Check formatting, lints, feature sets, Python, tidy and dependencies
  docs               Build the API documentation, and fail on its warnings
  tidy               Check links, the library's layers, and the other rules that clippy does not cover
  dependencies       Check the Rust version that the dependencies require, and their number
  licenses           Check the licenses and sources of the dependencies with cargo-deny

Benchmarks:
  bench SUBCOMMAND   Run a benchmark (see `bench --help`)

Packages:
  package [ARCH]     Build the packages for x86_64 or aarch64 in target/package [default: x86_64]
  package-tools      Install the tools that `package` needs (requires root on Debian)
";

/// The exit status for an invalid command line (`EX_USAGE`).
const USAGE_STATUS: u8 = 64;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let root = root();
    let outcome = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["ci"] => checks::ci(&root),
        ["nightly", "--help" | "-h"] => {
            print!("{}", nightly::HELP);
            Ok(())
        }
        ["nightly", ref arguments @ ..] => nightly::run(&root, arguments),
        ["steady"] => steady::run(&root, 10),
        ["steady", "--runs", runs] => parse_runs(runs).and_then(|runs| steady::run(&root, runs)),
        ["checks"] => checks::run(&root),
        ["docs"] => process::run_steps(&root, &[checks::rustdoc()]),
        ["tidy"] => tidy::violations(&root).and_then(require_none),
        ["dependencies"] => dependencies::violations(&root).and_then(require_none),
        ["licenses" | "licences"] => process::run_steps(&root, &[dependencies::cargo_deny()]),
        ["bench", ref arguments @ ..] => bench::run(&root, arguments),
        ["package"] => package::build(&root, "x86_64"),
        ["package", architecture] => package::build(&root, architecture),
        ["package-tools"] => package::install_tools(&root),
        // xtask starts itself with the next two tasks.
        [steady::CPU_LOAD_TASK] => steady::generate_cpu_load(),
        [steady::DISK_LOAD_TASK] => steady::generate_disk_load().map_err(|error| error.to_string()),
        ["help" | "--help" | "-h"] => {
            print!("{HELP}");
            Ok(())
        }
        _ => {
            eprint!("{HELP}");
            return ExitCode::from(USAGE_STATUS);
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("{message}");
            ExitCode::FAILURE
        }
    }
}

fn parse_runs(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(runs) if runs > 0 => Ok(runs),
        _ => Err(format!("--runs must be a positive integer, but is {text}")),
    }
}

/// Returns the root of the workspace.
fn root() -> PathBuf {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask).to_owned()
}

/// Turns violations into an error that lists one per line.
fn require_none(violations: Vec<String>) -> Result<(), String> {
    if violations.is_empty() {
        return Ok(());
    }
    Err(format!("{}\nviolations: {}", violations.join("\n"), violations.len()))
}
