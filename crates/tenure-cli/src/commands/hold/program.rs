//! `--program`: the process that works under a lock, and how it is stopped.

use std::io;
use std::time::Duration;

use clap::Args;
use rustix::process::{Pid, Signal};

use super::watchdog::Watchdog;
use crate::args::grace::grace_period;
use crate::args::{duration, heading};
use crate::exit::{Exit, Failure};
use crate::platform::ProcessHandle;

/// The options that select the program and how it is stopped.
#[derive(Args)]
pub(super) struct ProgramArgs {
    /// Stop the process PID if the lock is lost, before another client can acquire it.
    ///
    /// The process receives the signal of --on-lost, and SIGKILL after --grace unless it has released the lock by then.
    /// This protects against a program whose threads have all stalled. After a forced release, the process is signalled
    /// as soon as tenure notices.
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(i32).range(2..),
          help_heading = heading::SUPERVISION)]
    program: Option<i32>,

    /// Send SIGNAL to the program first.
    #[arg(long, value_name = "SIGNAL", default_value = "TERM", requires = "program", value_parser = parse_signal,
          help_heading = heading::SUPERVISION)]
    on_lost: Signal,

    /// Give the program DURATION to release the lock [default: 2s, or a third of the TTL if that is less]
    ///
    /// DURATION must not exceed a third of the TTL.
    #[arg(long, value_name = "DURATION", requires = "program", value_parser = duration::non_negative,
          allow_hyphen_values = true, help_heading = heading::SUPERVISION)]
    grace: Option<Duration>,
}

pub(super) fn parse_signal(name: &str) -> Result<Signal, String> {
    let name = name.to_ascii_uppercase();
    let name = name.strip_prefix("SIG").unwrap_or(&name);
    let signal: Option<nix::sys::signal::Signal> = format!("SIG{name}").parse().ok();
    signal
        .and_then(|signal| Signal::from_named_raw(signal as i32))
        .ok_or_else(|| "must be the name of a signal, such as TERM".to_owned())
}

/// How long before the lease expires the program is killed: 2% of the TTL, as with `tenure run`.
pub(super) fn kill_margin(ttl: Duration) -> Duration {
    ttl / 50
}

/// A process that must not continue without its lock.
pub(super) struct Program {
    pub(super) process: ProcessHandle,
    pub(super) signal: Signal,
    pub(super) ttl: Duration,
    pub(super) grace: Duration,
    pub(super) watchdog: Watchdog,
}

impl Program {
    /// Opens the process of `--program`, if there is one. Fails if it is not running, or if the grace period is too
    /// long for the TTL.
    pub(super) fn open(args: &ProgramArgs, ttl: Duration) -> Result<Option<Program>, Failure> {
        let Some(pid) = args.program else { return Ok(None) };
        let grace = grace_period(args.grace, ttl)?;
        let program = Program::new(pid, args.on_lost, grace, ttl);
        program.map(Some).map_err(|error| Exit::Usage.because(format!("--program {pid}: {error}")))
    }

    /// Opens a running process.
    pub(super) fn new(pid: i32, signal: Signal, grace: Duration, ttl: Duration) -> io::Result<Program> {
        let pid = Pid::from_raw(pid).ok_or(rustix::io::Errno::SRCH)?;
        let process = ProcessHandle::open(pid)?;
        Ok(Program { process, signal, ttl, grace, watchdog: Watchdog::start()? })
    }
}
