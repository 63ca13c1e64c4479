//! The `tenure` command: distributed locks with fencing tokens for the shell.
//!
//! Each module imports only those that follow it in this list:
//!
//! - [`commands`] defines the command line, and has one module per subcommand.
//! - [`supervisor`] runs a command under a lock and stops it in time.
//! - [`client`] connects to the store, retries, and holds leases.
//! - [`args`] defines the options that several subcommands share.
//! - [`output`] prints results and messages.
//! - [`signals`] catches signals.
//! - [`platform`] has what differs between Linux and macOS.
//! - [`exit`] defines the exit statuses.
//! - [`errors`] words the library's errors, and [`cloud`] describes the optional engines.

use std::ffi::OsStr;
use std::panic::{self, AssertUnwindSafe};
use std::process::ExitCode;

use crate::commands::cli::{self, Command};
use crate::commands::cron::Cron;
use crate::commands::cron::labels::filter;
use crate::exit::Exit;
use crate::output::{log, stderr};

mod args;
mod client;
mod cloud;
mod commands;
mod errors;
mod exit;
mod output;
mod platform;
#[cfg(all(test, lab))]
mod reference;
mod signals;
mod supervisor;

/// The allocator of musl has one lock for all threads, and is much slower than that of glibc.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // The supervisor and the filter are this same executable. They must start before any runtime or thread exists.
    let mut arguments = std::env::args_os().skip(1);
    match arguments.next().as_deref().and_then(OsStr::to_str) {
        Some(supervisor::process::SUBCOMMAND) => {
            return supervisor::process::main(&arguments.skip(1).collect::<Vec<_>>()).into();
        }
        Some(filter::SUBCOMMAND) => {
            return filter::main(&arguments.next().unwrap_or_default().to_string_lossy()).into();
        }
        _ => {}
    }
    let cli = match cli::parse_command_line() {
        Ok(cli) => cli,
        Err(error) => {
            let _ = error.print();
            let arguments: Vec<_> = std::env::args_os().collect();
            let has_command =
                arguments.get(1).is_some_and(|argument| argument == "run" || argument == "elect");
            if error.use_stderr() && has_command && arguments.iter().all(|argument| argument != "--") {
                log::message("put -- between the key and the command");
            }
            return if error.use_stderr() { Exit::Usage.into() } else { ExitCode::SUCCESS };
        }
    };
    let runs_a_command =
        matches!(cli.command, Command::Run(_) | Command::Elect(_) | Command::Cron(Cron { run: Some(_), .. }));
    // A panic must not exit with status 101, which could be mistaken for the command's own status.
    let exit =
        panic::catch_unwind(AssertUnwindSafe(|| commands::execute(cli.command).unwrap_or_else(log::report)));
    let exit = exit.unwrap_or(Exit::Internal);
    stderr::flush_at_exit();
    if runs_a_command {
        signals::propagate_interrupt(exit);
    }
    exit.into()
}
