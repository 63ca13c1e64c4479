//! The development tasks of this repository. Run them with `cargo xtask TASK`.

use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

mod bench;
mod check;
mod dependencies;
#[cfg(test)]
mod first_command;
mod package;
mod process;
mod runner;
mod sale;
mod steady;
mod store;
mod tidy;

use self::process::{clean_command, run_steps};
use self::runner::{nightly, quick, release};

const HELP: &str = "\
Usage: cargo xtask TASK

  test      Run the quick tests
  ci        Run the quick tests and the linters, as CI does
  check     Run the linters, or other checks
  nightly   Run every test in its strict form, with new seeds
  release   Check the packages, and what else the nightly run omits
  sale      Run a whole flash sale on Redis, etcd and PostgreSQL
  store     Start a temporary store, and run a command with its URL
  download  Download another server version, and run a command that uses it
  bench     Measure Tenure against other libraries and the servers' baselines
  manual    Build the manual in target/manual
  package   Build the release packages

`cargo xtask TASK --help` describes the arguments of a task.
";

/// The exit status for an invalid command line (`EX_USAGE`).
const USAGE_STATUS: u8 = 64;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let root = root();
    let outcome = match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["help" | "--help" | "-h"] | ["manual", "--help" | "-h"] => print_help(HELP),
        ["test", "--help" | "-h"] => print_help(&quick::TESTS.help()),
        ["ci", "--help" | "-h"] => print_help(&quick::CI.help()),
        ["check", "--help" | "-h"] => print_help(check::HELP),
        ["nightly", "--help" | "-h"] => print_help(&nightly::CHECK.help()),
        ["release", "--help" | "-h"] => print_help(&release::CHECK.help()),
        ["package", "--help" | "-h"] => print_help(package::HELP),
        ["sale", "--help" | "-h"] => print_help(sale::HELP),
        ["test", ref arguments @ ..] => quick::TESTS.run(&root, arguments),
        ["ci", ref arguments @ ..] => quick::CI.run(&root, arguments),
        ["check", ref names @ ..] => check::run(&root, names),
        ["nightly", ref arguments @ ..] => nightly::CHECK.run(&root, arguments),
        ["release", ref arguments @ ..] => release::CHECK.run(&root, arguments),
        ["download", ref arguments @ ..] => download(&root, arguments),
        ["bench", ref arguments @ ..] => bench::run(&root, arguments),
        ["sale"] => sale::run(&root),
        ["store", ref arguments @ ..] => store::run(&root, arguments),
        ["manual"] => run_steps(&root, &[package::manual()]),
        ["package"] => package::build(&root, "x86_64"),
        ["package", "tools"] => package::install_tools(&root),
        ["package", architecture] => package::build(&root, architecture),
        // xtask starts itself with the next two tasks.
        [steady::CPU_LOAD_TASK] => steady::generate_cpu_load(),
        [steady::DISK_LOAD_TASK] => steady::generate_disk_load().map_err(|error| error.to_string()),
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

fn print_help(text: &str) -> Result<(), String> {
    print!("{text}");
    Ok(())
}

/// Replaces this process, so that the caller gets the command's own exit status.
fn download(root: &Path, arguments: &[&str]) -> Result<(), String> {
    let error = clean_command(root.join("scripts/download.sh")).args(arguments).exec();
    Err(format!("scripts/download.sh: {error}"))
}

/// Returns the root of the workspace.
fn root() -> PathBuf {
    let xtask = Path::new(env!("CARGO_MANIFEST_DIR"));
    xtask.parent().unwrap_or(xtask).to_owned()
}
