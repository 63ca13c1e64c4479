//! Run-once jobs, which many machines start and only one runs: `--daily-at`, `--schedule`, `--once-per` and
//! `--tick`.

use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use tenure::{LastRun, Once, RunState, Tenure};

use super::caller::Caller;
use crate::args::{duration, heading};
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
    /// exit with status 0. A late run does not affect the next day. If you invoke tenure more often than daily, pass
    /// --catch-up. The command gets the scheduled time in TENURE_SCHEDULED_AT.
    ///
    /// If daylight saving time skips TIME, the day begins at the next time that exists. If TIME occurs twice, it counts
    /// once. If you edit TIME, a day that has had its run does not get another.
    #[arg(long, value_name = "TIME", groups = ["once", "calendar"], conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    daily_at: Option<String>,

    /// Run the command at most once for each time of the schedule CRON, such as '0 2 * * MON'.
    ///
    /// CRON has the five fields of a crontab. Without --catch-up, a run is due if a scheduled time has passed since the
    /// last run started, according to the store's clock. Otherwise tenure skips the command and exits with status 0.
    /// Invoke `tenure run` at the scheduled times, or let `tenure cron` do that. The command gets the scheduled time in
    /// TENURE_SCHEDULED_AT.
    #[arg(long, value_name = "CRON", groups = ["once", "calendar"], conflicts_with = "keep_for",
          conflicts_with_all = INCOMPATIBLE, help_heading = heading::RUN_ONCE)]
    schedule: Option<String>,

    /// Run only for a time of --daily-at or --schedule that has passed at most DURATION ago, such as 6h.
    ///
    /// A run serves the latest scheduled time that has passed, unless a run has served it. You can therefore invoke
    /// tenure as often as you like, to make up for a missed run. If the next time is within --slack, tenure waits for
    /// it, at most for --wait. A skip registers the schedule for `tenure jobs`, which reports the job as overdue
    /// DURATION after a missed time. DURATION must be at least 1s.
    #[arg(long, value_name = "DURATION", requires = "calendar", conflicts_with_all = ["once_per", "tick"],
          conflicts_with_all = INCOMPATIBLE, value_parser = duration::positive, allow_hyphen_values = true,
          help_heading = heading::RUN_ONCE)]
    pub(crate) catch_up: Option<Duration>,

    /// Interpret --daily-at or --schedule in the time zone ZONE, such as Europe/Berlin [default: UTC]
    ///
    /// A machine that is not on UTC must pass it, unless the schedule has the same times in its zone. All clients of
    /// the key must pass the same zone. To change it, pass --change-tz.
    #[arg(long, value_name = "ZONE", requires = "calendar", conflicts_with_all = ["once_per", "tick"],
          conflicts_with_all = INCOMPATIBLE, value_parser = NonEmptyStringValueParser::new(),
          help_heading = heading::RUN_ONCE)]
    tz: Option<String>,

    /// Replace the time zone that is stored with the key, instead of exiting with status 64.
    ///
    /// One invocation with this option is enough, even if it skips the command. With --daily-at, no run is repeated or
    /// lost. With --schedule, the times in the new zone are new times.
    #[arg(long, requires = "calendar", conflicts_with_all = ["once_per", "tick"], conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    pub(crate) change_tz: bool,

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
    /// SLACK is a duration, such as 5m, or a percentage of the period, such as 20%. --schedule needs a duration. With
    /// --catch-up, an early invocation waits for the scheduled time instead.
    #[arg(long, value_name = "SLACK", requires = "once", conflicts_with = "tick", conflicts_with_all = INCOMPATIBLE,
          value_parser = parse_slack, allow_hyphen_values = true, help_heading = heading::RUN_ONCE)]
    slack: Option<Slack>,

    /// Run the command at most once for the schedule tick ID, such as 2026-12-17T02:00Z.
    ///
    /// If this tick has succeeded or a later one has run, tenure skips the command and exits with status 0. Otherwise
    /// it waits for a run in progress, and exits with status 1 if the run of this tick has failed.
    ///
    /// Ticks must increase. Use whole numbers such as 42 or V10__users, versions such as v1.10.0, or times in UTC
    /// (`date -u +%FT%H:%MZ`). Any other tick that sorts before the last one is an error.
    #[arg(long, value_name = "ID", group = "once", conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    tick: Option<String>,

    /// Run this tick even if a later one has run, and continue from it. Use this to undo a tick that was too high.
    #[arg(long, requires = "tick", conflicts_with_all = ["once_per", "calendar"], conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    rewind: bool,

    /// Allow N more attempts after a run has failed, for one tick, time or period and among all machines [default: 0]
    ///
    /// `tenure cron` makes the attempts itself. Each invocation of `tenure run` makes at most one, and first waits for
    /// a run in progress. A retry is due 1s after the first failure, 2s after the second, and so on, even after
    /// --catch-up. The retries end when a later time is due.
    ///
    /// A run succeeds if the command exits with status 0. A lost lock, a signal and a crash all count as failures. The
    /// command also runs for a scheduled time whose record Redis may have lost, so it must be idempotent.
    #[arg(long, value_name = "N", requires = "once", conflicts_with = "retry_failed", conflicts_with_all = INCOMPATIBLE,
          allow_negative_numbers = true, help_heading = heading::RUN_ONCE)]
    pub(crate) retries: Option<u32>,

    /// Like --retries, but without a limit on their number, and only within --catch-up.
    #[arg(long, requires = "once", conflicts_with_all = INCOMPATIBLE,
          help_heading = heading::RUN_ONCE)]
    pub(crate) retry_failed: bool,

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
    pub(crate) fn job(&self, tenure: &Tenure, key: &str) -> Result<Option<Once>, Failure> {
        let mut job = tenure.once(key).class("run").retry_failed(self.retry_failed).force(self.force);
        job = job.retries(self.retries.unwrap_or(0)).rewind(self.rewind).change_zone(self.change_tz);
        if let Some(duration) = self.keep_for {
            job = job.keep_for(duration);
        }
        if let Some(duration) = self.catch_up {
            job = job.catch_up(duration);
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

    /// Lets a run report the times that it has missed.
    pub(crate) fn prepare_messages(&self) {
        if self.catch_up.is_some() && !log::is_quiet() {
            log::enable_job_warnings();
        }
    }

    /// Reports that the job is skipped. Fails if its tick has not run only because of a fault.
    pub(super) fn report_skip(
        &self,
        key: &str,
        last: &LastRun,
        caller: &Caller,
        verbosity: Verbosity,
    ) -> Result<(), Failure> {
        let key = quoted(key);
        let last_run = format!("the last run of {key} {}", RunSummary::of(last));
        match &self.tick {
            // An older tick is always reported. Otherwise a repeated hour of local time would be skipped silently.
            Some(tick) if last.tick.as_ref() != Some(tick) => {
                let advice = if tick.contains(':') {
                    "write ticks in UTC, because daylight saving time repeats an hour of local time"
                } else {
                    "if that run's tick was a mistake, pass --rewind once"
                };
                let tick = quoted(tick);
                if caller.was_overtaken_by(last) {
                    return Err(Exit::Unavailable.because(format!(
                        "tick {tick} lost its place in the queue, and {last_run}; pass --rewind if it must still run"
                    )));
                }
                log::message(&format!(
                    "skipped: {last_run}; tick {tick} is not later than that run's; {advice}"
                ));
            }
            _ if !last.exists() => {
                log::expected(verbosity, &format!("skipped: {key} is not due, and has never run"))
            }
            _ if (self.retry_failed || self.retries.is_some()) && last.state == RunState::Failed => {
                log::expected(verbosity, &format!("skipped: {last_run}, but no retry is due"));
            }
            _ => log::expected(verbosity, &format!("skipped: {last_run}")),
        }
        Ok(())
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
