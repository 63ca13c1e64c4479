//! The shell commands that `tenure elect` runs before and after its command: `--on-gain` and `--on-loss`.
//!
//! Each hook runs under its own supervisor. The hook's timeout is passed to the supervisor as if it were the lease's
//! deadline, so the hook is stopped in time even if `tenure` stalls or dies.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

use rustix::process::Signal;
use tenure::engine::Moment;
use tokio::time;

use super::handle::{STALL_TIMEOUT, SupervisorHandle};
use super::job::Job;
use super::protocol::{OnLost, Order, Report, Setup};
use super::standby::IdleSupervisor;
use crate::client::held::Held;
use crate::client::session::Session;
use crate::exit::Exit;
use crate::output::log;
use crate::signals::Signals;

/// The timeout of a hook. It is short because the leader's command does not run meanwhile.
const HOOK_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the supervisor is sent the hook's current deadline.
const UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// The signals that interrupt `tenure` during a hook. Others are meant for the command, and would kill a hook that does
/// not handle them.
const STOP_SIGNALS: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// A shell command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hook<'a> {
    /// The option that set the hook, for messages.
    pub(crate) option: &'static str,
    pub(crate) script: &'a str,
}

/// Whether a hook may run only while the lease is valid.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum LeasePolicy {
    /// The hook is stopped if the lease is lost, and it receives stop signals.
    Required,
    /// The hook cleans up, so only its timeout stops it.
    NotRequired,
}

/// One execution of a hook.
struct Execution<'a> {
    held: &'a Held,
    policy: LeasePolicy,
    /// The end of the timeout plus the grace period.
    deadline: Moment,
    /// The first stop signal that `tenure` received meanwhile.
    stop_signal: Option<Signal>,
    status: Option<ExitStatus>,
    timed_out: bool,
}

/// How the hook's supervisor ended.
enum Supervision {
    Finished,
    NotStarted(io::Error),
    /// The supervisor died or stalled.
    Failed,
}

impl Hook<'_> {
    /// Runs the hook. A failure is only reported. Returns the stop signal that arrived meanwhile, if any.
    pub(super) async fn run(
        &self,
        job: &Job<'_>,
        held: &Held,
        policy: LeasePolicy,
        session: &mut Session,
    ) -> Option<Signal> {
        let deadline = Moment::now() + HOOK_TIMEOUT + job.grace;
        let mut execution =
            Execution { held, policy, deadline, stop_signal: None, status: None, timed_out: false };
        let setup = Setup {
            valid_until: execution.valid_until(),
            ttl: job.ttl.min(HOOK_TIMEOUT),
            grace: job.grace,
            on_lost: OnLost::Terminate,
            release_at_exit: true,
            nohup_detaches: true,
        };
        let argv = ["/bin/sh", "-c", self.script].map(OsString::from);
        let started = File::open("/dev/null").and_then(|input| {
            job.supervise(IdleSupervisor::spawn(&argv, None)?, session, held, setup, input.as_fd())
        });
        let mut supervisor = match started {
            Ok(supervisor) => supervisor,
            Err(error) => {
                self.warn(&format!("could not be started: {error}"));
                return None;
            }
        };
        let interval = UPDATE_INTERVAL.min(job.ttl / 16);
        match execution.monitor(&mut supervisor, &mut session.signals, interval).await {
            Supervision::Finished => supervisor.finish(),
            Supervision::Failed => {
                supervisor.take_over(held.valid_until());
            }
            Supervision::NotStarted(error) => {
                supervisor.finish();
                self.warn(&format!("could not be started: {error}"));
                return execution.stop_signal;
            }
        }
        let was_interrupted = policy == LeasePolicy::Required && execution.stop_signal.is_some();
        if !was_interrupted {
            self.report_failure(&execution);
        }
        execution.stop_signal
    }

    fn report_failure(&self, execution: &Execution<'_>) {
        match execution.status {
            _ if execution.timed_out => self.warn("did not finish in time and was stopped"),
            Some(status) if status.success() => {}
            Some(status) => self.warn(&format!("exited with status {}", Exit::of_child(status).code())),
            None => self.warn("was killed"),
        }
    }

    fn warn(&self, problem: &str) {
        log::message(&format!("{} {problem}; continuing", self.option));
    }
}

impl Execution<'_> {
    /// The deadline that the supervisor must enforce.
    fn valid_until(&self) -> Moment {
        match self.policy {
            LeasePolicy::Required => self.held.valid_until().min(self.deadline),
            LeasePolicy::NotRequired => self.deadline,
        }
    }

    /// Handles reports and signals, and updates the supervisor's deadline, until the supervisor is done or has failed.
    async fn monitor(
        &mut self,
        supervisor: &mut SupervisorHandle,
        signals: &mut Signals,
        interval: Duration,
    ) -> Supervision {
        let needs_lease = self.policy == LeasePolicy::Required;
        loop {
            tokio::select! {
                biased;
                report = supervisor.next() => match report {
                    Some(Report::Finished) => return Supervision::Finished,
                    Some(Report::Exited(status)) => self.status = Some(ExitStatus::from_raw(status)),
                    Some(Report::Expiring) => self.timed_out = true,
                    Some(Report::Failed(errno)) => {
                        return Supervision::NotStarted(io::Error::from_raw_os_error(errno));
                    }
                    Some(_) => {}
                    None => return Supervision::Failed,
                },
                signal = signals.next() => {
                    if STOP_SIGNALS.contains(&signal) {
                        self.stop_signal = self.stop_signal.or(Some(signal));
                        if needs_lease {
                            supervisor.order(Order::Signal(signal));
                        }
                    }
                }
                () = time::sleep(interval) => {
                    supervisor.resume_if_suspended();
                    let is_lost = needs_lease && self.held.remaining().is_zero();
                    supervisor.order(if is_lost { Order::Terminate } else { Order::ValidUntil(self.valid_until()) });
                    if Moment::now() > self.deadline + STALL_TIMEOUT {
                        return Supervision::Failed;
                    }
                }
            }
        }
    }
}
