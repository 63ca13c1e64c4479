//! The command line: the list of subcommands, and its parser.

use std::ffi::OsString;

use clap::{Args as _, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

#[cfg(lab)]
use super::{bench, torture};
use super::{
    cron, doctor, elect, engines, fence, hold, init, jobs, manual, observe, prune, release, run, tips, who,
};
use crate::output::columns::HELP_WIDTH;
use crate::{args, exit};

/// The examples of `tenure --help`.
const EXAMPLES: &str = "\
Examples:
  export TENURE_URL=redis://localhost  # or local: for this machine only
  tenure run deploy -- ./deploy.sh     # one at a time, across all machines
  tenure cron /app/crontab             # in every replica; each job runs once
  tenure who                           # the locks that are held
  tenure jobs                          # the last and next run of each job";

/// A help text says what its command does, and then shows the examples.
const HELP_TEMPLATE: &str =
    "{about-with-newline}\n{before-help}{usage-heading} {usage}\n\n{all-args}{after-help}";

/// Tenure runs commands under distributed locks with fencing tokens, on a store that you already have: Redis,
/// PostgreSQL, MySQL, etcd, ZooKeeper, Kubernetes, S3 or a SQLite file.
#[derive(Parser)]
#[command(name = "tenure", version, max_term_width = HELP_WIDTH, before_help = EXAMPLES, after_help = exit::help())]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Subcommand)]
pub(crate) enum Command {
    /// Run a command while holding a lock.
    ///
    /// The lock is released when the command and its descendants have exited, except for descendants that have
    /// detached. If tenure is killed, is suspended or cannot renew the lock, the command is stopped before another
    /// client can acquire the lock. After a forced release, the command is stopped as soon as tenure notices.
    ///
    /// The command's environment contains TENURE_KEY, TENURE_TOKEN (the fencing token), TENURE_OWNER and TENURE_ENGINE.
    /// TENURE_TOKENS has one line per key, with the token, a space and the key.
    #[command(after_help = run::HELP)]
    Run(Box<run::Run>),

    /// Run a crontab on any number of replicas, and each of its jobs on only one.
    ///
    /// Each job is run as by `tenure run --schedule --catch-up`. A scheduled time is retried until a run for it has
    /// ended, or its catch-up has passed by the store's clock.
    #[command(after_help = cron::HELP)]
    Cron(cron::Cron),

    /// Make one attempt to run a job for `tenure cron`.
    #[command(hide = true, name = cron::attempt::SUBCOMMAND)]
    CronAttempt,

    /// Run a command only while this process is the elected leader.
    ///
    /// All processes that pass the same KEY are candidates, and one of them is the leader. If the leader cannot renew
    /// its lease, it stops its command before another candidate is elected, and becomes a candidate again. If the
    /// command exits on its own, tenure resigns and exits with the command's status.
    ///
    /// The command gets the same environment as with `tenure run`.
    #[command(after_help = elect::HELP)]
    Elect(elect::Elect),

    /// Print the current leader of an election, and then each change.
    #[command(after_help = observe::HELP)]
    Observe(observe::Observe),

    /// Hold a lock until standard input is closed, and report events as JSON.
    #[command(after_help = hold::HELP)]
    Hold(hold::HoldArgs),

    /// List the locks that are held, and their holders.
    #[command(after_help = who::HELP)]
    Who(who::Who),

    /// List the run-once jobs, and check whether one has failed or is overdue.
    #[command(after_help = jobs::HELP)]
    Jobs(jobs::Jobs),

    /// Force the release of a lock, even if its holder is still running.
    #[command(after_help = release::HELP)]
    Release(release::Release),

    /// Create or update the database schema for locks and high-water marks.
    #[command(after_help = init::HELP)]
    Init(init::Init),

    /// Remove expired run records, and the rows of unused keys.
    #[command(after_help = prune::HELP)]
    Prune(prune::Prune),

    /// Show or reset the high-water marks with which resources reject stale holders.
    #[command(after_help = fence::HELP)]
    Fence(fence::Fence),

    /// Check a store for settings that make locks unsafe, and suggest fixes.
    #[command(after_help = doctor::HELP)]
    Doctor(doctor::Doctor),

    /// Benchmark an engine, and compare it with the baselines of its server.
    ///
    /// The benchmark uses keys that begin with `tenure-bench:`, and removes them at the end. It saturates the server,
    /// which slows down the server's other clients.
    #[cfg(lab)]
    Bench(bench::BenchArgs),

    /// Inject faults into a locking workload and check the engine's guarantees.
    ///
    /// Worker processes acquire locks and write to the resources that the locks protect. The workers are paused for
    /// longer than their TTLs, killed and disconnected. Their replies are dropped and their clocks are shifted. Faults
    /// affect the store itself only if --local started it.
    ///
    /// The run needs the same permissions as `tenure run`, for keys that begin with `tenure-torture/`.
    #[command(after_help = torture::HELP)]
    #[cfg(lab)]
    Torture(torture::Torture),

    /// Check a history that `tenure torture --save` recorded.
    #[command(after_help = torture::judge::HELP)]
    #[cfg(lab)]
    Judge(torture::judge::Judge),

    /// Run one worker process for `tenure torture`.
    #[command(hide = true)]
    #[cfg(lab)]
    TortureWorker(torture::worker::WorkerArgs),

    /// List the engines in this build, with their capabilities and guarantees.
    #[command(after_help = engines::HELP)]
    Engines(engines::Engines),

    /// Print the completion script for a shell.
    #[command(after_help = manual::HELP)]
    Completions(manual::Completions),

    /// Generate the manual pages.
    Man(manual::Man),
}

/// Parses the command line of this process.
pub(crate) fn parse_command_line() -> Result<Cli, clap::Error> {
    match parse_run(std::env::args_os().skip(1).collect()) {
        Some(run) => Ok(Cli { command: Command::Run(Box::new(run)) }),
        None => args::parse(with_help_layout(), std::env::args_os())
            .map_err(|error| tips::improve(error, std::env::args_os().nth(1).as_ref())),
    }
}

/// Returns the definition with the help as a terminal shows it.
fn with_help_layout() -> clap::Command {
    let command = with_examples_first(Cli::command());
    // Clap would use the replacement for `--help` too.
    if std::env::args_os().take_while(|argument| argument != "--").any(|argument| argument == "-h") {
        return command.mut_subcommands(|subcommand| match subcommand.get_name() {
            "run" => subcommand.override_help(run::SHORT_HELP),
            _ => subcommand,
        });
    }
    command
}

/// Moves the examples of each subcommand ahead of its options. The manual keeps them at the end.
fn with_examples_first(mut command: clap::Command) -> clap::Command {
    let end = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    if end.starts_with("Examples:") {
        let (examples, rest) = end.split_once("\n\n").unwrap_or((&end, ""));
        command = command.before_help(examples.to_owned()).after_help(rest.to_owned());
    }
    command.help_template(HELP_TEMPLATE).mut_subcommands(with_examples_first)
}

/// Parses a valid `run` subcommand without defining the other subcommands, which would delay every short job. Errors
/// and help are left to the full definition.
fn parse_run(arguments: Vec<OsString>) -> Option<run::Run> {
    if arguments.first()? != "run" {
        return None;
    }
    let mut matches =
        run::Run::augment_args(clap::Command::new("run")).try_get_matches_from(arguments).ok()?;
    run::Run::from_arg_matches_mut(&mut matches).ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn options_after_the_separator_belong_to_the_command() {
        let line = ["tenure", "run", "-v", "--wait", "5s", "k", "--", "sh", "-c", "--wait", "-v"];
        let run = parse_run(line[1..].iter().map(OsString::from).collect()).unwrap();
        assert_eq!(
            (run.lock.key.as_str(), run.lock.wait, run.command.verbose),
            ("k", Some(Duration::from_secs(5)), true)
        );
        assert_eq!(run.command.command, ["sh", "-c", "--wait", "-v"]);
    }

    #[test]
    fn conflicting_options_are_rejected() {
        let table = [
            ("--shared --permits 1 --of 2", "'--shared' cannot be used with:"),
            ("--permits 3", "--of <TOTAL>"),
            ("--of 3", "--permits <N>"),
            ("--permits 0 --of 3", "0 is not in 1.."),
            ("--slack 5m", "--once-per <PERIOD>"),
            ("--of 3 --shared", "'--of <TOTAL>' cannot be used with '--shared'"),
            ("--slack 5m --tick 7", "'--slack <SLACK>' cannot be used with '--tick <ID>'"),
            ("--slack 5m --shared", "'--slack <SLACK>' cannot be used with '--shared'"),
            ("--retry-failed --and l", "'--retry-failed' cannot be used with '--and <KEY>'"),
            ("--retry-failed", "--daily-at <TIME>|--schedule <CRON>|--once-per <PERIOD>|--tick <ID>"),
            ("--tz UTC", "--daily-at <TIME>"),
            ("--tz UTC --once-per 1h", "'--tz <ZONE>' cannot be used with '--once-per <PERIOD>'"),
            ("--daily-at 02:00 --tick 7", "'--daily-at <TIME>' cannot be used with '--tick <ID>'"),
            ("--daily-at 02:00 --shared", "'--daily-at <TIME>' cannot be used with '--shared'"),
            ("--once-per 1h --tick 7", "'--once-per <PERIOD>' cannot be used with '--tick <ID>'"),
            ("--once-per 1h --and l", "'--once-per <PERIOD>' cannot be used with '--and <KEY>'"),
            ("--once-per 1h --shared", "'--once-per <PERIOD>' cannot be used with '--shared'"),
            ("--once-per 1h --permits 1 --of 2", "'--once-per <PERIOD>' cannot be used with:"),
            ("--schedule @daily --tick 7", "'--schedule <CRON>' cannot be used with '--tick <ID>'"),
            ("--force --shared", "'--force' cannot be used with '--shared'"),
        ];
        for (options, expected) in table {
            let arguments =
                ["tenure", "run"].into_iter().chain(options.split(' ')).chain(["k", "--", "true"]);
            let error = Cli::try_parse_from(arguments).err().expect(options).to_string();
            assert!(error.contains(expected), "{options}: {error}");
            let line = format!("run {options} k -- true");
            assert!(parse_run(line.split(' ').map(OsString::from).collect()).is_none(), "{options}");
        }
    }
}
