//! The comment `# tenure: KEY OPTIONS`, which the parser of `tenure run` reads.

use std::time::Duration;

use clap::Args as _;
use tenure::DEFAULT_TTL;
use tenure::internals::job_backoff::DEFAULT_CATCH_UP;

use crate::args;
use crate::client::session::validate_key;
use crate::commands::run::Run;
use crate::exit::Failure;
use crate::output::names::quoted;

const MIN_CATCH_UP: Duration = Duration::from_secs(1);

/// The other options of `run` would replace the schedule, the store or the handling of outages, or set an unused exit
/// status.
pub(crate) const JOB_OPTIONS: [&str; 16] = [
    "--catch-up",
    "--change-tz",
    "--grace",
    "--hold-at-least",
    "--max-hold",
    "--metrics-file",
    "--no-wait",
    "--on-lost",
    "--quiet",
    "--release-at-exit",
    "--retries",
    "--retry-failed",
    "--ttl",
    "--value",
    "--verbose",
    "--wait",
];

pub(super) struct Options {
    pub(super) key: String,
    pub(super) catch_up: Duration,
    pub(super) ttl: Duration,
    pub(super) retries: u32,
    pub(super) retry_failed: bool,
    pub(super) change_tz: bool,
    /// All arguments of `tenure run`.
    pub(super) arguments: Vec<String>,
}

impl Options {
    pub(super) fn parse(text: &str, schedule: &str, zone: &str, command: &[&str]) -> Result<Options, String> {
        let words = shlex::split(text).ok_or("the comment has a quote that is not closed")?;
        if words.first().is_none_or(|key| key.starts_with('-')) {
            return Err(
                "the comment must begin with the job's key, as in # tenure: shop/backup --max-hold 2h"
                    .to_owned(),
            );
        }
        let names =
            || words.iter().filter(|word| word.starts_with("--")).filter_map(|word| word.split('=').next());
        if let Some(name) = names().find(|name| !JOB_OPTIONS.contains(name)) {
            return Err(format!(
                "{} is not an option for a job; use {}",
                quoted(name),
                JOB_OPTIONS.join(", ")
            ));
        }
        let mut arguments = vec![format!("--schedule={schedule}"), format!("--tz={zone}")];
        if names().all(|name| name != "--catch-up") {
            arguments.push(format!("--catch-up={}s", DEFAULT_CATCH_UP.as_secs()));
        }
        arguments.extend(words.iter().cloned());
        arguments.push("--".to_owned());
        arguments.extend(command.iter().map(|word| (*word).to_owned()));

        let run = parse_run(&arguments)?;
        let reason = |failure: Failure| failure.reason.unwrap_or_default();
        validate_key(&run.lock.key).map_err(reason)?;
        // The URL may set another TTL, but a file must be valid whatever the store is.
        let ttl = run.lock.ttl.unwrap_or(DEFAULT_TTL);
        run.job(ttl).map_err(reason)?;
        let catch_up = run.once.catch_up.filter(|catch_up| *catch_up >= MIN_CATCH_UP);
        let catch_up = catch_up.ok_or("--catch-up must be at least 1s")?;
        Ok(Options {
            catch_up,
            ttl,
            retries: run.once.retries.unwrap_or(0),
            retry_failed: run.once.retry_failed,
            change_tz: run.once.change_tz,
            key: run.lock.key,
            arguments,
        })
    }
}

/// Parses the arguments of `tenure run`. The error is one line, without the usage.
pub(in crate::commands::cron) fn parse_run(arguments: &[String]) -> Result<Run, String> {
    let definition =
        Run::augment_args(clap::Command::new("run").no_binary_name(true).disable_help_flag(true));
    args::parse(definition, arguments).map_err(|error| {
        let text = error.to_string();
        let first_paragraph = text.split("\n\n").next().unwrap_or_default();
        first_paragraph.trim_start_matches("error: ").split_whitespace().collect::<Vec<_>>().join(" ")
    })
}
