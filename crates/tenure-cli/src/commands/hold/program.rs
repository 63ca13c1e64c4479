//! `--program`: stops the process that works under a lock before that lock can pass to another client.

use std::time::Duration;

use clap::Args;
use rustix::process::{Pid, Signal};
use tenure::Moment;
use tokio::time;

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
    process: ProcessHandle,
    signal: Signal,
    ttl: Duration,
    grace: Duration,
    was_signalled: bool,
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
    pub(super) fn new(
        pid: i32,
        signal: Signal,
        grace: Duration,
        ttl: Duration,
    ) -> rustix::io::Result<Program> {
        let pid = Pid::from_raw(pid).ok_or(rustix::io::Errno::SRCH)?;
        let process = ProcessHandle::open(pid)?;
        Ok(Program { process, signal, ttl, grace, was_signalled: false })
    }

    /// The time by which the program must be dead.
    fn kill_deadline(&self, valid_until: Moment) -> Moment {
        valid_until - kill_margin(self.ttl)
    }

    /// The time until the next signal is due.
    pub(super) fn next_deadline(&self, valid_until: Moment) -> Duration {
        let kill_deadline = self.kill_deadline(valid_until);
        let next =
            if self.was_signalled { kill_deadline } else { kill_deadline.min(valid_until - self.grace) };
        next.since(Moment::now())
    }

    /// Sends the signal that is due, if any.
    pub(super) fn enforce_deadlines(&mut self, valid_until: Moment) {
        let now = Moment::now();
        if now >= self.kill_deadline(valid_until) {
            self.kill();
        } else if now >= valid_until - self.grace {
            self.signal_once();
        }
    }

    /// Sends the `--on-lost` signal, unless it has been sent before. Returns the grace period.
    pub(super) fn signal_once(&mut self) -> Duration {
        if !std::mem::replace(&mut self.was_signalled, true) {
            self.process.signal(self.signal);
        }
        self.grace
    }

    /// Sends the `--on-lost` signal, and SIGKILL after the grace period or before the lease expires. Completes when the
    /// process has exited.
    pub(super) async fn stop(mut self, valid_until: Moment) {
        let grace = self.signal_once().min(self.kill_deadline(valid_until).since(Moment::now()));
        if time::timeout(grace, self.exit()).await.is_err() {
            self.kill();
            self.exit().await;
        }
    }

    async fn exit(&self) {
        while !self.process.has_exited() {
            time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(super) fn kill(&self) {
        self.process.signal(Signal::KILL);
    }
}
