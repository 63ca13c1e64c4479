//! Run-once jobs, which many machines start and only one runs: `--daily-at`, `--schedule`, `--once-per` and
//! `--tick`.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use tenure::{Begun, Once, Tenure};

use crate::args::{duration, heading};
use crate::client::held::Held;
use crate::exit::{Exit, Failure};
use crate::output::last_run::RunSummary;
use crate::output::log::{self, Verbosity};
use crate::output::names::quoted;

/// The options that cannot be combined with a run-once job. Every option here lists them, because clap ignores a
/// missing required option if that one conflicts with an option that is present.
const INCOMPATIBLE: [&str; 5] = ["and", "shared", "permits", "of", "slot"];

const DAY: Duration = Duration::from_secs(86_400);

/// The schedule of a run-once job.
#[derive(Args)]
pub(crate) struct OnceArgs {
    /// Run the command at most once a day across all machines. Each day begins at TIME, such as 02:00.
    ///
    /// The first invocation of the day runs the command, according to the store's clock. Later invocations skip it and
    /// exit with status 0. A late run does not affect the next day, so invoking tenure hourly makes up for a missed
    /// run.
    ///
    /// If daylight saving time skips TIME, the day begins at the next time that exists. If TIME occurs twice, it counts
    /// once. If you edit TIME, a day that has had its run does not get another.
    #[arg(long, value_name = "TIME", groups = ["once", "calendar"], conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    daily_at: Option<String>,

    /// Run the command at most once for each time of the schedule CRON, such as '0 2 * * MON'.
    ///
    /// CRON has the five fields of a crontab. A run is due if a scheduled time has passed since the last run started,
    /// according to the store's clock. Otherwise tenure skips the command and exits with status 0. tenure starts
    /// nothing by itself, so invoke it at the scheduled times, or more often to make up for a missed run.
    #[arg(long, value_name = "CRON", groups = ["once", "calendar"], conflicts_with = "keep_for",
          conflicts_with_all = INCOMPATIBLE, help_heading = heading::RUN_ONCE)]
    schedule: Option<String>,

    /// Interpret --daily-at or --schedule in the time zone ZONE, such as Europe/Berlin [default: UTC]
    ///
    /// All clients of the key must pass the same zone. To change it, pass --change-tz.
    #[arg(long, value_name = "ZONE", requires = "calendar", conflicts_with_all = ["once_per", "tick"],
          conflicts_with_all = INCOMPATIBLE, value_parser = NonEmptyStringValueParser::new(),
          help_heading = heading::RUN_ONCE)]
    tz: Option<String>,

    /// Replace the time zone that is stored with the key, instead of exiting with status 64.
    ///
    /// One invocation with this option is enough, even if it skips the command. No daily run is repeated or lost.
    #[arg(long, requires = "calendar", conflicts_with_all = ["once_per", "tick"], conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    change_tz: bool,

    /// Run the command at most once per PERIOD across all machines. For a daily job, prefer --daily-at.
    ///
    /// If the last run started less than PERIOD minus --slack ago, tenure skips the command and exits with status 0. A
    /// run counts even if it is still in progress or has failed. The store's clock decides, so the machines' clocks may
    /// differ. On a terminal or with --verbose, tenure reports who ran the command.
    #[arg(long, value_name = "PERIOD", group = "once", conflicts_with_all = INCOMPATIBLE,
          value_parser = duration::positive, allow_hyphen_values = true, help_heading = heading::RUN_ONCE)]
    once_per: Option<Duration>,

    /// Allow a run to start up to SLACK early, because schedulers are not exact [default: 10%, and at most 5m
    /// with --daily-at or --schedule]
    ///
    /// SLACK is a duration, such as 5m, or a percentage of the period, such as 20%. --schedule needs a duration.
    #[arg(long, value_name = "SLACK", requires = "once", conflicts_with = "tick", conflicts_with_all = INCOMPATIBLE,
          value_parser = parse_slack, allow_hyphen_values = true, help_heading = heading::RUN_ONCE)]
    slack: Option<Slack>,

    /// Run the command at most once for the schedule tick ID, such as 2026-12-17T02:00Z.
    ///
    /// If this tick or a later one has already run, tenure skips the command and exits with status 0. Ticks that
    /// differ in one number, such as build-9 and build-10, are compared numerically, two versions such as v1.10.0 as
    /// versions, and all other pairs lexicographically. A later tick waits for a run in progress. Write times
    /// in UTC (`date -u +%FT%H:%MZ`), because daylight saving time repeats an hour of local time.
    #[arg(long, value_name = "ID", group = "once", conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    tick: Option<String>,

    /// Run this tick even if a later one has run, and continue from it. Use this to undo a tick that was too high.
    #[arg(long, requires = "tick", conflicts_with_all = ["once_per", "calendar"], conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    rewind: bool,

    /// Run again if the previous run failed. If a run is in progress, wait for its result.
    ///
    /// A run succeeds if the command exits with status 0. A lost lock, a signal and a crash all count as failures.
    #[arg(long, requires = "once", conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    retry_failed: bool,

    /// Run the job now even if it is not due, and record the run.
    ///
    /// Without a schedule, the run continues the schedule or repeats the tick of the job's last run.
    #[arg(long, conflicts_with_all = INCOMPATIBLE, help_heading = heading::RUN_ONCE)]
    force: bool,

    /// Exit with status N if the job is skipped [default: 0]
    #[arg(long, value_name = "N", requires = "once", conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    pub(super) skip_code: Option<u8>,

    /// Let the run record expire DURATION after the run has ended [default: keep it forever]
    ///
    /// Use this for short-lived keys, such as one per order. After its record has expired, a job runs again, even for
    /// the same tick. DURATION must be at least the period, 2d with --daily-at, and 1s in any case. The record of a run
    /// in progress never expires. `tenure prune` removes the expired records that the store does not remove by itself.
    #[arg(long, value_name = "DURATION", requires = "once", conflicts_with_all = INCOMPATIBLE,
          value_parser = duration::positive, allow_hyphen_values = true, help_heading = heading::RUN_ONCE)]
    keep_for: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Slack {
    Fixed(Duration),
    Percent(u32),
}

fn parse_slack(text: &str) -> Result<Slack, String> {
    let Some(percent) = text.strip_suffix('%') else { return duration::non_negative(text).map(Slack::Fixed) };
    match percent.parse() {
        Ok(percent @ 0..100) => Ok(Slack::Percent(percent)),
        _ => Err("must be a percentage from 0% to 99%, or a duration such as 5m".to_owned()),
    }
}

impl OnceArgs {
    /// Returns the run-once job, or `None` if the command is not one.
    pub(super) fn job(&self, tenure: &Tenure, key: &str) -> Result<Option<Once>, Failure> {
        let mut job = tenure.once(key).class("run").retry_failed(self.retry_failed).force(self.force);
        job = job.rewind(self.rewind).change_zone(self.change_tz);
        if let Some(duration) = self.keep_for {
            job = job.keep_for(duration);
        }
        let zone = self.tz.as_deref().unwrap_or_default();
        let (job, period) = match (&self.tick, &self.daily_at, &self.schedule, self.once_per) {
            (Some(tick), ..) => (job.tick(tick), None),
            (_, Some(time), ..) => (job.daily_at(format!("{time} {zone}")), Some(DAY)),
            (_, _, Some(schedule), _) => (job.schedule(format!("{schedule} {zone}")), None),
            (.., Some(period)) => (job.every(period), Some(period)),
            _ => return Ok(self.force.then_some(job)),
        };
        Ok(Some(match (self.slack, period) {
            (None, _) => job,
            (Some(Slack::Fixed(slack)), _) => job.slack(slack),
            (Some(Slack::Percent(percent)), Some(period)) => job.slack(period * percent / 100),
            (Some(Slack::Percent(_)), None) => {
                return Err(Exit::Usage.because("with --schedule, --slack must be a duration, such as 5m"));
            }
        }))
    }

    /// Returns the lease of a run that has begun. If the job has already run, reports that and returns `None`.
    pub(super) fn hold_or_skip(&self, key: &str, begun: Begun, verbosity: Verbosity) -> Option<Held> {
        let last = match begun {
            Begun::Now(run) => return Some(Held::Run(run)),
            Begun::Already(last) => last,
        };
        let skipped = format!("skipped: the last run of {} {}", quoted(key), RunSummary::of(&last));
        match &self.tick {
            // An older tick is always reported. Otherwise a repeated hour of local time would be skipped silently.
            Some(tick) if last.tick.as_ref() != Some(tick) => {
                let is_time = tick.contains(':');
                let advice = if is_time {
                    "; write ticks in UTC, because daylight saving time repeats an hour of local time"
                } else {
                    "; if that run's tick was a mistake, pass --rewind once"
                };
                log::message(&format!(
                    "{skipped}; tick {} is not later than that run's{advice}",
                    quoted(tick)
                ));
            }
            _ => log::expected(verbosity, &skipped),
        }
        None
    }
}

pub(super) async fn begin(job: &Once, wait: Option<Duration>) -> tenure::Result<Begun> {
    match wait {
        Some(wait) => job.begin_within(wait).await,
        None => job.begin().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slack_is_a_duration_or_a_percentage() {
        assert_eq!(parse_slack("5m"), Ok(Slack::Fixed(Duration::from_secs(300))));
        assert_eq!(parse_slack("0"), Ok(Slack::Fixed(Duration::ZERO)));
        assert_eq!(parse_slack("20%"), Ok(Slack::Percent(20)));
        for bad in ["100%", "-1%", "%", "1.5%", "5"] {
            assert!(parse_slack(bad).is_err(), "{bad}");
        }
    }
}
