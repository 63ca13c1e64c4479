//! `tenure jobs`: lists the run-once jobs of a store, checks them for a monitor, and forgets one.

use std::time::Duration;

use clap::Args;
use tenure::{JobStatus, RunState, Tenure};

use crate::args::engine_url::EngineArgs;
use crate::args::heading;
use crate::client::acquire::with_holder;
use crate::client::ancestors;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::exit::{Exit, Failure};
use crate::output::names::quoted;
use crate::output::{log, streams};

pub(crate) mod json;
pub(super) mod prometheus;
pub(super) mod statuses;
pub(super) mod table;

use prometheus::Exposition;
use table::Table;

/// How long `--forget` waits for a job's lock, which a caller that skips the job can hold briefly.
const FORGET_WAIT: Duration = Duration::from_secs(2);

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure jobs                          # each job's last and next run
  tenure jobs --check                  # exit with 1 if one failed or is late
  tenure jobs --check nightly backup   # also if one of these has never run
  tenure jobs --prometheus             # metrics for the textfile collector
  tenure jobs --forget old-report      # discard the record of a removed job
  tenure cron crontab --run nightly    # run a crontab's job now
  tenure run --force nightly -- ./job  # run any other job now

A failure stands until a run succeeds. A job is overdue if its next run is late by more than its --catch-up. Without \
that option, the limit is its slack, or the default slack if that is longer. A job that runs by --tick is never overdue.

Exit statuses:
  0      success
  1      with --check, a job has failed or is overdue; with --check or --forget,
         no record was found
  64     invalid usage or input
  69     the store is unavailable or rejected the request
  75     with --forget, the job's lock is held
  141    standard output was closed
  128+N  interrupted by signal N";

/// `tenure jobs`.
#[derive(Args)]
pub(crate) struct Jobs {
    #[command(flatten)]
    engine: EngineArgs,

    /// Show only these jobs.
    #[arg(value_name = "KEY", conflicts_with = "starts_with")]
    keys: Vec<String>,

    /// Show only jobs whose keys start with TEXT.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true,
          help_heading = heading::FILTERS)]
    starts_with: String,

    /// Exit with status 1 if a job has failed or is overdue, if a KEY has no record, or if there is no job at all.
    ///
    /// The table shows only the jobs that have failed or are overdue. Without a KEY, a check that runs as a job
    /// ignores that job.
    #[arg(long)]
    check: bool,

    /// Discard the run record of each KEY. If the job is started again, it runs.
    #[arg(long, requires = "keys", conflicts_with_all = ["check", "json", "prometheus", "starts_with"])]
    forget: bool,

    /// Print one JSON object per line instead of a table.
    #[arg(long, help_heading = heading::OUTPUT)]
    json: bool,

    /// Print metrics in the text format of Prometheus instead of a table.
    #[arg(long, conflicts_with = "json", help_heading = heading::OUTPUT)]
    prometheus: bool,
}

/// Runs `tenure jobs`.
pub(crate) async fn jobs(mut args: Jobs) -> Result<Exit, Failure> {
    // Prometheus rejects a series that appears twice.
    args.keys.sort();
    args.keys.dedup();
    let mut session = Session::open(&args.engine, &args.keys, RetryBudget::NONE).await?;
    let Session { tenure, signals, engine, .. } = &mut session;
    let work = async {
        if args.forget { forget(&args, tenure, engine).await } else { list(&args, tenure, engine).await }
    };
    let outcome = signals.interrupt(work).await.unwrap_or_else(|signal| Err(signal.into()));
    Ok(session.close(outcome).await)
}

async fn forget(args: &Jobs, tenure: &Tenure, engine: &str) -> Result<Exit, Failure> {
    let mut exit = Exit::OK;
    for key in &args.keys {
        match tenure.forget_job(key, FORGET_WAIT).await {
            Ok(true) => streams::print(&format!("forgot {}", quoted(key)))?,
            Ok(false) => exit = log::explain(Exit::Status(1), &no_record(key, engine)),
            Err(error) => return Err(with_holder(tenure, error).await),
        }
    }
    Ok(exit)
}

async fn list(args: &Jobs, tenure: &Tenure, engine: &str) -> Result<Exit, Failure> {
    let mut report = Report::new(args);
    let mut is_record_missing = false;
    let mut unreadable = None;
    for (key, reading) in args.keys.iter().zip(statuses::read(tenure, &args.keys).await?) {
        match reading {
            Ok(Some(job)) => report.add(&job, job.needs_attention())?,
            Ok(None) => {
                log::message(&no_record(key, engine));
                report.add_missing(key)?;
                is_record_missing = true;
            }
            Err(error) => {
                unreadable = Some(log::report(error.into()));
                report.add_missing(key)?;
            }
        }
    }
    if args.keys.is_empty() {
        let mut jobs = tenure.list_jobs(&args.starts_with);
        while let Some(job) = jobs.next().await? {
            report.add(&job, job.needs_attention() && !is_own_run(tenure, &job).await?)?;
        }
    }
    let Report { output, total, unhealthy, .. } = report;
    output.finish()?;
    if total == 0 && args.keys.is_empty() {
        let filter = match args.starts_with.as_str() {
            "" => String::new(),
            text => format!(" that starts with {}", quoted(text)),
        };
        log::message(&format!("no job{filter} has a run record on {engine}"));
        // A monitor with the wrong URL must not report that all is well.
        is_record_missing = true;
    }
    if args.check && unhealthy > 0 {
        log::message(&format!("jobs that have failed or are overdue: {unhealthy} of {total}"));
    }
    let is_failing = args.check && (unhealthy > 0 || is_record_missing);
    Ok(unreadable.unwrap_or(if is_failing { Exit::Status(1) } else { Exit::OK }))
}

/// Returns whether this process is part of the job's current run. A check that runs as a job must ignore that job, or
/// it would keep failing because of its own last alert.
async fn is_own_run(tenure: &Tenure, job: &JobStatus) -> Result<bool, Failure> {
    if !ancestors::may_exist() || !matches!(job.state, RunState::Running) {
        return Ok(false);
    }
    Ok(tenure.inspect(job.key.as_str()).await?.holders.iter().any(ancestors::include))
}

fn no_record(key: &str, engine: &str) -> String {
    format!("{} has no run record on {engine}", quoted(key))
}

/// Prints and counts jobs as they arrive, so that a long listing needs little memory.
struct Report {
    output: Output,
    hides_healthy: bool,
    total: u64,
    unhealthy: u64,
}

enum Output {
    Table(Table),
    Json,
    Prometheus(Exposition),
}

impl Report {
    fn new(args: &Jobs) -> Report {
        let output = match (args.json, args.prometheus) {
            (true, _) => Output::Json,
            (_, true) => Output::Prometheus(Exposition::new()),
            _ => Output::Table(Table::default()),
        };
        let hides_healthy = args.check && matches!(output, Output::Table(_));
        Report { output, hides_healthy, total: 0, unhealthy: 0 }
    }

    fn add(&mut self, job: &JobStatus, is_unhealthy: bool) -> Result<(), Failure> {
        self.total += 1;
        self.unhealthy += u64::from(is_unhealthy);
        match &mut self.output {
            _ if self.hides_healthy && !is_unhealthy => Ok(()),
            Output::Table(table) => table.add(job),
            Output::Json => streams::print(&json::line(job)),
            Output::Prometheus(exposition) => exposition.add(job),
        }
    }

    /// An alert rule sees neither messages nor the exit status, so a job without a record needs samples.
    fn add_missing(&mut self, key: &str) -> Result<(), Failure> {
        match &mut self.output {
            Output::Prometheus(exposition) => exposition.add_missing(key),
            Output::Table(_) | Output::Json => Ok(()),
        }
    }
}

impl Output {
    fn finish(self) -> Result<(), Failure> {
        match self {
            Output::Table(mut table) => table.flush(),
            Output::Json => Ok(()),
            Output::Prometheus(exposition) => exposition.write(streams::print),
        }
    }
}
