//! The event loop of `tenure cron`. It runs in one task, and shares only the [`Board`] with another thread.
//!
//! | [`Phase`] | Attempts start | Ends when |
//! | --- | --- | --- |
//! | `Connecting` | No | The first connection has been tried, or a stop signal arrives |
//! | `Running` | Yes | A stop signal arrives |
//! | `Stopping` | No | The last attempt and the last [notice](super::notices) have ended |
//!
//! Each key has at most one attempt at a time, also across reloads. A [`repair`] runs alongside them, in the phase
//! `Running`. It is dropped at a reload, so that it registers no old schedule.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::{LocalBoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use rustix::process::{self, Signal, WaitOptions};
use tokio::sync::mpsc;
use tokio::time;

use super::attempt::{FailedRun, Order, Report, Request};
use super::causes::Causes;
use super::crontab::{Crontab, Job};
use super::notices::Notices;
use super::planner::{Now, Planner};
use super::repair::Repairs;
use super::status::{Board, server};
use super::{Cron, repair, store, worker};
use crate::exit::{Exit, Failure};
use crate::output::log;
use crate::output::names::quoted;
use crate::signals::Signals;

/// Timers miss a suspend and a step of the wall clock, so the clocks are read at least this often.
const MAX_SLEEP: Duration = Duration::from_secs(1);
/// A shorter wait for `--max-jobs` is not logged.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Connecting,
    Running,
    Stopping,
}

struct Scheduled {
    job: Job,
    planner: Planner,
    /// Whether the log has said that the next attempt waits for `--max-jobs`.
    is_waiting: bool,
    /// Whether the crontab was reloaded during the current attempt.
    was_reloaded: bool,
    /// Whether an attempt has registered this schedule.
    was_registered: bool,
}

/// An attempt in progress. It returns its job, its report, and the failure for `--on-failure`.
type RunningAttempt = LocalBoxFuture<'static, (Job, (Report, Option<FailedRun>))>;

struct Runner<'a> {
    args: &'a Cron,
    phase: Phase,
    board: Arc<Board>,
    jobs: HashMap<String, Scheduled>,
    /// The orders for the attempts in progress, by key. A reload may have removed their jobs.
    orders: HashMap<String, mpsc::UnboundedSender<Order>>,
    attempts: FuturesUnordered<RunningAttempt>,
    notices: Notices<'a>,
    /// Whether a signal has asked for more than a graceful stop.
    is_hurried: bool,
    repair: Option<LocalBoxFuture<'a, Repairs>>,
    /// When the last repair has ended.
    repaired_at: Now,
    repair_failures: Causes,
}

pub(super) async fn run(args: &Cron) -> Result<Exit, Failure> {
    let mut signals = Signals::catch()?;
    let url = args.engine.resolve_for_library()?;
    let mut runner = Runner {
        args,
        phase: Phase::Connecting,
        board: Arc::default(),
        jobs: HashMap::new(),
        orders: HashMap::new(),
        attempts: FuturesUnordered::new(),
        notices: Notices::new(args.on_failure.as_deref(), &url),
        is_hurried: false,
        repair: None,
        repaired_at: Now::read(),
        repair_failures: Causes::default(),
    };
    if !runner.load() {
        return Ok(Exit::Usage);
    }
    if let Some(address) = &args.listen {
        server::start(address, args.engine.clone(), runner.board.clone())?;
    }
    let mut connecting = pin!(store::check(&url));
    while runner.phase != Phase::Stopping || !runner.attempts.is_empty() || !runner.notices.is_empty() {
        // The jobs that the signal stops need their notices too.
        if runner.is_hurried && runner.attempts.is_empty() {
            runner.notices.hurry();
        }
        runner.board.record_wakeup();
        let delay = if runner.phase == Phase::Running { runner.start_due_attempts() } else { MAX_SLEEP };
        runner.plan_repair();
        tokio::select! {
            biased;
            signal = signals.next() => runner.handle(signal),
            connected = &mut connecting, if runner.phase == Phase::Connecting => {
                connected?;
                runner.phase = Phase::Running;
            }
            Some((job, (report, failure))) = runner.attempts.next() => {
                runner.notices.record(&job, &report, failure);
                runner.finish(&job.key, &report);
            }
            () = runner.notices.advance() => {}
            Some(round) = OptionFuture::from(runner.repair.as_mut()) => runner.finish_repair(round),
            () = time::sleep(delay) => {}
        }
        // As process 1, the runner also inherits orphans. A client needs the status of its credential plugin.
        while runner.phase != Phase::Connecting
            && !runner.board.is_reading()
            && runner.repair.is_none()
            && matches!(process::wait(WaitOptions::NOHANG), Ok(Some(_)))
        {}
    }
    for Scheduled { job, planner, .. } in runner.jobs.values_mut() {
        planner.give_up(job).inspect(|line| log::message(line));
    }
    Ok(Exit::OK)
}

impl Runner<'_> {
    /// Replaces the jobs with those of the file. If that is invalid, reports why and returns false.
    fn load(&mut self) -> bool {
        let file = &self.args.file;
        let read = Crontab::read(file).map_err(log::report).ok();
        let Some(crontab) = read.filter(|crontab| crontab.report_problems(file)) else { return false };
        // An attempt that has not started its job must not start the old command.
        self.order_all(Order::Cancel);
        self.repair = None;
        let now = Now::read();
        self.board.set_jobs(&crontab.jobs);
        let mut former = std::mem::take(&mut self.jobs);
        for job in crontab.jobs {
            let former = former.remove(&job.key);
            let was_registered = former.as_ref().is_some_and(|former| {
                former.was_registered && former.job.schedule.to_string() == job.schedule.to_string()
            });
            let mut planner = former.map_or_else(|| Planner::new(now), |former| former.planner);
            planner.restart(now);
            let was_reloaded = self.orders.contains_key(&job.key);
            self.jobs.insert(
                job.key.clone(),
                Scheduled { job, planner, is_waiting: false, was_reloaded, was_registered },
            );
        }
        self.notices.retain_jobs(|key| self.jobs.contains_key(key));
        log::message(&format!("loaded {} from {}", count_jobs(self.jobs.len()), file.display()));
        for key in former.keys() {
            let key = quoted(key);
            log::message(&format!(
                "{key} was removed; once no replica has it, run: tenure jobs --forget {key}"
            ));
        }
        true
    }

    fn reload(&mut self) {
        if !self.load() {
            log::message("the crontab was not reloaded, so the previous one still applies");
        }
    }

    fn order_all(&self, order: Order) {
        for orders in self.orders.values() {
            // The attempt may just have ended.
            let _ = orders.send(order);
        }
    }

    fn handle(&mut self, signal: Signal) {
        let is_stopping = self.phase == Phase::Stopping;
        let count = count_jobs(self.orders.len());
        self.is_hurried |= signal == Signal::QUIT || (signal == Signal::INT && is_stopping);
        match signal {
            Signal::HUP if !is_stopping => self.reload(),
            Signal::TERM | Signal::INT | Signal::QUIT if self.orders.is_empty() => {
                self.phase = Phase::Stopping;
                log::message(if self.notices.is_empty() || self.is_hurried {
                    "stopping"
                } else {
                    "stopping; waiting for --on-failure, which Ctrl-C or SIGQUIT would stop"
                });
            }
            Signal::TERM | Signal::INT if !is_stopping => {
                self.phase = Phase::Stopping;
                self.order_all(Order::Cancel);
                log::message(&format!("stopping; waiting for {count}, which Ctrl-C or SIGQUIT would stop"));
            }
            Signal::INT | Signal::QUIT => {
                self.phase = Phase::Stopping;
                self.order_all(Order::Terminate);
                log::message(&format!("stopping; sending SIGTERM to {count}"));
            }
            Signal::USR1 | Signal::USR2 => {
                log::message("SIGUSR1 and SIGUSR2 are ignored; to reload the crontab, send SIGHUP")
            }
            _ => {}
        }
    }

    /// Starts the attempts that are due, the latest last. Returns how long the runner may sleep.
    fn start_due_attempts(&mut self) -> Duration {
        let now = Now::read();
        let mut sleep = MAX_SLEEP;
        let mut due = Vec::new();
        for scheduled in
            self.jobs.values_mut().filter(|scheduled| !self.orders.contains_key(&scheduled.job.key))
        {
            match scheduled.planner.lateness(now) {
                Some(lateness) => due.push((lateness, scheduled)),
                None => sleep = sleep.min(scheduled.planner.delay(now)),
            }
        }
        due.sort_by_key(|(lateness, scheduled)| (std::cmp::Reverse(*lateness), scheduled.job.line));
        for (lateness, Scheduled { job, planner, is_waiting, was_registered, .. }) in due {
            let max_jobs = self.args.max_jobs;
            if self.orders.len() < max_jobs.into() {
                *is_waiting = false;
                self.board.record_start(&job.key);
                let (orders, receiver) = mpsc::unbounded_channel();
                let request = Request {
                    was_registered: *was_registered,
                    unserved: planner.first_unserved(),
                    ..Request::new(job, self.args)
                };
                let attempt = worker::run(request, receiver);
                self.orders.insert(job.key.clone(), orders);
                // A reload may change or remove the job before its failure is reported.
                let job = job.clone();
                self.attempts.push(Box::pin(async { (job, attempt.await) }));
            } else if lateness >= REPORT_WAIT_AFTER && !std::mem::replace(is_waiting, true) {
                log::message(&format!(
                    "{} has to wait, because --max-jobs {max_jobs} is reached",
                    quoted(&job.key)
                ));
            }
        }
        sleep
    }

    fn plan_repair(&mut self) {
        if self.phase != Phase::Running {
            self.repair = None;
        } else if self.repair.is_none() && Now::read().since(self.repaired_at) >= repair::INTERVAL {
            // Any other job may have a wrong zone, or be an edit whose first attempt must keep an overdue time.
            let registered = self.jobs.values().filter(|scheduled| scheduled.was_registered);
            let jobs = registered
                .map(|scheduled| (scheduled.job.clone(), scheduled.planner.first_unserved()))
                .collect();
            self.repair = Some(Box::pin(repair::repair_all(&self.args.engine, jobs)));
        }
    }

    fn finish_repair(&mut self, Repairs { failures, served }: Repairs) {
        for key in served {
            if let Some(scheduled) = self.jobs.get_mut(&key) {
                scheduled.planner.forget_missed_time();
            }
        }
        self.repair = None;
        self.repaired_at = Now::read();
        self.repair_failures.log_new("the run records cannot all be checked", failures);
    }

    fn finish(&mut self, key: &str, report: &Report) {
        self.orders.remove(key);
        self.board.record(key, report);
        let Some(Scheduled { job, planner, was_reloaded, was_registered, .. }) = self.jobs.get_mut(key)
        else {
            return;
        };
        let now = Now::read();
        for line in planner.record(job, report, now) {
            log::message(&line);
        }
        if std::mem::take(was_reloaded) {
            planner.restart(now);
        } else {
            *was_registered |= report.has_registered(job);
        }
    }
}

fn count_jobs(count: usize) -> String {
    if count == 1 { "1 job".to_owned() } else { format!("{count} jobs") }
}
