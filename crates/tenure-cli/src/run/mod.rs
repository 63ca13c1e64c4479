//! `tenure run`: a command under a lock.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tenure::Tenure;

use crate::duration;
use crate::engine_url::EngineArgs;
use crate::exit::Exit;
use crate::guard::protocol::OnLost;
use crate::held::Held;
use crate::say;
use crate::session::{Patience, Session, not_run};
use crate::wanted::Wanted;

mod guarded;
pub(crate) mod hook;
pub(crate) mod job;
mod metrics;
mod once;
mod terminal;
pub(crate) mod waiting;
mod watch;

use job::{CommandArgs, Job};
use metrics::RunMetrics;
use once::OnceArgs;
use waiting::For;

/// For `--help`.
pub(crate) const EXAMPLES: &str = "\
Examples:
  tenure run jobs/nightly -- ./nightly.sh            wait for the lock, run, release it
  tenure run --no-wait jobs/nightly -- ./nightly.sh  only if the lock is free; else 75
  tenure run --wait 10m --max-hold 1h k -- make      wait ten minutes, run for an hour at most
  tenure run --busy-code 0 --no-wait k -- ./job      for cron: that it runs elsewhere is no failure
  tenure run --daily-at 02:00 nightly -- ./job       each night, on one of many machines
  tenure run --once-per 1h sync -- ./sync.sh         each hour, on one of many machines
  tenure run --shared index -- ./search              beside other runs with --shared
  tenure run --permits 1 --of 4 gpu -- ./render      four at a time
  tenure run --permits 1 --of 8 --slot ids -- ./app  a number for each worker, in TENURE_SLOT
  tenure run --and account/7 account/3 -- ./pay      both keys or none
  TENURE_URL_FILE=/etc/tenure/url tenure run k -- ./job";

/// `tenure run`.
#[derive(Args)]
pub(crate) struct Run {
    #[command(flatten)]
    pub(crate) engine: EngineArgs,

    #[command(flatten)]
    pub(crate) wanted: Wanted,

    #[command(flatten)]
    pub(crate) once: OnceArgs,

    /// What becomes of the command when the lock is lost, or cannot be renewed any more.
    ///
    /// terminate: TERM to its process group so long before validity ends that --grace
    /// is over by then, then KILL. kill: KILL. ignore: it is said and the command runs on, without
    /// a lock. In each case `tenure` ends with 76.
    #[arg(long, value_name = "WHAT", default_value = "terminate")]
    pub(crate) on_lost: OnLost,

    /// End the command (TERM, and KILL after --grace) when it has held the lock for so long; `tenure`
    /// ends with 76 then.
    #[arg(long, value_name = "DURATION", value_parser = duration::above_zero, allow_hyphen_values = true)]
    pub(crate) max_hold: Option<Duration>,

    /// Hold the lock for so long at least, also if the command ends before; a signal ends that.
    #[arg(long, value_name = "DURATION", value_parser = duration::any, allow_hyphen_values = true)]
    pub(crate) hold_at_least: Option<Duration>,

    /// Try again for so long when the engine cannot be reached or does not answer. Unless said, `tenure` ends with 69 then.
    ///
    /// After an outage --wait begins anew, and so may the place in the queue.
    #[arg(long, value_name = "DURATION", value_parser = duration::any, allow_hyphen_values = true)]
    pub(crate) outlast: Option<Duration>,

    /// The exit code in place of 75: not acquired in time.
    #[arg(long, value_name = "N")]
    pub(crate) busy_code: Option<u8>,

    /// The exit code in place of 76: the lock was lost.
    #[arg(long, value_name = "N")]
    pub(crate) lost_code: Option<u8>,

    /// Write what came of it to this file, for the textfile collector of Prometheus' node exporter, also where the
    /// command was not run.
    #[arg(long, value_name = "PATH")]
    pub(crate) metrics_file: Option<PathBuf>,

    /// Say nothing on standard error but why the command did not run or was ended.
    #[arg(short, long, conflicts_with = "verbose")]
    pub(crate) quiet: bool,

    #[command(flatten)]
    pub(crate) command: CommandArgs,
}

/// Runs `tenure run`.
pub(crate) async fn run(args: Run) -> Exit {
    if args.quiet {
        say::hush();
    }
    let metrics = RunMetrics::new();
    let exit = carry_out(&args, &metrics).await;
    if let Some(path) = &args.metrics_file {
        metrics.write(path, &args.wanted.key, exit);
    }
    match (exit, args.busy_code, args.lost_code) {
        (Exit::NotAcquired, Some(code), _) | (Exit::Lost, _, Some(code)) => Exit::Own(code),
        (exit, ..) => exit,
    }
}

async fn carry_out(args: &Run, metrics: &RunMetrics) -> Exit {
    let (keys, patience) = (args.wanted.keys(), args.wanted.patience(args.outlast.unwrap_or_default()));
    let opened = Session::open_for_a_command(&args.engine, keys, args.command.verbose, patience).await;
    let mut session = match opened {
        Ok(session) => session,
        Err(exit) => return exit,
    };
    let exit = under_lock(args, &mut session, metrics).await;
    // The exit code is decided, but remaining claims should still be removed from the engine.
    session.close(exit).await
}

/// Acquires, runs the command, releases.
async fn under_lock(args: &Run, session: &mut Session, metrics: &RunMetrics) -> Exit {
    let term = args.wanted.term(&session.tenure);
    let (key, at_least) = (&args.wanted.key, args.hold_at_least.unwrap_or_default());
    let mut job = match Job::new(key, &args.command, term) {
        Ok(job) => job,
        Err(what) => return not_run(Exit::Usage, &what),
    };
    (job.on_lost, job.max_hold, job.at_least) = (args.on_lost, args.max_hold, at_least);
    if args.max_hold.is_some_and(|most| most < at_least) {
        return not_run(Exit::Usage, "--max-hold is shorter than --hold-at-least");
    }
    // A program that cannot start must not use up the period's only run.
    if args.once.job(&session.tenure, key, term).is_some()
        && let Err(error) = job.look_for_the_program()
    {
        return job.could_not_start(&error);
    }
    let acquired = tokio::select! {
        // Dropping the other branch leaves the queue.
        signal = session.signals.next_end() => return Exit::of_signal(signal.as_raw()),
        acquired = acquire(args, &session.tenure, session.patience, term) => acquired,
    };
    match acquired {
        Ok(held) => {
            metrics.granted();
            job.under(held, session).await.exit()
        }
        Err(exit) => exit,
    }
}

async fn acquire(args: &Run, tenure: &Tenure, mut patience: Patience, term: Duration) -> Result<Held, Exit> {
    let key = &args.wanted.key;
    if let Some(what) = args.wanted.held_by_caller(tenure).await {
        return Err(not_run(Exit::Usage, &what));
    }
    if let Some(job) = args.once.job(tenure, key, term) {
        let beginning = patience.retry(|left| once::begin(&job, args.wanted.wait.map(|_| left)));
        let begun = waiting::reporting(tenure, For::Key(key), beginning).await;
        let begun = begun.map_err(|error| args.not_run(Exit::of_error(&error), &error.to_string()))?;
        return args.once.begun(key, begun, args.command.verbose);
    }
    let locks = args.wanted.locks(tenure, "run", "");
    let acquiring = patience.retry(|left| args.wanted.acquire(&locks, left));
    match waiting::reporting(tenure, For::Locks(&locks), acquiring).await {
        Ok(Some(leases)) => Ok(Held::Locks(leases)),
        Ok(None) => Err(args.not_run(Exit::NotAcquired, &args.wanted.busy(&locks, tenure.promises().engine))),
        Err(error) => Err(args.not_run(Exit::of_error(&error), &error.to_string())),
    }
}

impl Run {
    /// Reports why the command was not run. With `--busy-code 0`, a busy lock is only an aside.
    fn not_run(&self, exit: Exit, what: &str) -> Exit {
        if exit != Exit::NotAcquired || self.busy_code != Some(0) {
            return not_run(exit, what);
        }
        say::aside(self.command.verbose, &format!("{what}; the command was not run"));
        exit
    }
}
