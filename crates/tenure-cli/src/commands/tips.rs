//! Tips for words and options that users know from other tools. They are not aliases, so each thing keeps one name.

use std::ffi::OsString;

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::cron::JOB_OPTIONS;

const SUBCOMMANDS: [(&[&str], &str); 6] = [
    (&["forget"], "'tenure jobs --forget KEY' discards the record of a job"),
    (
        &["status", "list", "ls", "show", "ps", "locks"],
        "'tenure who' lists the locks, and 'tenure jobs' lists the jobs",
    ),
    (&["lock", "acquire", "exec"], "'tenure run KEY -- COMMAND' holds a lock while a command runs"),
    (&["unlock"], "'tenure release --force KEY' takes a lock from its holder"),
    (
        &["crontab", "schedule", "once"],
        "'tenure cron FILE' runs a crontab, and 'tenure run --schedule' runs one job",
    ),
    (&["ru", "rnu", "urn"], "a similar subcommand exists: 'run'"),
];

/// The options of flock and other usual names, for `run` and `hold`.
const LOCK_OPTIONS: [(&[&str], &str); 5] = [
    (&["-n", "--nb", "--nonblock", "--nonblocking"], "to try once, use '--no-wait'"),
    (&["-w", "--timeout"], "to limit the wait, use '--wait DURATION'"),
    (&["-s"], "for a shared lock, use '--shared'"),
    (&["-x", "-e", "--exclusive"], "a lock is exclusive by default"),
    (&["--reason"], "to say why the lock is held, use '--value TEXT'"),
];

const RUN_OPTIONS: [(&[&str], &str); 6] = [
    (&["--cron"], "for a cron schedule, use '--schedule CRON'"),
    (&["--every"], "to run once per period, use '--once-per PERIOD'"),
    (&["--now"], "to run a job that is not due, use '--force'"),
    (&["-E", "--conflict-exit-code"], "to set the exit status for a busy lock, use '--busy-code N'"),
    (&["-c", "--command"], "to run shell code, use: -- sh -c '...'"),
    (&["-o", "--close"], "to release the lock when the command exits, use '--release-at-exit'"),
];

/// `-t` is how the parser reports `-test`.
const CRON_OPTIONS: [(&[&str], &str); 2] = [
    (&["-t", "--test", "--dry-run", "--validate"], "to validate the file, use '--check'"),
    (&["--tz"], "to set the time zone, write CRON_TZ=ZONE into the file"),
];

const JOB_OPTION_TIP: &str = "an option of a job belongs in its comment, as in '# tenure: KEY --catch-up 1h'";

const JOBS_OPTIONS: [(&[&str], &str); 1] = [(
    &["--run", "--force", "--now"],
    "to run a job now, use 'tenure cron FILE --run KEY', or else 'tenure run --force KEY -- COMMAND'",
)];

const COMMON_OPTIONS: [(&[&str], &str); 1] =
    [(&["--url", "--store"], "to select the store, use '--engine URL'")];

/// Replaces the parser's guesses with a tip, if the unknown word is a familiar one.
pub(super) fn improve(mut error: clap::Error, subcommand: Option<&OsString>) -> clap::Error {
    let word = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let find = |tips: &[(&[&str], &'static str)], word: &str| {
        tips.iter().find(|(words, _)| words.contains(&word)).map(|(_, tip)| *tip)
    };
    let tip = match error.kind() {
        ErrorKind::InvalidSubcommand => find(&SUBCOMMANDS, &word(ContextKind::InvalidSubcommand)),
        ErrorKind::UnknownArgument => {
            let option = word(ContextKind::InvalidArg);
            let is_in =
                |names: &[&str]| subcommand.is_some_and(|name| names.iter().any(|known| name == known));
            find(&COMMON_OPTIONS, &option)
                .or_else(|| find(&LOCK_OPTIONS, &option).filter(|_| is_in(&["run", "hold"])))
                .or_else(|| find(&RUN_OPTIONS, &option).filter(|_| is_in(&["run"])))
                .or_else(|| find(&CRON_OPTIONS, &option).filter(|_| is_in(&["cron"])))
                .or_else(|| (is_in(&["cron"]) && JOB_OPTIONS.contains(&&*option)).then_some(JOB_OPTION_TIP))
                .or_else(|| find(&JOBS_OPTIONS, &option).filter(|_| is_in(&["jobs"])))
        }
        _ => None,
    };
    if let Some(tip) = tip {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![StyledStr::from(tip)]));
    }
    error
}
