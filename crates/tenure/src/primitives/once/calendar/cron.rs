//! The scheduled times of a cron expression.

use std::iter::successors;
use std::time::Duration;

use croner::errors::CronError;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;

use super::daily::{DEFAULT_SLACK, ceil_seconds};
use super::zone::Zone;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::quoted;

/// The name of each field, and its values.
const FIELDS: [(&str, &str); 5] = [
    ("minute", "0 to 59"),
    ("hour", "0 to 23"),
    ("day of the month", "1 to 31"),
    ("month", "1 to 12 or JAN to DEC"),
    ("day of the week", "0 to 7 or SUN to SAT"),
];
/// The names that the parser knows only by their first three letters.
const FULL_NAMES: &str = "JANUARY FEBRUARY MARCH APRIL JUNE JULY AUGUST SEPTEMBER OCTOBER NOVEMBER DECEMBER \
                          MONDAY TUESDAY WEDNESDAY THURSDAY FRIDAY SATURDAY SUNDAY";
/// No zone's clocks go back by more than this many seconds.
const MAX_CLOCK_CHANGE: i64 = 2 * 3600;
const FIVE_FIELDS: &str = "it must have five fields";
const MAX_EXPRESSION_BYTES: usize = 256;
/// The default slack is at most this fraction of the time since the previous scheduled time.
const DEFAULT_SLACK_DIVISOR: i64 = 10;
/// Any time after which every valid schedule has a match: the start of 2000.
const REFERENCE_TIME: i64 = 946_684_800;
/// How many scheduled times a slack is checked against. A longer slack is also limited for each time.
const SAMPLED_TIMES: usize = 64;

/// A cron expression in a time zone.
#[derive(Clone, Debug)]
pub(crate) struct Cron {
    expression: String,
    pattern: Box<croner::Cron>,
    zone: Zone,
}

impl Cron {
    /// Parses `0 2 * * MON` or `0 2 * * MON Europe/Berlin`. The default zone is UTC.
    pub(crate) fn read(text: &str) -> Result<Cron> {
        if text.len() > MAX_EXPRESSION_BYTES {
            let what = format!("a schedule must be at most {MAX_EXPRESSION_BYTES} bytes long");
            return Err(Error::new(ErrorKind::Invalid, what));
        }
        Cron::parse(text)
    }

    /// Like [`read`](Cron::read), without the limit on the length, which a stored zone name may exceed.
    pub(super) fn parse(text: &str) -> Result<Cron> {
        let invalid = |reason: &str| {
            let what = format!("\"{}\" is not a cron schedule: {reason}", text.trim().escape_debug());
            Error::new(ErrorKind::Invalid, what).advice(
                "write the minute, hour, day of the month, month and day of the week, such as \"0 2 * * MON\"",
            )
        };
        let words: Vec<&str> = text.split_whitespace().collect();
        let count = if text.trim_start().starts_with('@') { 1 } else { FIELDS.len() };
        let (fields, rest) = words.split_at_checked(count).ok_or_else(|| invalid(FIVE_FIELDS))?;
        // Spring and Quartz start with the seconds, so their sixth word is a day of the week and not a time zone.
        if let Some(sixth) = rest.first().filter(|word| count > 1 && parse_field(count - 1, word).is_ok()) {
            return Err(invalid(&format!(
                "{FIVE_FIELDS} without seconds, and {} is not a time zone",
                quoted(sixth)
            )));
        }
        let expression = fields.join(" ");
        // As in Vixie cron, a fixed time that a clock change skips or repeats counts once. A day must match both of its
        // fields if one of them starts with a wildcard.
        let has_wildcard_day =
            matches!(fields, [_, _, day, _, weekday] if is_wildcard(day) || is_wildcard(weekday));
        let pattern =
            parse_pattern(&expression, has_wildcard_day).map_err(|_| invalid(&explain_rejection(fields)))?;
        let zone = Zone::of_schedule(&rest.join(" "))?;
        let cron = Cron { expression, pattern: Box::new(pattern), zone };
        match cron.time_after(REFERENCE_TIME) {
            Some(_) => Ok(cron),
            None => Err(invalid("no date matches it")),
        }
    }

    pub(crate) fn expression(&self) -> &str {
        &self.expression
    }

    pub(crate) fn zone(&self) -> &Zone {
        &self.zone
    }

    /// Returns whether the schedule names only minutes, and has the same times after a shift by `offset` seconds.
    pub(super) fn is_unchanged_by(&self, offset: i64) -> bool {
        let is_hourly =
            self.expression.eq_ignore_ascii_case("@hourly") || self.expression.ends_with(" * * * *");
        let times = successors(self.time_after(REFERENCE_TIME), |time| self.time_after(*time));
        is_hourly
            && times.take(SAMPLED_TIMES).all(|time| self.time_after(time + offset - 1) == Some(time + offset))
    }

    /// Returns the shortest time between two of the first scheduled times.
    pub(crate) fn shortest_interval(&self) -> Duration {
        let times = successors(self.time_after(REFERENCE_TIME), |time| self.time_after(*time));
        let times: Vec<i64> = times.take(SAMPLED_TIMES).collect();
        let seconds = times.windows(2).map(|pair| pair[0].abs_diff(pair[1])).min();
        seconds.map_or(Duration::MAX, Duration::from_secs)
    }

    /// Returns the latest scheduled time that is not after `moment`.
    ///
    /// Only the forward search defines which times a clock change skips or repeats, so the backward search merely finds
    /// where to start.
    pub(super) fn latest(&self, moment: i64) -> i64 {
        let near = self.time_before(moment + 1).unwrap_or(0).min(moment);
        let times = successors(self.time_after(near - MAX_CLOCK_CHANGE - 1), |time| self.time_after(*time));
        times.take_while(|time| *time <= moment).last().unwrap_or(near)
    }

    /// Returns from when a run counts for a scheduled time.
    pub(crate) fn opening(&self, time: i64, slack: Option<Duration>) -> i64 {
        let interval = self.time_before(time).map_or(i64::MAX, |previous| time - previous);
        let slack = match slack {
            Some(slack) => ceil_seconds(slack).min(interval - 1),
            None => ceil_seconds(DEFAULT_SLACK).min(interval / DEFAULT_SLACK_DIVISOR),
        };
        time - slack
    }

    pub(super) fn time_after(&self, moment: i64) -> Option<i64> {
        let moment = Timestamp::from_second(moment).ok()?.to_zoned_datetime(self.zone.rules().clone());
        Some(self.pattern.find_next_occurrence(&moment, false).ok()?.timestamp().as_second())
    }

    fn time_before(&self, moment: i64) -> Option<i64> {
        let moment = Timestamp::from_second(moment).ok()?.to_zoned_datetime(self.zone.rules().clone());
        Some(self.pattern.find_previous_occurrence(&moment, false).ok()?.timestamp().as_second())
    }
}

fn is_wildcard(field: &str) -> bool {
    field.starts_with(['*', '/'])
}

fn parse_pattern(expression: &str, needs_both_days: bool) -> Result<croner::Cron, CronError> {
    let abbreviate = |text: String, name: &str| text.replace(name, &name[..3]);
    let parser = CronParser::builder()
        .seconds(Seconds::Disallowed)
        .year(Year::Disallowed)
        .dom_and_dow(needs_both_days)
        .fixed_time_rule(FixedTimeRule::NoWildcard)
        // This accepts `0/15`, as Kubernetes does.
        .sloppy_ranges(true)
        .build();
    parser.parse(&FULL_NAMES.split_whitespace().fold(expression.to_ascii_uppercase(), abbreviate))
}

fn parse_field(index: usize, text: &str) -> Result<croner::Cron, CronError> {
    let mut fields = ["*"; FIELDS.len()];
    fields[index] = text;
    parse_pattern(&fields.join(" "), false)
}

/// Names the invalid field, which the parser's own errors do not.
fn explain_rejection(fields: &[&str]) -> String {
    match fields {
        [_] => return "the known names are @hourly, @daily, @weekly, @monthly and @yearly".to_owned(),
        [.., last] if Zone::named(last).is_ok() => return format!("{FIVE_FIELDS} before its time zone"),
        _ => {}
    }
    for (index, (field, (name, values))) in fields.iter().zip(FIELDS).enumerate() {
        let reason = match parse_field(index, field) {
            Ok(_) => continue,
            Err(CronError::ComponentError(reason)) => {
                reason.trim_end_matches('.').to_lowercase().replace(char::is_control, "")
            }
            Err(_) => "unknown name or character".to_owned(),
        };
        let field = quoted(field);
        return format!("{reason} in {field}; the {name} must be from {values}, and a range must ascend");
    }
    "its fields cannot be combined".to_owned()
}

#[cfg(test)]
mod tests {
    use super::super::Calendar;
    use super::*;

    fn second(time: &str) -> i64 {
        format!("{time}:00Z").parse::<Timestamp>().unwrap().as_second()
    }

    fn is_due(cron: &Calendar, last_began: i64, now: i64) -> bool {
        cron.latest_opened(last_began, None) < cron.latest_opened(now, None)
    }

    /// Starts the job every half hour after a run at `from`, and returns its next runs in UTC.
    fn runs(schedule: &str, from: &str, count: usize) -> String {
        let cron = Calendar::cron(schedule).unwrap();
        let mut last = second(from);
        let mut runs = Vec::new();
        for now in (last..).step_by(1800) {
            if is_due(&cron, last, now) {
                runs.push(Timestamp::from_second(now).unwrap().to_string()[5..16].to_owned());
                last = now;
            }
            if runs.len() == count {
                break;
            }
        }
        runs.join(" ")
    }

    #[test]
    fn a_late_run_does_not_shift_a_weekly_job() {
        assert_eq!(runs("0 2 * * MON", "2026-12-23T10:00", 2), "12-28T02:00 01-04T02:00");
        assert_eq!(runs("@weekly", "2026-12-23T10:00", 1), "12-27T00:00");
    }

    #[test]
    fn the_two_day_fields_combine_as_in_a_crontab() {
        assert_eq!(runs("0 2 */2 * MON", "2027-01-01T00:00", 2), "01-11T02:00 01-25T02:00");
        assert_eq!(runs("0 2 6 * MON", "2027-01-01T00:00", 2), "01-04T02:00 01-06T02:00");
    }

    #[test]
    fn the_end_of_a_month() {
        assert_eq!(runs("0 2 31 * *", "2027-01-01T00:00", 3), "01-31T02:00 03-31T02:00 05-31T02:00");
        assert_eq!(runs("0 2 L * *", "2028-01-01T00:00", 3), "01-31T02:00 02-29T02:00 03-31T02:00");
        assert_eq!(runs("0 0 1 * * Asia/Tokyo", "2027-02-01T00:00", 2), "02-28T15:00 03-31T15:00");
    }

    #[test]
    fn a_fixed_time_that_a_clock_change_skips_or_repeats_counts_once() {
        let berlin = "30 2 * * * Europe/Berlin";
        assert_eq!(runs(berlin, "2027-03-27T00:00", 3), "03-27T01:30 03-28T01:00 03-29T00:30");
        assert_eq!(runs(berlin, "2027-10-30T00:00", 3), "10-30T00:30 10-31T00:30 11-01T01:30");
        let twice = "30 2,14 * * SUN Europe/Berlin";
        assert_eq!(runs(twice, "2027-03-27T00:00", 2), "03-28T01:00 03-28T12:30");
        assert_eq!(runs(twice, "2027-10-30T00:00", 2), "10-31T00:30 10-31T13:30");
    }

    #[test]
    fn an_hourly_job_runs_every_hour_across_clock_changes() {
        let hourly = "0 * * * * Europe/Berlin";
        assert_eq!(runs(hourly, "2027-03-27T23:00", 3), "03-28T00:00 03-28T01:00 03-28T02:00");
        assert_eq!(runs(hourly, "2027-10-30T23:00", 3), "10-31T00:00 10-31T01:00 10-31T02:00");
    }

    #[test]
    fn an_early_run_counts_for_its_time_even_if_the_times_are_close() {
        for (schedule, interval, slack) in
            [("0 2 * * *", 86_400, 300), ("*/5 * * * *", 300, 30), ("* * * * *", 60, 6)]
        {
            let cron = Calendar::cron(schedule).unwrap();
            let time = second("2027-01-05T02:00");
            assert!(!is_due(&cron, time - interval, time - slack - 1), "{schedule}");
            assert!(is_due(&cron, time - interval, time - slack), "{schedule}");
            assert!(!is_due(&cron, time - 1, time + 1), "{schedule}");
            assert_eq!(cron.latest_opened(time - 1, None), time, "{schedule}");
        }
    }

    #[test]
    fn the_latest_time_is_one_of_the_times_that_follow_each_other() {
        for expression in
            ["30 2 * * *", "15 1,2 * * *", "0 2 * * SUN", "*/30 * * * *", "0/30 2 * * *", "0 0/1 * * *"]
        {
            for (zone, from) in [
                ("Europe/Berlin", "2027-03-27T00:00"),
                ("Europe/Berlin", "2027-10-30T00:00"),
                ("Australia/Lord_Howe", "2027-04-02T12:00"),
                ("Australia/Lord_Howe", "2027-10-01T12:00"),
                ("Antarctica/Troll", "2027-10-30T00:00"),
            ] {
                let cron = Cron::read(&format!("{expression} {zone}")).unwrap();
                let mut time = cron.time_after(second(from) - 8 * 86_400).unwrap();
                for moment in (second(from)..).step_by(900).take(200) {
                    while let Some(next) = cron.time_after(time).filter(|next| *next <= moment) {
                        time = next;
                    }
                    assert_eq!(cron.latest(moment), time, "{expression} in {zone} at {moment}");
                }
            }
        }
    }

    #[test]
    fn the_spellings_of_other_cron_libraries_are_accepted() {
        for (other, plain) in [
            ("0/30 3 * * *", "0,30 3 * * *"),
            ("0 1/12 * * *", "0 1,13 * * *"),
            ("0 2 * * friday", "0 2 * * 5"),
            ("0 2 * January Monday-wednesday,SUNDAY", "0 2 * 1 0-3"),
        ] {
            assert_eq!(runs(other, "2027-01-01T00:00", 4), runs(plain, "2027-01-01T00:00", 4), "{other}");
        }
    }

    #[test]
    fn invalid_schedules_are_rejected() {
        for (bad, why) in [
            ("", "five fields"),
            ("0 2 * *", "five fields"),
            ("0 0 2 * * *", "five fields"),
            ("0 0 2 * * MON-FRI", "five fields"),
            ("61 2 * * *", "the minute must be from 0 to 59"),
            ("0 2 * * FUNDAY", "the day of the week must be"),
            ("0 0 2 * * friday", "five fields"),
            ("0 2 * * Europe/Berlin", "five fields"),
            ("*/0 * * * *", "zero"),
            ("0 2 * * * +02:00", "no time zone \"+02:00\""),
            ("@daily -0500", "no time zone \"-0500\""),
            ("0 2 * * * UTC +2", "no time zone \"UTC +2\""),
            ("@every 1h", "the known names are"),
            ("0 0 2 * * ?", "without seconds"),
            ("@reboot", "the known names are"),
            ("0 2 30 2 *", "no date matches"),
            ("0 2 * * * Mars/Base", "no time zone \"Mars/Base\""),
        ] {
            let error = Cron::read(bad).unwrap_err();
            assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(why), "{bad}: {error}");
        }
    }
}
