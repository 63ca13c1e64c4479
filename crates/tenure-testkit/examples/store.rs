//! Starts a temporary store and runs a command with it. `cargo xtask store --help` describes its use.
//!
//! This is an example and not a binary, because Cargo builds examples with the dependencies of the tests.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tenure_lab::server::launcher::{kinds, launch};
use tokio::signal::unix::{SignalKind, signal};

const DEFAULT_PORT: u16 = 7399;
/// How long the command may take to exit after SIGTERM.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

const USAGE: u8 = 64;
const UNAVAILABLE: u8 = 69;
const NOT_EXECUTABLE: u8 = 126;
const NOT_FOUND: u8 = 127;
/// A shell reports a signal as this status plus the signal's number.
const SIGNALED: i32 = 128;

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let usage = format!("the arguments must be KIND COMMAND..., where KIND is one of: {}", kinds().join(" "));
    let [kind, program, arguments @ ..] = &arguments[..] else { return fail(USAGE, &usage) };
    let Some(kind) = kinds().into_iter().find(|name| kind == name) else { return fail(USAGE, &usage) };
    let Ok(port) = variable("PORT").map_or(Ok(DEFAULT_PORT), |port| port.to_string_lossy().parse()) else {
        return fail(USAGE, "PORT must be a number from 0 to 65535");
    };
    let seed = variable("TENURE_SERVER_SEED").map(PathBuf::from);

    let mut command = Command::new(program);
    command.args(arguments);
    // A signal during the start ends this process immediately. The servers' watchdogs then clean up.
    let _store = match launch(kind, (port != 0).then_some(port), seed, &mut command) {
        Ok(store) => store,
        Err(error) => return fail(UNAVAILABLE, &error.to_string()),
    };
    match run(command) {
        Ok(status) => u8::try_from(status).map_or(ExitCode::FAILURE, ExitCode::from),
        Err(error) => {
            let status = if error.kind() == io::ErrorKind::NotFound { NOT_FOUND } else { NOT_EXECUTABLE };
            fail(status, &format!("{}: {error}", program.to_string_lossy()))
        }
    }
}

fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

fn fail(status: u8, message: &str) -> ExitCode {
    eprintln!("store: {message}");
    ExitCode::from(status)
}

/// Runs the command until it exits or this process receives a signal, and returns the status to exit with.
#[tokio::main(flavor = "current_thread")]
async fn run(mut command: Command) -> io::Result<i32> {
    let mut hangup = signal(SignalKind::hangup())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut child = command.spawn()?;
    let id = Pid::from_child(&child);
    let mut exit = tokio::task::spawn_blocking(move || child.wait());
    let received = tokio::select! {
        status = &mut exit => {
            let status = status??;
            return Ok(status.code().unwrap_or(SIGNALED + status.signal().unwrap_or_default()));
        }
        _ = hangup.recv() => Signal::HUP,
        _ = interrupt.recv() => Signal::INT,
        _ = terminate.recv() => Signal::TERM,
    };
    // An error means that the command has already exited.
    let _ = kill_process(id, Signal::TERM);
    if tokio::time::timeout(GRACE_PERIOD, exit).await.is_err() {
        let _ = kill_process(id, Signal::KILL);
    }
    Ok(SIGNALED + received.as_raw())
}
