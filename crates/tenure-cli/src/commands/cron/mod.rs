//! `tenure cron`: runs a crontab on any number of replicas, so that each job runs once for each scheduled time.
//!
//! ```text
//! tenure cron            `runner`: sleeps until a job's time, and connects only briefly, for a `repair`
//! ├─ tenure cron-attempt `attempt`: one process for each attempt, which does what `tenure run` does
//! │  └─ supervisor
//! │     └─ job
//! └─ supervisor          `notices`: one for each failure, with `--on-failure`
//!    └─ command
//! ```
//!
//! Only the library decides whether a job runs, by the rule of `--catch-up`. The [`planner`] decides when to ask it. An
//! attempt that is too early, too late or repeated is therefore harmless.

pub(crate) mod attempt;
mod by_hand;
mod causes;
mod check;
mod crontab;
pub(crate) mod labels;
mod notices;
mod planner;
mod repair;
mod runner;
mod status;
mod store;
mod worker;

use std::path::PathBuf;

use clap::Args;

pub(super) use self::crontab::JOB_OPTIONS;
use crate::args::engine_url::EngineArgs;
use crate::exit::{Exit, Failure};

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure cron --check crontab                 # validate; show the next times
  tenure cron --engine redis://locks crontab  # start this in every replica
  tenure cron crontab --run shop/backup       # run one job now

FILE is a user crontab. A comment above each job gives its key, and options of `tenure run`:
  CRON_TZ=Europe/Berlin
  # tenure: shop/backup --max-hold 2h --catch-up 6h
  0 2 * * * /app/backup

The default --catch-up is 5m.

SIGHUP reloads FILE. SIGTERM and SIGINT let the running jobs finish, and start no others. SIGQUIT, or a SIGINT \
after either, also sends SIGTERM to those jobs.

Exit statuses:
  With --run, those of `tenure run`. Otherwise:
  0      stopped by a signal, or with --check, FILE is valid
  64     invalid usage or input
  69     the store rejected the connection";

/// `tenure cron`.
#[derive(Args)]
pub(crate) struct Cron {
    #[command(flatten)]
    engine: EngineArgs,

    /// Validate FILE without a store, and print each job's next times.
    #[arg(long)]
    pub(super) check: bool,

    /// Run the job KEY now, even if it is not due, and exit. This is a real run, which the store records.
    #[arg(long, value_name = "KEY", conflicts_with = "check")]
    pub(crate) run: Option<String>,

    /// Serve the state of the jobs over HTTP on ADDRESS, such as 127.0.0.1:9400. There is no login.
    ///
    /// The paths are / for a page, /metrics for Prometheus, /check for a monitor, and /health for a liveness probe.
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["check", "run"])]
    listen: Option<String>,

    /// Begin each line of a job's output with the time and the job's key.
    ///
    /// A line stays on its stream. One that is longer than about 4 KiB is split. By default, jobs write directly to the
    /// standard output and standard error of tenure.
    #[arg(long, conflicts_with = "check")]
    label_output: bool,

    /// Run the shell command COMMAND after each failed run, for example to notify a person.
    ///
    /// COMMAND gets the job's variables, and TENURE_KEY, TENURE_SCHEDULED_AT, TENURE_CAUSE and TENURE_FAILURES. It
    /// holds no lock, and is killed after 30s. To try it, pass --run with a job that fails.
    #[arg(long, value_name = "COMMAND", value_parser = notices::parse_command)]
    on_failure: Option<String>,

    /// Start or run at most N jobs concurrently. Each needs its own connection to the store.
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    max_jobs: u16,

    /// The crontab.
    #[arg(value_name = "FILE")]
    file: PathBuf,
}

/// Runs `tenure cron`.
pub(crate) async fn cron(args: Cron) -> Result<Exit, Failure> {
    match &args.run {
        Some(key) => by_hand::run(&args, key).await,
        None if args.check => check::check(&args.file),
        None => runner::run(&args).await,
    }
}
