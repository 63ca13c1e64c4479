//! Runs one command under leases that have been acquired, and then releases them.
//!
//! [`Job::run`] takes these steps in order:
//!
//! 1. Wait until the leases have their full TTL, and run the `before` hook. A loss or a signal aborts the job here.
//! 2. Start the command under a supervisor, and monitor it until all of its processes have exited.
//! 3. Run the `after` hook. It also runs if the job was aborted during the `before` hook.
//! 4. Wait for `--hold-at-least`, release the leases, and determine the exit status.
//!
//! The caller must not cancel `run`. It handles signals itself, so that the release comes after the command's exit.

use std::any::Any;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::sync::OnceLock;
use std::time::Duration;

use clap::Args;
use rustix::process::Signal;
use tenure::engine::Moment;
use tenure::engine::sqlite::Sqlite;
use tenure::{Key, LossCause, Released, Tenure};
use tokio::time;

use super::executable;
use super::handle::SupervisorHandle;
use super::hook::{Hook, LeasePolicy};
use super::monitor::{Monitor, Outcome, StopReason};
use super::protocol::{OnLost, Setup, Start};
use super::standby::{IdleSupervisor, Output, Standby};
use crate::args::grace::grace_period;
use crate::args::{duration, heading, inheritance};
use crate::client::held::{Held, RunResult};
use crate::client::session::Session;
use crate::errors;
use crate::exit::{Exit, Failure};
use crate::output::log::{self, Verbosity};
use crate::output::names::quoted;
use crate::output::stderr;

/// How long recording the result of a run may take before the wait is reported.
const REPORT_SLOW_RECORD_AFTER: Duration = Duration::from_secs(5);
const LOCK_LOST: &str = "the lock was lost";

/// The command, and the options that `run` and `elect` share for it.
#[derive(Args)]
pub(crate) struct CommandArgs {
    /// Wait DURATION between SIGTERM and SIGKILL when stopping the command [default: 2s, or a third of the TTL if that
    /// is less]
    ///
    /// DURATION must not exceed a third of the TTL.
    #[arg(long, value_name = "DURATION", value_parser = duration::non_negative, allow_hyphen_values = true,
          help_heading = heading::SUPERVISION)]
    grace: Option<Duration>,

    /// Release the lock as soon as the command exits, even if its descendants are still running.
    ///
    /// Without this option, the lock covers all descendants except those that have detached, as with `setsid -f`.
    #[arg(long, help_heading = heading::SUPERVISION)]
    release_at_exit: bool,

    /// Log the engine, the acquisition and the release to standard error.
    #[arg(short, long, help_heading = heading::OUTPUT)]
    pub(crate) verbose: bool,

    /// The command and its arguments, after `--`.
    #[arg(value_name = "COMMAND", last = true, required = true)]
    pub(crate) command: Vec<OsString>,
}

impl CommandArgs {
    pub(crate) fn verbosity(&self) -> Verbosity {
        if self.verbose { Verbosity::Verbose } else { Verbosity::Normal }
    }

    fn program(&self) -> &OsStr {
        self.command.first().map(OsString::as_os_str).unwrap_or_default()
    }
}

/// A command, and how to run it.
pub(crate) struct Job<'a> {
    /// The key that is passed as `TENURE_KEY` and named in messages.
    pub(crate) key: &'a str,
    args: &'a CommandArgs,
    pub(super) ttl: Duration,
    pub(super) grace: Duration,
    pub(crate) on_lost: OnLost,
    pub(crate) max_hold: Option<Duration>,
    /// How long the lock is held, even if the command exits sooner.
    pub(crate) at_least: Duration,
    /// Variables for the command alone, which must not affect this process.
    pub(crate) variables: Vec<(String, String)>,
    /// By default, the command inherits standard output and standard error.
    pub(crate) output: Option<Output>,
    /// The hook that runs before the command.
    pub(crate) before: Option<Hook<'a>>,
    /// The hook that runs after the command, regardless of how it exited.
    pub(crate) after: Option<Hook<'a>>,
    /// Why the command has failed or was stopped. It stays empty if the command was never started.
    pub(crate) failure_cause: OnceLock<String>,
}

/// The outcome of a job.
pub(crate) enum End {
    /// `tenure` should exit with this status.
    Exit(Exit),
    /// The lock was lost before the command had started.
    LostBeforeStart,
    /// The lock was lost, and no process of the command is left.
    Lost,
    /// The lock was lost, and `tenure` also received a stop signal, so it must not try to acquire the lock again.
    LostAndInterrupted(Signal),
}

/// Why the command was not started.
enum Abort {
    Lost,
    Signal(Signal),
}

impl<'a> Job<'a> {
    /// Fails if the grace period is too long for the TTL.
    pub(crate) fn new(key: &'a str, args: &'a CommandArgs, ttl: Duration) -> Result<Job<'a>, Failure> {
        Ok(Job {
            key,
            args,
            ttl,
            grace: grace_period(args.grace, ttl)?,
            on_lost: OnLost::Terminate,
            max_hold: None,
            at_least: Duration::ZERO,
            variables: Vec::new(),
            output: None,
            before: None,
            after: None,
            failure_cause: OnceLock::new(),
        })
    }

    /// Runs the command under `held`, and releases the leases when no process of the command is left. `standby` must be
    /// empty, or have been started for the same command.
    pub(crate) async fn run(&self, held: Held, standby: Standby, session: &mut Session) -> End {
        let acquired_at = Moment::now();
        match self.prepare(&held, session).await {
            Ok(()) => {}
            Err(Abort::Lost) => {
                if matches!(held, Held::Run(_)) {
                    self.release_unused(held).await;
                }
                return End::LostBeforeStart;
            }
            Err(Abort::Signal(signal)) => {
                self.release_unused(held).await;
                return End::Exit(Exit::of_signal(signal.as_raw()));
            }
        }
        let supervisor = standby.take_or_spawn(&self.args.command, self.output.as_ref());
        let setup = Setup {
            valid_until: held.valid_until(),
            ttl: self.ttl,
            grace: self.grace,
            on_lost: self.on_lost,
            release_at_exit: self.args.release_at_exit,
            nohup_detaches: true,
        };
        let started = supervisor
            .and_then(|supervisor| self.supervise(supervisor, session, &held, setup, io::stdin().as_fd()));
        let outcome = match started {
            Ok(supervisor) => {
                let engine = session.tenure.guarantees().engine;
                Monitor::new(self, &held, engine, setup, acquired_at, supervisor)
                    .run(&mut session.signals)
                    .await
            }
            Err(error) => Outcome::NotStarted(error),
        };
        let signal_during_hook = self.run_after_hook(&held, session).await;
        let end = self.conclude(held, outcome, acquired_at, session).await;
        match (end, signal_during_hook) {
            (End::Lost, Some(signal)) => End::LostAndInterrupted(signal),
            (end, _) => end,
        }
    }

    /// Waits until the leases have their full TTL, and runs the `before` hook.
    async fn prepare(&self, held: &Held, session: &mut Session) -> Result<(), Abort> {
        let renewing = held.prepare_for_command(self.ttl, session.tenure.guarantees().ends);
        let renewed = session.signals.interrupt(renewing).await.map_err(Abort::Signal)?;
        if let Err((key, cause)) = renewed {
            report_loss_before_start(held, key, cause);
            return Err(Abort::Lost);
        }
        if self.args.verbose {
            for lease in held.leases() {
                log::message(&format!(
                    "acquired {} with token {}",
                    quoted(lease.key().as_str()),
                    lease.token()
                ));
            }
        }
        self.flush_log(held, session).await?;
        let Some(before) = &self.before else { return Ok(()) };
        let prepared = match before.run(self, held, LeasePolicy::Required, session).await {
            None => self.flush_log(held, session).await,
            Some(signal) => {
                let _ = require_held(held).await;
                Err(Abort::Signal(signal))
            }
        };
        let Err(abort) = prepared else { return Ok(()) };
        // The `before` hook may have taken effect, so the `after` hook must get the chance to undo it.
        match (abort, self.run_after_hook(held, session).await) {
            (Abort::Lost, Some(signal)) => Err(Abort::Signal(signal)),
            (abort, _) => Err(abort),
        }
    }

    /// Lets the queued messages precede the output of the next program, and checks that it may still start.
    async fn flush_log(&self, held: &Held, session: &mut Session) -> Result<(), Abort> {
        // With a short TTL, a longer wait could reach into the grace period.
        let flushing = time::timeout(self.ttl / 20, stderr::flush());
        let _ = session.signals.interrupt(flushing).await.map_err(Abort::Signal)?;
        require_held(held).await
    }

    /// Runs the `after` hook, and returns the stop signal that arrived meanwhile, if any.
    async fn run_after_hook(&self, held: &Held, session: &mut Session) -> Option<Signal> {
        let after = self.after.as_ref()?;
        after.run(self, held, LeasePolicy::NotRequired, session).await
    }

    /// Lets a supervisor start its program, with the keys and tokens in its environment.
    pub(super) fn supervise(
        &self,
        supervisor: IdleSupervisor,
        session: &Session,
        held: &Held,
        setup: Setup,
        input: BorrowedFd<'_>,
    ) -> io::Result<SupervisorHandle> {
        let fenced = held.fenced(self.key).ok_or(io::ErrorKind::InvalidInput)?;
        let lease = held.of(self.key).ok_or(io::ErrorKind::InvalidInput)?;
        let tokens = held.leases().iter().map(|lease| format!("{} {}", lease.token(), lease.key().as_str()));
        let inherited = std::env::var("TENURE_OWNERS").into_iter();
        let owners = inherited.chain(held.leases().iter().map(|lease| lease.owner().to_string()));
        let mut variables = vec![
            ("TENURE_KEY", self.key.to_owned()),
            ("TENURE_TOKEN", fenced.token().to_string()),
            ("TENURE_TOKENS", tokens.collect::<Vec<_>>().join("\n")),
            ("TENURE_OWNER", lease.owner().to_string()),
            ("TENURE_OWNERS", owners.collect::<Vec<_>>().join(" ")),
            ("TENURE_ENGINE", session.url.to_string()),
        ];
        variables.extend(held.slot().map(|(number, _)| ("TENURE_SLOT", number.to_string())));
        variables.extend(lease.scheduled_at().map(|time| ("TENURE_SCHEDULED_AT", time.to_string())));
        let variables = variables.into_iter().map(|(name, value)| (name.to_owned(), value));
        // A later value replaces an earlier one, so a crontab can give its jobs another store.
        let store = inheritance::variables(&session.url).into_iter();
        let variables = store.chain(self.variables.iter().cloned()).chain(variables).collect();
        let start = Start { setup, variables };
        SupervisorHandle::start(supervisor, &start, input, liveness_file(&session.tenure))
    }

    /// Releases the leases after the command's processes have exited, and maps the outcome to an [`End`].
    async fn conclude(
        &self,
        held: Held,
        outcome: Outcome,
        acquired_at: Moment,
        session: &mut Session,
    ) -> End {
        End::Exit(match outcome {
            Outcome::NotStarted(error) => {
                self.release_unused(held).await;
                self.could_not_start(&error)
            }
            Outcome::Exited(status) => self.after_exit(held, status, acquired_at, session).await,
            // If the lock is still held, the drop releases it in the background, and `Session::close` waits for that.
            Outcome::Stopped { reason: StopReason::Lost, stop_signal } => {
                self.note_failure(LOCK_LOST);
                return stop_signal.map_or(End::Lost, End::LostAndInterrupted);
            }
            Outcome::Stopped { reason: StopReason::MaxHold, .. } => {
                held.describe_end(None, Some(self.note_failure("--max-hold was reached")));
                self.release(held, RunResult::Failed).await;
                Exit::Lost
            }
            Outcome::SupervisorDied => {
                held.describe_end(None, Some(self.note_failure("the supervisor was killed")));
                self.release(held, RunResult::Failed).await;
                log::explain(Exit::Internal, "the supervisor was killed, so the command was killed too")
            }
            Outcome::KillTimedOut => {
                self.note_failure(LOCK_LOST);
                log::explain(Exit::Lost, "the command was sent SIGKILL but has not exited yet")
            }
        })
    }

    /// Keeps the first cause of a failure, and returns `cause`.
    fn note_failure<'c>(&self, cause: &'c str) -> &'c str {
        self.failure_cause.get_or_init(|| cause.to_owned());
        cause
    }

    /// Releases the leases after the command has exited on its own and `--hold-at-least` has passed.
    async fn after_exit(
        &self,
        held: Held,
        status: ExitStatus,
        acquired_at: Moment,
        session: &mut Session,
    ) -> Exit {
        let exit = Exit::of_child(status);
        let result = if status.success() { RunResult::Succeeded } else { RunResult::Failed };
        let cause = status.signal().map(|signal| format!("terminated by signal {signal}"));
        held.describe_end(Some(exit.code()), cause.as_deref());
        if !status.success() {
            self.note_failure(&cause.unwrap_or_else(|| format!("exit status {}", exit.code())));
        }
        let remaining_hold = || (acquired_at + self.at_least).since(Moment::now());
        let was_interrupted = [Signal::INT, Signal::QUIT, Signal::TERM]
            .iter()
            .any(|signal| status.signal() == Some(signal.as_raw()));
        if !remaining_hold().is_zero() && !was_interrupted {
            let was_lost = tokio::select! {
                settled = held.settle(result, self.ttl) => settled.is_err_and(|error| error.is_lost()),
                _ = session.signals.next_terminating() => false,
            };
            // A loss from here on is harmless, because the lock was held for as long as the command ran.
            tokio::select! {
                biased;
                () = std::future::ready(()), if was_lost => {}
                (key, cause) = held.lost() => {
                    let key = quoted(key.as_str());
                    let reason = held.explain_loss(describe_loss(cause));
                    return log::explain(exit, &format!("lost {key} after the command had exited: {reason}"));
                }
                _ = session.signals.next_terminating() => {}
                () = time::sleep(remaining_hold()) => {}
            }
        }
        match self.release_interruptibly(held, result, session).await {
            Some(Released::WasLost) => {
                self.note_failure(LOCK_LOST);
                let key = quoted(self.key);
                let code = exit.code();
                let reason =
                    format!("{key} was lost while the command ran; the command exited with status {code}");
                log::explain(Exit::Lost, &reason)
            }
            _ => exit,
        }
    }

    /// Releases the leases. During an outage, recording the result of a run-once job can take one TTL. A long wait is
    /// therefore reported, and from then on a signal ends it. An earlier signal is deferred, because an unrecorded run
    /// counts as failed.
    async fn release_interruptibly(
        &self,
        held: Held,
        result: RunResult,
        session: &mut Session,
    ) -> Option<Released> {
        if !matches!(held, Held::Run(_)) {
            return self.release(held, result).await;
        }
        let key = quoted(self.key);
        let interrupted = async {
            time::sleep(REPORT_SLOW_RECORD_AFTER).await;
            log::notice(&format!(
                "the result of {key} could not be recorded yet; retrying for up to one TTL"
            ));
            session.signals.next_terminating().await
        };
        tokio::select! {
            biased;
            released = self.release(held, result) => released,
            _ = interrupted => {
                log::message(&format!(
                    "interrupted: the result of {key} was not recorded, so the run may count as failed"
                ));
                None
            }
        }
    }

    /// Releases the leases of a command that was never started. A run-once job remains due.
    async fn release_unused(&self, held: Held) {
        let Held::Run(run) = held else {
            self.release(held, RunResult::Failed).await;
            return;
        };
        if let Err(error) = run.abandon().await {
            log::message(&format!("{error}; the run may count as failed, although the command was not run"));
        }
    }

    /// Releases the leases. A failure is reported, and leaves the lock held for at most one TTL.
    async fn release(&self, held: Held, result: RunResult) -> Option<Released> {
        match held.release(result).await {
            Ok(released) => {
                if self.args.verbose {
                    log::message(&format!("released {}", quoted(self.key)));
                }
                Some(released)
            }
            Err(error) => {
                let error = errors::describe(&error);
                log::notice(&format!("{error}; the lock may remain held until its TTL expires"));
                None
            }
        }
    }

    /// Checks that the program exists and is executable, without starting it.
    pub(crate) fn check_program(&self) -> io::Result<()> {
        executable::check(self.args.program())
    }

    /// Reports why the command cannot be started, and returns the status that a shell would use.
    pub(crate) fn could_not_start(&self, error: &io::Error) -> Exit {
        let exit = match error.kind() {
            io::ErrorKind::NotFound => Exit::NotFound,
            _ => Exit::NotExecutable,
        };
        let program = self.args.program();
        let reason = executable::explain(program, error);
        let program = quoted(&without_arguments(&program.to_string_lossy()));
        log::explain(exit, &format!("the command {program} could not be started: {reason}"))
    }
}

/// Shortens a word that is a variable assignment or a whole command line, because the rest may be a secret.
fn without_arguments(program: &str) -> String {
    match program.find(['=', ' ']) {
        Some(end) if !std::path::Path::new(program).exists() => format!("{}…", &program[..=end]),
        _ => program.to_owned(),
    }
}

/// Returns the open file that keeps an SQLite lock alive. Other engines have none.
fn liveness_file(tenure: &Tenure) -> Option<BorrowedFd<'_>> {
    let engine: &dyn Any = &**tenure.engine();
    engine.downcast_ref::<Sqlite>().map(Sqlite::liveness)
}

/// Reports a loss that prevents the start of the command.
async fn require_held(held: &Held) -> Result<(), Abort> {
    if held.remaining().is_zero() {
        let (key, cause) = held.lost().await;
        report_loss_before_start(held, key, cause);
        return Err(Abort::Lost);
    }
    Ok(())
}

fn report_loss_before_start(held: &Held, key: &Key, cause: LossCause) {
    let key = quoted(key.as_str());
    log::message(&format!(
        "lost {key}: {}; the command was not run",
        held.explain_loss(describe_loss(cause))
    ));
}

pub(super) fn describe_loss(cause: LossCause) -> &'static str {
    match cause {
        LossCause::Taken => "the store reports that this client no longer holds it",
        LossCause::Expired => "the lease could not be renewed in time",
        _ => "the client was closed",
    }
}
