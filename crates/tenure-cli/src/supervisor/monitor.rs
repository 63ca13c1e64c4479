//! The event loop of `tenure` while the command runs.
//!
//! The loop waits for four events, in this order of priority: a report from the supervisor, the loss of the lease, a
//! signal, and a timer. After each event it forwards a renewed deadline to the supervisor and checks `--max-hold`.
//!
//! The monitor starts without a [`StopReason`]. The first loss or `--max-hold` sets one, and it never changes
//! afterwards. Stopping the command also sets the time at which `tenure` takes over from an unresponsive supervisor. A
//! loss with `--on-lost ignore` does not stop the command, so `--max-hold` still applies after it.

use std::io::{self, IsTerminal as _};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::Signal;
use tenure::engine::Moment;
use tenure::{Key, LossCause};
use tokio::time;

use super::handle::{STALL_TIMEOUT, SupervisorHandle};
use super::job::{Job, describe_loss};
use super::protocol::{OnLost, Order, Report, Setup};
use super::terminal::{Modes, Terminal};
use crate::client::held::Held;
use crate::output::log;
use crate::output::names::quoted;
use crate::platform::shares_its_group;
use crate::signals::Signals;

/// The delay of the first check, which then doubles. An engine may renew immediately after the grant, and the
/// supervisor must learn of that before the machine can be suspended.
const FIRST_CHECK: Duration = Duration::from_millis(10);
/// How often `tenure` checks for processes that have survived SIGKILL.
const SURVIVOR_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Why the command was stopped, or would have been without `--on-lost ignore`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopReason {
    /// The lock was lost, or the lease was about to expire. In the second case it may have been renewed after all.
    Lost,
    MaxHold,
}

/// What happened to the command. None of its processes is left, except with `KillTimedOut`.
pub(crate) enum Outcome {
    NotStarted(io::Error),
    Exited(ExitStatus),
    /// The lock was lost or held for too long.
    Stopped {
        reason: StopReason,
        /// The stop signal that `tenure` received while the command ran, if any.
        stop_signal: Option<Signal>,
    },
    /// The supervisor died, so `tenure` killed the command.
    SupervisorDied,
    /// The lock is lost, and a process is still running although it was sent SIGKILL.
    KillTimedOut,
}

/// The state of the event loop.
pub(crate) struct Monitor<'a> {
    job: &'a Job<'a>,
    held: &'a Held,
    /// The name of the engine.
    engine: &'static str,
    setup: Setup,
    acquired_at: Moment,
    supervisor: SupervisorHandle,
    terminal: Option<Terminal>,
    /// The command was suspended because it used the terminal while `tenure` was in the background.
    wants_terminal: bool,
    status: Option<ExitStatus>,
    stop_reason: Option<StopReason>,
    /// The last stop signal that was forwarded to the command.
    stop_signal: Option<Signal>,
    /// The time at which `tenure` takes over, unless the supervisor has finished.
    take_over_at: Option<Moment>,
    /// The names of the detached processes.
    detached: Vec<String>,
}

impl<'a> Monitor<'a> {
    pub(crate) fn new(
        job: &'a Job<'a>,
        held: &'a Held,
        engine: &'static str,
        setup: Setup,
        acquired_at: Moment,
        supervisor: SupervisorHandle,
    ) -> Monitor<'a> {
        Monitor {
            job,
            held,
            engine,
            setup,
            acquired_at,
            supervisor,
            terminal: Terminal::open(),
            wants_terminal: false,
            status: None,
            stop_reason: None,
            stop_signal: None,
            take_over_at: None,
            detached: Vec::new(),
        }
    }

    /// Forwards renewals, losses and signals to the supervisor, until no process of the command is left.
    pub(crate) async fn run(mut self, signals: &mut Signals) -> Outcome {
        if let Err(error) = signals.catch_job_control() {
            log::message(&format!("some signals cannot be forwarded to the command: {error}"));
        }
        let mut backoff = FIRST_CHECK;
        loop {
            let next_check = self.next_check().min(backoff);
            backoff = backoff.saturating_mul(2);
            tokio::select! {
                biased;
                report = self.supervisor.next() => match report {
                    Some(Report::Finished) => return self.finish(),
                    Some(Report::Failed(errno)) => {
                        self.supervisor.finish();
                        return Outcome::NotStarted(io::Error::from_raw_os_error(errno));
                    }
                    Some(report) => {
                        self.on_report(report);
                        self.check_deadlines();
                        // After a pause, the next report may say that the command's pids are no longer its own.
                        continue;
                    }
                    None => return self.take_over().await,
                },
                (key, cause) = self.held.lost(), if self.stop_reason.is_none() => self.on_loss(key, cause),
                signal = signals.next() => self.forward(signal),
                () = time::sleep(next_check) => {}
            }
            self.check_deadlines();
            if self.take_over_at.is_some_and(|take_over_at| Moment::now() >= take_over_at) {
                return self.take_over().await;
            }
        }
    }

    /// The time until the next check.
    fn next_check(&self) -> Duration {
        let now = Moment::now();
        let mut delay = (self.setup.ttl / 16).clamp(Duration::from_millis(5), Duration::from_secs(1));
        if let Some(max_hold) = self.job.max_hold
            && !self.is_stopping()
        {
            delay = delay.min((self.acquired_at + max_hold).since(now));
        }
        if let Some(take_over_at) = self.take_over_at {
            delay = delay.min(take_over_at.since(now));
        }
        delay
    }

    fn is_stopping(&self) -> bool {
        self.take_over_at.is_some()
    }

    /// The last moment to take over: 1% of the TTL before the lease expires, which is after the supervisor's own
    /// deadline.
    fn last_take_over(&self) -> Moment {
        self.held.valid_until() - self.setup.ttl / 100
    }

    fn check_deadlines(&mut self) {
        self.supervisor.resume_if_suspended();
        let valid_until = self.held.valid_until();
        if valid_until > self.setup.valid_until {
            self.setup.valid_until = valid_until;
            self.supervisor.order(Order::ValidUntil(valid_until));
        }
        let Some(max_hold) = self.job.max_hold else { return };
        if self.is_stopping() || Moment::now() < self.acquired_at + max_hold {
            return;
        }
        let stalled_at = Moment::now() + self.setup.grace + STALL_TIMEOUT;
        self.supervisor.order(Order::Terminate);
        let key = quoted(self.job.key);
        if self.stop_reason.is_some() {
            // The lock is already lost, so its expiry does not shorten the grace period.
            self.take_over_at = Some(stalled_at);
            log::message(&format!("{key} was acquired {max_hold:?} ago (--max-hold); stopping the command"));
        } else {
            self.stop_reason = Some(StopReason::MaxHold);
            self.take_over_at = Some(stalled_at.min(self.last_take_over()));
            log::message(&format!("{key} has been held for {max_hold:?} (--max-hold); stopping the command"));
        }
    }

    fn on_report(&mut self, report: Report) {
        match report {
            Report::Started(_) if io::stdin().is_terminal() && !shares_its_group() => {
                self.lend_terminal();
            }
            Report::Suspended(signal) => self.on_suspended(signal),
            Report::Expiring => {
                if self.stop_reason.is_none() {
                    self.report_loss(self.job.key, "the lease was not renewed in time");
                    self.explain_expiry();
                }
            }
            Report::Exited(status) => {
                let status = ExitStatus::from_raw(status);
                self.status = Some(status);
                if let Some(terminal) = &mut self.terminal {
                    let was_killed = status.code().is_none();
                    terminal.take_back(if was_killed { Modes::Restore } else { Modes::Keep });
                }
            }
            Report::Detached { names, .. } => self.detached.extend(names),
            Report::Lingering(names) => {
                let names = names.join(", ");
                log::notice(&format!(
                    "the command has exited, but its descendants still hold the lock {}: {names}; start \
                     a service with `setsid -f`, or pass --release-at-exit",
                    quoted(self.job.key)
                ));
            }
            Report::Killed(names) => {
                log::message(&format!(
                    "killed {} at the end of the grace period; pass a longer --grace if cleanup needs more time",
                    names.join(", ")
                ));
            }
            Report::Started(_) | Report::Discovered(_) | Report::Failed(_) | Report::Finished => {}
        }
    }

    fn on_loss(&mut self, key: &Key, cause: LossCause) {
        match self.job.on_lost {
            OnLost::Terminate => self.supervisor.order(Order::Terminate),
            OnLost::Kill => self.supervisor.order(Order::Kill),
            OnLost::Ignore => {}
        }
        self.report_loss(key.as_str(), describe_loss(cause));
        if cause == LossCause::Expired {
            self.explain_expiry();
        }
    }

    /// Names a cause that is easy to miss, because the database is healthy and the command itself may be to blame.
    fn explain_expiry(&self) {
        if !self.held.has_renewal_timed_out() {
            return;
        }
        let example = match self.engine {
            "mysql" => "that of mysqldump without --single-transaction",
            "postgres" => "that of VACUUM FULL or LOCK TABLE",
            _ => return,
        };
        log::notice(&format!(
            "if the database was reachable, a table lock such as {example} may have blocked the renewal"
        ));
    }

    fn report_loss(&mut self, key: &str, reason: &str) {
        self.stop_reason = Some(StopReason::Lost);
        let consequence = if self.job.on_lost == OnLost::Ignore {
            "the command continues without the lock (--on-lost ignore)"
        } else {
            self.take_over_at = Some(self.last_take_over());
            "stopping the command"
        };
        let reason = self.held.explain_loss(reason);
        log::message(&format!("lost {}: {reason}; {consequence}", quoted(key)));
    }

    /// Resumes a command that the terminal has suspended, because it would hold the lock without making progress.
    fn on_suspended(&mut self, signal: i32) {
        let wants_terminal = signal == Signal::TTIN.as_raw() || signal == Signal::TTOU.as_raw();
        if wants_terminal {
            self.wants_terminal = !self.lend_terminal();
            if !self.wants_terminal {
                self.supervisor.order(Order::Signal(Signal::CONT));
            }
        } else if signal == Signal::TSTP.as_raw() && self.terminal.as_ref().is_some_and(Terminal::is_lent) {
            self.supervisor.order(Order::Signal(Signal::CONT));
            log::notice("a command that holds a lock cannot be suspended from the terminal; it continues");
        }
    }

    fn lend_terminal(&mut self) -> bool {
        let group = self.supervisor.group();
        self.terminal.as_mut().zip(group).is_some_and(|(terminal, group)| terminal.lend(group))
    }

    fn forward(&mut self, signal: Signal) {
        // SIGHUP often means "reload the configuration", so it counts as a stop signal only if the command is already
        // being stopped.
        let is_stop = [Signal::INT, Signal::QUIT, Signal::TERM].contains(&signal);
        if is_stop || (signal == Signal::HUP && self.stop_reason.is_some()) {
            self.stop_signal = Some(signal);
        }
        match signal {
            // A suspended `tenure` could not renew the lease.
            Signal::TSTP => log::notice("tenure cannot be suspended while its command holds a lock"),
            Signal::CONT => {
                if std::mem::take(&mut self.wants_terminal) {
                    self.wants_terminal = !self.lend_terminal();
                }
                self.supervisor.order(Order::Signal(signal));
            }
            _ => self.supervisor.order(Order::Signal(signal)),
        }
    }

    fn finish(self) -> Outcome {
        self.supervisor.finish();
        if !self.detached.is_empty() {
            log::notice(&format!(
                "these processes have detached from the command and continue without the lock: {}",
                self.detached.join(", ")
            ));
        }
        match (self.stop_reason, self.status) {
            (Some(reason), _) => Outcome::Stopped { reason, stop_signal: self.stop_signal },
            (None, Some(status)) => Outcome::Exited(status),
            (None, None) => Outcome::SupervisorDied,
        }
    }

    async fn take_over(mut self) -> Outcome {
        let mut all_exited = self.supervisor.take_over(self.held.valid_until());
        // A process of another user, or one that is stuck in the kernel, may still be working. A release would let the
        // next holder in beside it.
        if !all_exited && !self.held.remaining().is_zero() {
            log::message(
                "the command was sent SIGKILL but has not exited yet; keeping the lock until it does",
            );
        }
        while !all_exited {
            if self.held.remaining().is_zero() {
                return Outcome::KillTimedOut;
            }
            time::sleep(SURVIVOR_POLL_INTERVAL).await;
            all_exited = self.supervisor.kill_remaining(self.held.valid_until());
        }
        match self.stop_reason {
            Some(reason) => Outcome::Stopped { reason, stop_signal: self.stop_signal },
            None => Outcome::SupervisorDied,
        }
    }
}
