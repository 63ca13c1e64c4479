//! `tenure cron-attempt`: the process that asks once whether a job is due, and runs it if so.
//!
//! Its standard input is a socket. The runner sends one [`Request`] and later perhaps an [`Order`], and this process
//! replies with one [`Report`] before it exits. Each message is a line of JSON. The end of the input means that the
//! runner has died. With `--on-failure`, the updates of a [`Verdict`] precede the report.
//!
//! The job has *started* once the library has begun its run. Until then, an order, a signal and the runner's death all
//! cancel the attempt, which leaves the job due.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::time::{Duration, SystemTime};

use rustix::process::{self, Signal};
use serde::{Deserialize, Serialize};
use tenure::engine::Moment;
use tenure::{Begun, ErrorKind, JobStatus, Key, RunState};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};

use super::crontab::{self, parse_run};
use super::labels::Filters;
use super::repair::repair;
use super::{Cron, store};
use crate::client::acquire::with_holder;
use crate::client::held::Held;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::commands::run::Run;
use crate::commands::run::metrics::RunMetrics;
use crate::exit::{Exit, Failure};
use crate::output::last_run::RunSummary;
use crate::output::names::quoted;
use crate::output::{duration, log, stderr};
use crate::supervisor::job::{End, Job};
use crate::supervisor::protocol::{decode, encode};
use crate::supervisor::standby::Standby;
use crate::{errors, platform};

pub(crate) const SUBCOMMAND: &str = "cron-attempt";

/// The URL and the variables may be secret, so they are not arguments. The variables must not be in this process's
/// environment either, where a job's `PGPASSWORD` would change the login to the store.
#[derive(Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) engine: Option<String>,
    /// The arguments of `tenure run`.
    pub(super) arguments: Vec<String>,
    pub(super) variables: Vec<(String, String)>,
    pub(super) labels_output: bool,
    pub(super) reports_failure: bool,
    /// Whether the runner has registered this schedule before. An edit would keep an overdue time of another schedule.
    pub(super) was_registered: bool,
    /// The first scheduled time for which the runner knows of no run.
    pub(super) unserved: Option<Duration>,
}

impl Request {
    pub(super) fn new(job: &crontab::Job, args: &Cron) -> Request {
        Request {
            engine: args.engine.engine.clone(),
            arguments: job.arguments.clone(),
            variables: job
                .variables
                .iter()
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
            labels_output: args.label_output,
            reports_failure: args.on_failure.is_some(),
            was_registered: false,
            unserved: None,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Order {
    /// Do not start the job, but let it finish if it has started.
    Cancel,
    /// Do not start the job, and send it SIGTERM if it has started.
    Terminate,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) outcome: Outcome,
    /// The store's clock, from before the library decided.
    pub(super) clock: Option<ClockReading>,
    /// The schedule in the run record, from before the library decided.
    pub(super) found_schedule: Option<String>,
    /// What the run record says, unless this attempt ran the job or could not read it.
    pub(super) record: Option<Record>,
}

impl Report {
    pub(super) fn has_registered(&self, job: &crontab::Job) -> bool {
        let schedule = self.record.as_ref().and_then(|record| record.schedule.as_ref());
        matches!(self.outcome, Outcome::Succeeded | Outcome::Failed)
            || schedule == Some(&job.schedule.to_string())
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) enum Outcome {
    #[default]
    Cancelled,
    Succeeded,
    Failed,
    /// The job is not due, and is not running.
    Skipped,
    /// The job is running, or another client holds its lock.
    Busy(String),
    /// The store may have lost the record of a run for this time, so the job waits for the next.
    Unknown(String),
    /// An error that may pass by itself.
    Unavailable(String),
    /// An error in the crontab, or a shell that cannot be started.
    Rejected(String),
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct ClockReading {
    /// The store's time since the Unix epoch.
    pub(super) time: Duration,
    /// The [`Moment`] at which the reply arrived.
    pub(super) received_nanos: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Record {
    /// The first scheduled time that no run has served.
    pub(super) next_due: Duration,
    pub(super) is_overdue: bool,
    pub(super) schedule: Option<String>,
    /// The process of the last run, if it died without recording a result.
    pub(super) died: Option<String>,
    /// The number of the last attempt, if it is counted and has not succeeded yet.
    pub(super) attempt: Option<u32>,
}

impl Record {
    fn of(status: JobStatus) -> Record {
        let next_due = status.next_due.and_then(|due| due.duration_since(SystemTime::UNIX_EPOCH).ok());
        let has_died = status.state == RunState::Failed && status.duration.is_none();
        Record {
            next_due: next_due.unwrap_or_default(),
            is_overdue: status.is_overdue,
            schedule: status.schedule,
            died: has_died.then_some(status.host),
            attempt: status.attempt.filter(|_| status.state != RunState::Done),
        }
    }
}

/// What `--on-failure` is told about a run.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct FailedRun {
    pub(super) scheduled_at: String,
    pub(super) cause: String,
    /// The count includes this run.
    pub(super) consecutive_failures: u32,
}

/// The failure to report if this process ended now. The runner gets each change, so that it can also report a run whose
/// attempt has died.
#[derive(Default)]
pub(super) struct Verdict {
    pub(super) failure: Option<FailedRun>,
    runner: Option<OwnedWriteHalf>,
}

impl Verdict {
    /// Does nothing unless a run has begun under `--on-failure`.
    async fn update(&mut self, change: impl FnOnce(FailedRun) -> Option<FailedRun>) {
        if let Some(failure) = self.failure.clone() {
            self.set(change(failure)).await;
        }
    }

    async fn set(&mut self, failure: Option<FailedRun>) {
        self.failure = failure;
        if let Some(runner) = &mut self.runner {
            // A runner that has died needs no verdict.
            let _ = runner.write_all(&encode(&self.failure)).await;
        }
    }
}

/// The reason, or the cause of a failure, if an attempt ends without a report.
pub(super) const DIED: &str = "the process of the attempt has died";
const NO_SHELL: &str = "the shell could not be started";

/// An attempt by hand has no runner.
type Orders = Option<Lines<BufReader<OwnedReadHalf>>>;

/// Runs `tenure cron-attempt`.
pub(crate) async fn attempt() -> Result<Exit, Failure> {
    platform::set_process_name(c"tenure-attempt");
    let misused = || Exit::Usage.because(format!("only `tenure cron` can start `tenure {SUBCOMMAND}`"));
    let (orders, reports) = take_channel().map_err(|_| misused())?.into_split();
    let mut orders = BufReader::new(orders).lines();
    let Ok(Some(line)) = orders.next_line().await else { return Ok(Exit::OK) };
    let request: Request = decode(line.as_bytes()).ok_or_else(misused)?;
    let mut verdict = Verdict { failure: None, runner: Some(reports) };
    let (_, report) = execute(request, Some(orders), &mut verdict).await?;
    // After the report, the runner may exit, which ends its container.
    stderr::flush().await;
    if let Some(runner) = &mut verdict.runner {
        // A runner that has died needs no report.
        let _ = runner.write_all(&encode(&report)).await;
    }
    Ok(Exit::OK)
}

/// Makes the attempt in this process. Returns the status with which `tenure run` would exit.
pub(super) async fn execute(
    request: Request,
    orders: Orders,
    verdict: &mut Verdict,
) -> Result<(Exit, Report), Failure> {
    // The job's standard input is empty.
    let emptied = File::open("/dev/null").and_then(|null| Ok(rustix::stdio::dup2_stdin(null)?));
    emptied.map_err(|error| Exit::Internal.because(format!("cannot open /dev/null: {error}")))?;
    let mut run = parse_run(&request.arguments).map_err(|reason| Exit::Usage.because(reason))?;
    run.engine.engine = request.engine;
    if run.quiet {
        log::set_quiet();
    }

    let mut attempt = Attempt {
        run: &run,
        orders,
        metrics: RunMetrics::new(),
        report: Report::default(),
        verdict,
        reports_failure: request.reports_failure,
        has_connected: false,
        has_order: false,
        filters: None,
        labels_output: request.labels_output,
        was_registered: request.was_registered,
        unserved: request.unserved,
    };
    let exit =
        attempt.connect_and_run(request.variables).await.unwrap_or_else(|failure| attempt.fail(failure));
    if let Some(path) = &run.metrics_file {
        attempt.metrics.write(path, &run.lock.key, exit);
    }
    // Lines that wait for the log hold back the runner's next attempt, but not its stop.
    if let (Some(filters), Some(orders), false) =
        (&mut attempt.filters, &mut attempt.orders, attempt.has_order)
    {
        tokio::select! {
            () = filters.flush() => {}
            _ = orders.next_line() => {}
        }
    }
    Ok((exit, attempt.report))
}

fn take_channel() -> io::Result<UnixStream> {
    let channel = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    channel.peer_addr()?;
    channel.set_nonblocking(true)?;
    UnixStream::from_std(channel)
}

struct Attempt<'a> {
    run: &'a Run,
    orders: Orders,
    metrics: RunMetrics,
    report: Report,
    verdict: &'a mut Verdict,
    reports_failure: bool,
    has_connected: bool,
    /// Whether the runner has sent an order while the job ran.
    has_order: bool,
    filters: Option<Filters>,
    labels_output: bool,
    was_registered: bool,
    unserved: Option<Duration>,
}

impl Attempt<'_> {
    /// Returns the status with which `tenure run` would exit. Fails only if the job has not started.
    async fn connect_and_run(&mut self, variables: Vec<(String, String)>) -> Result<Exit, Failure> {
        let run = self.run;
        let opening = Session::open_for_command(
            &run.engine,
            run.lock.keys(),
            run.command.verbosity(),
            RetryBudget::NONE,
        );
        let mut session = unless_cancelled(&mut self.orders, opening).await?;
        self.has_connected = true;
        let exit = self.begin_and_run(&mut session, variables).await;
        if exit.is_ok() {
            session.close(Ok(Exit::OK)).await;
        } else {
            session.close_unstarted(&run.lock.key, Ok(Exit::OK)).await;
        }
        exit
    }

    async fn begin_and_run(
        &mut self,
        session: &mut Session,
        variables: Vec<(String, String)>,
    ) -> Result<Exit, Failure> {
        let run = self.run;
        store::require_records(&session.tenure)?;
        let ttl = run.lock.ttl(&session.tenure);
        let mut job = run.job(ttl)?;
        job.variables = variables;
        let beginning =
            begin(run, &session.tenure, ttl, self.was_registered, self.unserved, &mut self.report);
        match session.signals.interrupt(unless_cancelled(&mut self.orders, beginning)).await?? {
            Some(begun) => self.supervise(job, begun, session).await,
            None if matches!(self.report.outcome, Outcome::Unknown(_)) => Ok(Exit::Unavailable),
            None => Ok(Exit::OK),
        }
    }

    async fn supervise(
        &mut self,
        mut job: Job<'_>,
        begun: tenure::Run,
        session: &mut Session,
    ) -> Result<Exit, Failure> {
        let key = quoted(job.key);
        let time = begun.scheduled_at().map(ToString::to_string).unwrap_or_default();
        log::notice(&format!("{key} started for {time}"));
        self.metrics.granted();
        if self.reports_failure {
            let failure = FailedRun {
                scheduled_at: time.clone(),
                cause: DIED.to_owned(),
                consecutive_failures: begun.earlier_failures().saturating_add(1),
            };
            self.verdict.set(Some(failure)).await;
        }
        self.filters = if self.labels_output { label_output(&mut job).await } else { None };
        let started_at = Moment::now();
        let end = tokio::select! {
            end = job.run(Held::Run(begun), Standby::default(), session) => end,
            never = obey(&mut self.orders, &mut self.has_order) => never,
        };
        let cause = match end {
            End::Exit(Exit::NotFound | Exit::NotExecutable) => Some(NO_SHELL.to_owned()),
            _ => job.failure_cause.take(),
        };
        self.verdict.update(|failure| cause.map(|cause| FailedRun { cause, ..failure })).await;
        let took = duration::brief(Moment::now().since(started_at));
        drop(job);
        if let Some(filters) = &mut self.filters {
            filters.drain().await;
        }
        let exit = match end {
            End::LostBeforeStart => {
                self.metrics.not_started();
                return Err(Exit::Lost.because("the lock was lost before the command had started"));
            }
            End::Exit(exit @ (Exit::NotFound | Exit::NotExecutable)) => {
                // The withdrawal of a first run leaves no record, which no check would miss.
                let registering = once_of(self.run, &session.tenure)?.only_register().force(false);
                if let Err(error) = registering.begin_within(Duration::ZERO).await {
                    log::message(&errors::describe(&error));
                }
                return Err(exit.because(NO_SHELL));
            }
            End::Exit(exit) => exit,
            End::Lost | End::LostAndInterrupted(_) => Exit::Lost,
        };
        if exit == Exit::OK {
            log::notice(&format!("{key} succeeded for {time} after {took}"));
            self.report.outcome = Outcome::Succeeded;
        } else {
            log::message(&format!("{key} failed for {time} after {took}, with exit status {}", exit.code()));
            self.report.outcome = Outcome::Failed;
        }
        Ok(exit)
    }

    fn fail(&mut self, Failure { exit, reason }: Failure) -> Exit {
        self.report.outcome = match (exit, reason) {
            (_, None) => Outcome::Cancelled,
            // Missing tables and an unreadable URL file can pass like an outage.
            (_, Some(reason)) if !self.has_connected => Outcome::Unavailable(reason),
            (Exit::NotAcquired, Some(reason)) => Outcome::Busy(reason),
            (Exit::Usage | Exit::NotFound | Exit::NotExecutable, Some(reason)) => {
                // The library's advice is worded for `tenure run`.
                Outcome::Rejected(reason.replace("with --change-tz", "with --change-tz in the job's comment"))
            }
            (_, Some(reason)) => Outcome::Unavailable(reason),
        };
        exit
    }
}

/// A job whose output cannot be labelled still runs.
async fn label_output(job: &mut Job<'_>) -> Option<Filters> {
    let report = |error| log::message(&format!("the output of {} is not labelled: {error}", quoted(job.key)));
    let (filters, output) = Filters::start(job.key).await.map_err(report).ok()?;
    job.output = Some(output);
    Some(filters)
}

fn once_of(run: &Run, tenure: &tenure::Tenure) -> Result<tenure::Once, Failure> {
    let once =
        run.once.job(tenure, &run.lock.key)?.ok_or_else(|| Exit::Usage.because("the job has no schedule"))?;
    Ok(once.ttl(run.lock.ttl(tenure)).value(&run.value))
}

/// Returns `None` if the job is skipped. Fills in what the report says about the store.
async fn begin(
    run: &Run,
    tenure: &tenure::Tenure,
    ttl: Duration,
    was_registered: bool,
    unserved: Option<Duration>,
    report: &mut Report,
) -> Result<Option<tenure::Run>, Failure> {
    let key = Key::new(&run.lock.key)?;
    let once = once_of(run, tenure)?.unserved(unserved);
    run.once.prepare_messages();
    // A waiting process would keep a connection, so by default the runner tries again instead. An engine that takes
    // over a lock only after watching it for a TTL needs that long.
    let shortest_wait = if tenure.engine().takeover_delay().is_none() { ttl * 2 } else { Duration::ZERO };
    let wait = run.lock.wait.unwrap_or_default().max(shortest_wait);

    // The next requests report a store that fails.
    let found = tenure.job_status(&key).await.ok().flatten();
    if was_registered && found.as_ref().is_some_and(|status| status.is_overdue) {
        let _ = repair(&once, key.as_str()).await;
    }
    report.found_schedule = found.and_then(|status| status.schedule);
    let time = tenure.time_of_store(&key).await?;
    report.clock = Some(ClockReading { time, received_nanos: Moment::now().as_nanos() });
    let skipped = match once.begin_within(wait).await {
        Ok(Begun::Now(begun)) => return Ok(Some(begun)),
        Ok(Begun::Already(last)) => Ok(last),
        Err(error) if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::RunUnknown) => Err(error),
        // An operator can repair the store while the job is still due.
        Err(error) if error.is_schema_missing() || error.kind() == ErrorKind::Unsupported => {
            return Err(Failure { exit: Exit::Unavailable, ..error.into() });
        }
        Err(error) => return Err(error.into()),
    };
    report.record = tenure.job_status(&key).await?.map(Record::of);
    let last = match skipped {
        Ok(last) => last,
        Err(error) if error.kind() == ErrorKind::RunUnknown => {
            report.outcome = Outcome::Unknown(error.what().to_owned());
            return Ok(None);
        }
        Err(error) => return Err(with_holder(tenure, error).await),
    };
    let summary = if last.exists() {
        format!("the last run {}", RunSummary::of(&last))
    } else {
        "it has never run".to_owned()
    };
    if run.command.verbose {
        log::message(&format!("{} is not due: {summary}", quoted(key.as_str())));
    }
    report.outcome = if last.state == RunState::Running { Outcome::Busy(summary) } else { Outcome::Skipped };
    Ok(None)
}

/// Drops `work` on any order, and when the runner dies.
async fn unless_cancelled<T>(
    orders: &mut Orders,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let Some(orders) = orders else { return work.await };
    tokio::select! {
        biased;
        _ = orders.next_line() => Err(Signal::TERM.into()),
        done = work => done,
    }
}

/// Carries out the orders for a job that has started.
async fn obey(orders: &mut Orders, has_order: &mut bool) -> End {
    let Some(orders) = orders else { return std::future::pending().await };
    while let Ok(Some(line)) = orders.next_line().await {
        *has_order = true;
        if decode(line.as_bytes()) == Some(Order::Terminate) {
            // The job's monitor forwards the signal.
            let _ = process::kill_process(process::getpid(), Signal::TERM);
        }
    }
    // The supervisor now stops the job, exactly as when `tenure run` is killed. Unwinding would release the lock first.
    std::process::exit(Exit::Internal.code().into())
}
