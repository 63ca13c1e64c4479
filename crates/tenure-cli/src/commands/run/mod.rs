//! `tenure run`: acquires a lock, and runs a command under it.
//!
//! This module connects and acquires. A signal cancels either step, and cancelling the acquisition leaves the queue.
//! Once the lock is held, [`crate::supervisor`] takes over until the release. Everything runs in one task on the main
//! thread.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tenure::engine::Moment;
use tenure::{Begun, Tenure};

use crate::args::engine_url::EngineArgs;
use crate::args::lock::LockArgs;
use crate::args::{duration, heading};
use crate::client::acquire::{acquire_locks, with_holder};
use crate::client::held::Held;
use crate::client::retry::RetryBudget;
use crate::client::session::Session;
use crate::exit::{Exit, Failure};
use crate::output::{log, waiting};
use crate::supervisor::job::{CommandArgs, End, Job};
use crate::supervisor::protocol::OnLost;
use crate::supervisor::standby::Standby;

mod caller;
pub(super) mod metrics;
mod once;

use caller::Caller;
use metrics::RunMetrics;
use once::OnceArgs;

/// How often the lock is acquired again because it was lost before the command had started. A TTL that is too short for
/// the store would otherwise cause an endless loop.
const MAX_RESTARTS: u32 = 3;

/// The text of `-h`, which must fit on a screen of 24 lines.
pub(crate) const SHORT_HELP: &str = "\
Run a command while holding a lock

Examples:
  tenure run deploy -- ./deploy
  tenure run --daily-at 02:00 --tz Europe/Berlin --catch-up 6h nightly -- ./job

Usage: tenure run [OPTIONS] <KEY> -- <COMMAND>...

Common options:
  --engine <URL>         Use this store, such as local: [default: TENURE_URL]
  --wait <DURATION>      Wait up to DURATION for the lock [default: no limit]
  --no-wait              Try once
  --ttl <DURATION>       Let a crashed holder's lock expire [default: 30s]
  --max-hold <DURATION>  Stop the command after DURATION [default: no limit]
  --once-per <PERIOD>    Run at most once per PERIOD across all machines
  --daily-at <TIME>      Run at most once a day, which begins at TIME
  --schedule <CRON>      Run at most once for each time of the schedule
  --tz <ZONE>            Interpret those times in ZONE, such as UTC
  --catch-up <DURATION>  Run at most DURATION after such a time
  --help                 Print all options and exit statuses

The exit status is the command's own, 75 if the lock was busy, 76 if it was
lost, or 69 if the store is unavailable.
";

/// The end of `--help`.
pub(crate) const HELP: &str = "\
Examples:
  tenure run deploy -- ./deploy                     # wait, run, release
  tenure run --no-wait sync -- ./sync               # exit with 75 if busy
  tenure run --no-wait --busy-code 0 k -- ./job     # busy is not a failure
  tenure run --wait 10m --max-hold 1h k -- make     # limit wait and run time
  tenure run --once-per 1h sync -- ./sync           # hourly, on one machine
  tenure run --shared index -- ./search             # alongside other readers
  tenure run --permits 1 --of 4 gpu -- ./render     # at most four at a time
  tenure run --permits 1 --of 8 --slot id -- ./app  # an id in TENURE_SLOT
  tenure run --and account/7 account/3 -- ./pay     # both keys or neither
  TENURE_URL_FILE=/etc/tenure/url tenure run k -- ./job

Once a day or once a month, on one of many machines, and at most six hours late:
  tenure run --daily-at 02:00 --tz Europe/Berlin --catch-up 6h nightly -- ./job
  tenure run --schedule '0 2 1 * *' --tz Europe/Berlin --catch-up 6h k -- ./job

Exit statuses:
  The command's own status, or 128+N if signal N terminated it. Otherwise:
  0      a run-once job was skipped
  1      the run of this --tick has failed before
  64     invalid usage or input
  69     the store is unavailable or rejected the request, the key is not a
         lock, or the store may have lost the run for this scheduled time
  70     an internal error occurred, or the supervisor was killed
  75     the lock was not acquired in time
  76     the lock was lost, or --max-hold was reached
  126    the command could not be executed
  127    the command was not found
  128+N  interrupted by signal N while waiting";

/// `tenure run`.
#[derive(Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) engine: EngineArgs,

    #[command(flatten)]
    pub(crate) lock: LockArgs,

    #[command(flatten)]
    pub(crate) once: OnceArgs,

    /// Store TEXT with the lock, such as the reason for holding it. `tenure who` and busy messages show it.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true, help_heading = heading::LOCK)]
    pub(crate) value: String,

    /// Choose what happens to the command if the lock is lost or cannot be renewed.
    ///
    /// If renewal fails, `terminate` sends SIGTERM to the command's process group one grace period before the lease
    /// expires. With every ACTION, tenure then exits with status 76.
    #[arg(long, value_name = "ACTION", default_value = "terminate", help_heading = heading::SUPERVISION)]
    pub(crate) on_lost: OnLost,

    /// Stop the command after it has held the lock for DURATION, and exit with status 76 [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration::positive, allow_hyphen_values = true,
          help_heading = heading::SUPERVISION)]
    pub(crate) max_hold: Option<Duration>,

    /// Hold the lock for at least DURATION, even if the command exits sooner. A signal ends this wait.
    #[arg(long, value_name = "DURATION", value_parser = duration::non_negative, allow_hyphen_values = true,
          help_heading = heading::SUPERVISION)]
    pub(crate) hold_at_least: Option<Duration>,

    /// Retry for up to DURATION while the store is unavailable [default: exit with status 69]
    ///
    /// After an outage, the time limit of --wait restarts, and the position in the queue may be lost.
    #[arg(long, value_name = "DURATION", value_parser = duration::non_negative, allow_hyphen_values = true,
          help_heading = heading::WAITING)]
    pub(crate) outlast: Option<Duration>,

    /// Exit with status N if the lock is not acquired in time [default: 75]
    #[arg(long, value_name = "N", help_heading = heading::OUTPUT)]
    pub(crate) busy_code: Option<u8>,

    /// Exit with status N if the lock is lost or --max-hold is reached [default: 76]
    #[arg(long, value_name = "N", help_heading = heading::OUTPUT)]
    pub(crate) lost_code: Option<u8>,

    /// Write the outcome to PATH for the textfile collector of the Prometheus node exporter.
    ///
    /// The file is written even if the command was not run. Each key needs its own file. A symbolic link, or a file
    /// without this key's metrics, is replaced too. The first of them is kept as PATH.replaced.
    #[arg(long, value_name = "PATH", help_heading = heading::OUTPUT)]
    pub(crate) metrics_file: Option<PathBuf>,

    /// Suppress notices. Messages that explain why the command did not run or was stopped are still printed.
    #[arg(short, long, conflicts_with = "verbose", help_heading = heading::OUTPUT)]
    pub(crate) quiet: bool,

    #[command(flatten)]
    pub(crate) command: CommandArgs,
}

impl Run {
    /// Returns the command and its supervision. Fails if the options contradict each other.
    pub(super) fn job(&self, ttl: Duration) -> Result<Job<'_>, Failure> {
        let mut job = Job::new(&self.lock.key, &self.command, ttl)?;
        job.on_lost = self.on_lost;
        job.max_hold = self.max_hold;
        job.at_least = self.hold_at_least.unwrap_or_default();
        if self.max_hold.is_some_and(|max_hold| max_hold < job.at_least) {
            return Err(Exit::Usage.because("--max-hold must not be shorter than --hold-at-least"));
        }
        Ok(job)
    }
}

/// Runs `tenure run`.
pub(crate) async fn run(args: Run) -> Exit {
    if args.quiet {
        log::set_quiet();
    }
    let metrics = RunMetrics::new();
    let exit = connect_and_run(&args, &metrics).await.unwrap_or_else(log::report);
    if let Some(path) = &args.metrics_file {
        metrics.write(path, &args.lock.key, exit);
    }
    if let Some(code) = args.once.skip_code.filter(|_| exit == Exit::OK && !metrics.was_granted()) {
        return Exit::Status(code);
    }
    match (exit, args.busy_code, args.lost_code) {
        (Exit::NotAcquired, Some(code), _) | (Exit::Lost, _, Some(code)) => Exit::Status(code),
        (exit, ..) => exit,
    }
}

async fn connect_and_run(args: &Run, metrics: &RunMetrics) -> Result<Exit, Failure> {
    let keys = args.lock.keys();
    let retries = RetryBudget::for_lock(&args.lock, args.outlast.unwrap_or_default());
    let opening = Session::open_for_command(&args.engine, keys, args.command.verbosity(), retries);
    // The first poll of `opening` catches the signals and starts to connect. The supervisor loads meanwhile.
    let (session, standby) = tokio::join!(biased; opening, async { Standby::start(&args.command.command) });
    let mut session = session?;
    let outcome = match run_under_lock(args, standby, &mut session, metrics).await.map_err(Failure::not_run) {
        // With `--busy-code 0`, a busy lock is an expected outcome and not an error.
        Err(Failure { exit: Exit::NotAcquired, reason: Some(reason) }) if args.busy_code == Some(0) => {
            log::expected(args.command.verbosity(), &reason);
            Ok(Exit::NotAcquired)
        }
        outcome => outcome,
    };
    // The exit status is decided, but closing the session still removes any remaining lock entries from the store.
    if metrics.was_granted() {
        Ok(session.close(outcome).await)
    } else {
        Ok(session.close_unstarted(&args.lock.key, outcome).await)
    }
}

/// Acquires the locks, runs the command, and releases them. Fails only before the command has started.
async fn run_under_lock(
    args: &Run,
    mut standby: Standby,
    session: &mut Session,
    metrics: &RunMetrics,
) -> Result<Exit, Failure> {
    let ttl = args.lock.ttl(&session.tenure);
    let key = &args.lock.key;
    let job = args.job(ttl)?;
    let once = args.once.job(&session.tenure, key)?.map(|job| job.ttl(ttl).value(&args.value));
    // A program that cannot start must not use up the period's only run.
    if once.is_some()
        && let Err(error) = job.check_program()
    {
        return Ok(job.could_not_start(&error));
    }
    args.once.prepare_messages();
    let once = once.map(|job| Caller::new(job, &session.tenure));
    let mut retries = session.retries;
    let mut restarts = 0;
    loop {
        let began = Moment::now();
        // A signal drops the acquisition, which leaves the queue.
        let acquired =
            match session.signals.interrupt(acquire(args, once.as_ref(), &session.tenure, retries)).await? {
                // Scripts expect the status of the loss if the store stays unavailable.
                Err(failure) if restarts > 0 && failure.exit == Exit::Unavailable => {
                    return Err(Failure { exit: Exit::Lost, ..failure });
                }
                acquired => acquired?,
            };
        let Some(held) = acquired else { return Ok(Exit::OK) };
        metrics.granted();
        match job.run(held, std::mem::take(&mut standby), session).await {
            End::Exit(exit) => return Ok(exit),
            End::LostBeforeStart => retries.deduct(Moment::now().since(began)),
            End::Lost | End::LostAndInterrupted(_) => return Ok(Exit::Lost),
        }
        metrics.not_started();
        if let Some(caller) = &once {
            caller.lose_place();
        }
        if retries.wait.is_zero() || restarts == MAX_RESTARTS {
            return Ok(Exit::Lost);
        }
        restarts += 1;
        log::message("waiting for the lock again");
    }
}

/// Returns `None` if a run-once job has already run.
async fn acquire(
    args: &Run,
    once: Option<&Caller>,
    tenure: &Tenure,
    mut retries: RetryBudget,
) -> Result<Option<Held>, Failure> {
    let key = &args.lock.key;
    args.lock.check_wait(tenure).await?;
    if let Some(caller) = once {
        let beginning = retries.retry(|remaining| caller.begin(args.lock.wait_limit().map(|_| remaining)));
        return match waiting::reporting(tenure, key, None, beginning).await {
            Ok(Begun::Now(run)) => Ok(Some(Held::Run(run))),
            Ok(Begun::Already(last)) => {
                args.once.report_skip(key, &last, caller, args.command.verbosity()).map(|()| None)
            }
            Err(error) => Err(with_holder(tenure, error).await),
        };
    }
    let locks = args.lock.locks(tenure, "run", &args.value);
    let acquiring = acquire_locks(tenure, &args.lock, &locks, retries);
    waiting::reporting(tenure, key, Some(&locks), acquiring).await.map(Some)
}
