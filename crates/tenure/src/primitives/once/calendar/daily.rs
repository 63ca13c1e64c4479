//! The schedule of a daily job. A day lasts from a time of day to its next occurrence in a time zone.
//!
//! Each run belongs to one calendar date, and each date has one run. The tick of a run stores that date and the
//! configured time, so that an edit of the schedule neither repeats nor skips a run.

use std::fmt;
use std::time::Duration;

use jiff::civil::{Date, Time};
use jiff::tz::{AmbiguousOffset, TimeZone};
use jiff::{Span, Timestamp};

use super::{Timing, Zone};
use crate::base::error::{Error, ErrorKind, Result};
use crate::primitives::once::record::DAY_DIGITS;

/// By default, a day begins this much before the named time, because schedulers and clocks are not exact.
pub(crate) const DEFAULT_SLACK: Duration = Duration::from_secs(300);
/// A run that moves across midnight by at most this many seconds remains the run of the same night, although its date
/// changes. Otherwise a move from 23:00 to 01:00 would run the job twice within two hours.
const MAX_NIGHTLY_SHIFT: i64 = 6 * 3600;
/// The digit that says that a run belongs to the UTC date on which it began. Each step from it is one day.
const SAME_DATE_DIGIT: i64 = 5;
const MINUTES_PER_DAY: i64 = 24 * 60;

/// A time of day in a time zone.
#[derive(Clone, Debug)]
pub(crate) struct Daily {
    at: Time,
    zone: Zone,
}

/// A parsed tick of a daily or cron job, such as `2026-12-21T01:00:03.0200005Z[Europe/Berlin]`.
pub(crate) struct Tick<'a> {
    /// When the run began, in seconds since the Unix epoch.
    pub(crate) began: i64,
    pub(crate) zone: &'a str,
    /// This is `None` for a cron job, and in the ticks of version 0.1.0.
    day: Option<Day>,
}

/// The day to which a run belongs. Its digits take the place of the fraction of a second, which released versions
/// ignore: four for the time, two for the slack, and one for the date.
#[derive(Clone, Copy)]
struct Day {
    at: Time,
    /// The seconds by which the slack exceeds whole minutes.
    slack_seconds: i64,
    date: Date,
}

impl Daily {
    /// Parses `02:00` or `02:00 Europe/Berlin`. The default zone is UTC.
    pub(crate) fn read(text: &str) -> Result<Daily> {
        let invalid = |what: String, advice: &str| Error::new(ErrorKind::Invalid, what).advice(advice);
        let (time, zone) = text.trim().split_once(' ').unwrap_or((text.trim(), ""));
        let at = time_of_day(time).ok_or_else(|| {
            invalid(
                format!("\"{}\" is not a time of day", time.escape_debug()),
                "write it as HH:MM, such as 02:00",
            )
        })?;
        Ok(Daily { at, zone: Zone::of_schedule(zone)? })
    }

    /// Returns the schedule of the run with this tick, if the tick describes it.
    pub(super) fn of(tick: &Tick<'_>) -> Option<Daily> {
        Some(Daily { at: tick.day?.at, zone: Zone::named(tick.zone).ok()? })
    }

    pub(super) fn zone(&self) -> &Zone {
        &self.zone
    }

    pub(super) fn latest(&self, moment: i64) -> i64 {
        self.occurrence_on(self.date_at(moment))
    }

    pub(super) fn time_after(&self, moment: i64) -> Option<i64> {
        Some(self.occurrence_on(self.date_at(moment).tomorrow().ok()?))
    }

    /// Returns the tick of a run that begins at `began`, and belongs to the date of the scheduled `time`.
    pub(super) fn tick_at(&self, began: i64, time: i64, slack: Option<Duration>) -> String {
        let days = (self.date_at(time) - utc_date(began)).get_days();
        let date_digit = (SAME_DATE_DIGIT + i64::from(days)).clamp(0, 9);
        let seconds = slack_seconds(slack) % 60;
        let day = format!(".{:02}{:02}{seconds:02}{date_digit}", self.at.hour(), self.at.minute());
        dated_tick(began, &day, &self.zone)
    }

    /// Returns the time of this schedule on the date that an earlier run covers.
    pub(super) fn served_by(&self, run: &Tick<'_>, slack: Option<Duration>, timing: Timing) -> i64 {
        self.occurrence_on(self.date_of(run, slack_seconds(slack), timing))
    }

    /// Returns the date of this schedule that an earlier run covers. That run may have had another schedule.
    fn date_of(&self, run: &Tick<'_>, slack: i64, timing: Timing) -> Date {
        let has_moved = |day| timing == Timing::Early && self.differs_by_seconds(day, slack);
        if self.zone.has_name(run.zone) && run.day.is_none_or(has_moved) {
            return self.date_at(run.began + slack);
        }
        let zone = Zone::named(run.zone).unwrap_or_else(|_| self.zone.clone());
        let former = Daily { at: run.day.map_or(self.at, |day| day.at), zone };
        let date = run.day.map_or_else(|| former.date_at(run.began + slack), |day| day.date);
        let scheduled = former.occurrence_on(date);
        let latest = self.date_at(scheduled.saturating_add(MAX_NIGHTLY_SHIFT));
        let is_same_night = self.occurrence_on(latest) >= scheduled - MAX_NIGHTLY_SHIFT;
        if is_same_night { latest } else { latest.max(date) }
    }

    /// Returns whether the slack places the start of the day at another second of nearly the same minute. Released
    /// programs use that to begin a new day at an exact second, so it takes effect immediately.
    fn differs_by_seconds(&self, day: Day, slack: i64) -> bool {
        let minutes = self.at.duration_since(day.at).as_mins().abs();
        minutes.min(MINUTES_PER_DAY - minutes) <= 1 && day.slack_seconds != slack % 60
    }

    /// Returns the date of the last occurrence of the named time that is not after `moment`.
    fn date_at(&self, moment: i64) -> Date {
        let here = Timestamp::from_second(moment).unwrap_or_default();
        // Where clocks go back over midnight, tomorrow may have begun already.
        let mut date = self.zone.rules().to_datetime(here).date().tomorrow().unwrap_or(Date::MAX);
        while self.occurrence_on(date) > here.as_second()
            && let Ok(before) = date.yesterday()
        {
            date = before;
        }
        date
    }

    /// Returns when the named time occurs on a day. If it occurs twice, this is the first occurrence. If it is skipped,
    /// this is the end of the gap.
    fn occurrence_on(&self, day: Date) -> i64 {
        let time = self.zone.rules().to_ambiguous_timestamp(day.to_datetime(self.at));
        let is_skipped = matches!(time.offset(), AmbiguousOffset::Gap { .. });
        let Ok(earlier) = time.earlier() else { return i64::MAX };
        let at = if is_skipped {
            // `earlier` applies the new offset, and so lies before the transition.
            self.zone.rules().following(earlier).next().map_or(earlier, |change| change.timestamp())
        } else {
            earlier
        };
        at.as_second()
    }
}

impl fmt::Display for Daily {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}:{:02} {}", self.at.hour(), self.at.minute(), self.zone.name())
    }
}

/// Converts a reading of the store's clock to seconds since the Unix epoch.
pub(crate) fn valid_second(now: Option<Duration>) -> Result<i64> {
    let second = now.and_then(|now| i64::try_from(now.as_secs()).ok());
    let second = second.filter(|second| Timestamp::from_second(*second).is_ok());
    second.ok_or_else(|| {
        Error::new(ErrorKind::Internal, "the store's clock is outside the range of valid dates")
    })
}

/// Returns the tick of a run that began at a second. `fraction` is empty, or starts with a dot.
pub(crate) fn dated_tick(began: i64, fraction: &str, zone: &Zone) -> String {
    let began = Timestamp::from_second(began).unwrap_or_default().to_string();
    format!("{}{fraction}Z[{}]", began.trim_end_matches('Z'), zone.name())
}

fn time_of_day(text: &str) -> Option<Time> {
    let (hour, minute) = text.split_once(':')?;
    let number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?;
    let is_well_formed = (1..=2).contains(&hour.len()) && minute.len() == 2;
    if !is_well_formed {
        return None;
    }
    Time::new(number(hour)?, number(minute)?, 0, 0).ok()
}

pub(crate) fn parse_tick(text: &str) -> Option<Tick<'_>> {
    let (time, zone) = text.strip_suffix(']')?.split_once('[')?;
    let began = time.parse::<Timestamp>().ok()?.as_second();
    let day = time.split_once('.').and_then(|(_, digits)| parse_day(digits.strip_suffix('Z')?, began));
    Some(Tick { began, zone, day })
}

fn parse_day(digits: &str, began: i64) -> Option<Day> {
    if digits.len() != DAY_DIGITS {
        return None;
    }
    let number = |from: usize, to: usize| digits.get(from..to)?.parse::<i8>().ok();
    let days = i64::from(number(6, 7)?) - SAME_DATE_DIGIT;
    Some(Day {
        at: Time::new(number(0, 2)?, number(2, 4)?, 0, 0).ok()?,
        slack_seconds: number(4, 6)?.into(),
        date: utc_date(began).checked_add(Span::new().days(days)).ok()?,
    })
}

fn utc_date(second: i64) -> Date {
    TimeZone::UTC.to_datetime(Timestamp::from_second(second).unwrap_or_default()).date()
}

pub(super) fn slack_seconds(slack: Option<Duration>) -> i64 {
    ceil_seconds(slack.unwrap_or(DEFAULT_SLACK))
}

/// Returns a duration in whole seconds, rounded up.
pub(super) fn ceil_seconds(span: Duration) -> i64 {
    i64::try_from(span.as_secs() + u64::from(span.subsec_nanos() > 0)).unwrap_or(i64::MAX / 4)
}

#[cfg(test)]
mod tests {
    use super::super::Calendar;
    use super::*;
    use crate::primitives::once::record::{Details, RunRecord};

    fn second(time: &str) -> i64 {
        time.parse::<Timestamp>().unwrap().as_second()
    }

    fn tick_at(daily: &Calendar, now: i64, slack: Option<Duration>) -> String {
        daily.tick(now, daily.latest_opened(now, slack), slack)
    }

    /// Returns whether a run with the tick `last`, which started `ago` seconds before `now`, covers the current day.
    fn has_run(daily: &Calendar, last: &str, ago: u64, now: i64, slack: Option<Duration>) -> bool {
        let last = RunRecord::started(last, Details::default()).with_age(Duration::from_secs(ago)).unwrap();
        daily.served_by(&last, now, slack, Timing::Early) >= daily.latest_opened(now, slack)
    }

    /// Each row: a time of day, a moment, and the start of the day that contains the moment.
    #[test]
    fn days_begin_at_the_named_time_across_clock_changes() {
        let table = [
            ("00:00", "2026-12-21T12:00:00Z", "2026-12-21T00:00:00Z"),
            ("02:00", "2026-12-21T01:59:59Z", "2026-12-20T02:00:00Z"),
            ("02:00", "2026-12-21T02:00:00Z", "2026-12-21T02:00:00Z"),
            // A leap day.
            ("02:00", "2028-02-29T12:00:00Z", "2028-02-29T02:00:00Z"),
            ("02:00", "2028-03-01T01:00:00Z", "2028-02-29T02:00:00Z"),
            ("02:00 Europe/Berlin", "2026-12-21T01:00:00Z", "2026-12-21T01:00:00Z"),
            ("02:00 Europe/Berlin", "2026-07-01T00:00:00Z", "2026-07-01T00:00:00Z"),
            // 02:00 to 03:00 does not exist: the next time that does is 03:00.
            ("02:30 Europe/Berlin", "2026-03-29T00:59:59Z", "2026-03-28T01:30:00Z"),
            ("02:30 Europe/Berlin", "2026-03-29T01:00:00Z", "2026-03-29T01:00:00Z"),
            ("02:30 Europe/Berlin", "2026-03-30T00:30:00Z", "2026-03-30T00:30:00Z"),
            // 02:00 to 03:00 comes twice, and counts once.
            ("02:30 Europe/Berlin", "2026-10-25T00:30:00Z", "2026-10-25T00:30:00Z"),
            ("02:30 Europe/Berlin", "2026-10-25T01:30:00Z", "2026-10-25T00:30:00Z"),
            ("02:30 Europe/Berlin", "2026-10-26T01:29:59Z", "2026-10-25T00:30:00Z"),
            ("02:30 America/New_York", "2026-03-08T06:59:59Z", "2026-03-07T07:30:00Z"),
            ("02:30 America/New_York", "2026-03-08T07:00:00Z", "2026-03-08T07:00:00Z"),
            ("01:30 America/New_York", "2026-11-01T06:30:00Z", "2026-11-01T05:30:00Z"),
            // Half an hour is left out, and comes twice.
            ("02:15 Australia/Lord_Howe", "2026-10-03T15:29:59Z", "2026-10-02T15:45:00Z"),
            ("02:15 Australia/Lord_Howe", "2026-10-03T15:30:00Z", "2026-10-03T15:30:00Z"),
            ("01:45 Australia/Lord_Howe", "2026-04-04T15:15:00Z", "2026-04-04T14:45:00Z"),
            // Clocks went back over midnight, a minute after it: the new day had begun.
            ("00:00 America/St_Johns", "2007-11-04T03:00:00Z", "2007-11-04T02:30:00Z"),
            // A whole day was left out.
            ("02:00 Pacific/Apia", "2011-12-30T11:00:00Z", "2011-12-30T10:00:00Z"),
            ("02:00 Pacific/Apia", "2011-12-30T12:00:00Z", "2011-12-30T12:00:00Z"),
        ];
        for (day, now, began) in table {
            let daily = Daily::read(day).unwrap();
            let found = Timestamp::from_second(daily.occurrence_on(daily.date_at(second(now)))).unwrap();
            assert_eq!(found.to_string(), began, "{day} at {now}");
        }
    }

    /// A job that is started every hour runs once from one named time to the next, less the slack.
    #[test]
    fn each_day_of_a_year_has_one_run() {
        for zone in ["UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "Africa/Casablanca"] {
            let daily = Calendar::daily(&format!("02:30 {zone}")).unwrap();
            let mut now = second("2026-01-01T12:00:00Z");
            let mut last = String::new();
            let mut runs = 0;
            for _ in 0..365 * 24 {
                let this = tick_at(&daily, now, None);
                if last.is_empty() || !has_run(&daily, &last, 0, now, None) {
                    last = this;
                    runs += 1;
                }
                now += 3600;
            }
            assert_eq!(runs, 366, "{zone}: the first, and one a day");
        }
    }

    #[test]
    fn a_run_is_dated_by_its_tick_or_by_its_age() {
        let daily = Calendar::daily("02:00 Europe/Berlin").unwrap();
        let has_run = |last: &str, ago: u64, now: &str| has_run(&daily, last, ago, second(now), None);
        let late = "2026-12-20T22:00:00Z[Europe/Berlin]";
        assert!(has_run(late, 0, "2026-12-21T00:54:59Z"));
        assert!(!has_run(late, 0, "2026-12-21T00:55:00Z"), "a late run takes nothing from the next day");
        for older in ["", "2026-12-17T02:00"] {
            assert!(has_run(older, 60, "2026-12-21T00:56:00Z"));
            assert!(!has_run(older, 61, "2026-12-21T00:56:00Z"));
        }
        let error = daily.zone().check("UTC").unwrap_err().to_string();
        assert!(error.contains("in the time zone UTC, not Europe/Berlin"), "{error}");
    }

    /// Starts the job every half hour from noon of 20 December, and returns its next runs. The schedule is edited at
    /// the given times. The first run, which is immediate, is left out.
    fn runs(first: &str, edits: &[(&str, &str)]) -> Vec<String> {
        let mut last = String::new();
        let mut runs = Vec::new();
        for now in (second("2026-12-20T12:00:00Z")..).step_by(1800) {
            let edit = edits.iter().rfind(|(at, _)| second(&format!("2026-12-{at}:00Z")) <= now);
            let daily = Calendar::daily(edit.map_or(first, |(_, time)| time)).unwrap();
            let this = tick_at(&daily, now, None);
            if last.is_empty() || !has_run(&daily, &last, 0, now, None) {
                runs.push(this[8..16].to_owned());
                last = this;
            } else if let Some(adopted) = daily.adopted_tick(&last, None) {
                last = adopted;
            }
            if runs.len() == 4 {
                break;
            }
        }
        runs.split_off(1)
    }

    #[test]
    fn an_edited_schedule_neither_repeats_nor_skips_a_run() {
        let check = |first, edits: &[(&str, &str)], expected: &str| {
            assert_eq!(runs(first, edits).join(" "), expected, "{first}, then {edits:?}");
        };
        // Later: edited after the new time, between the two times, and before both.
        check("02:00", &[("21T13:00", "04:00")], "21T02:00 22T04:00 23T04:00");
        check("02:00", &[("21T03:00", "04:00")], "21T02:00 22T04:00 23T04:00");
        check("02:00", &[("21T01:00", "04:00")], "21T04:00 22T04:00 23T04:00");
        check("02:00", &[("21T13:00", "18:00")], "21T02:00 22T18:00 23T18:00");
        // Earlier: a time that has already passed is made up for.
        check("04:00", &[("21T13:00", "02:00")], "21T04:00 22T02:00 23T02:00");
        check("04:00", &[("21T03:00", "02:00")], "21T03:00 22T02:00 23T02:00");
        check("18:00", &[("20T20:00", "02:00")], "20T18:00 21T02:00 22T02:00");
        // Across midnight, each night has one run.
        check("23:00", &[("20T23:30", "01:00")], "20T23:00 22T01:00 23T01:00");
        check("01:00", &[("21T13:00", "23:00")], "21T01:00 21T23:00 22T23:00");
        check("00:00", &[("21T00:30", "23:30")], "21T00:00 21T23:30 22T23:30");
        // Twice in a day, and back again.
        check("02:00", &[("21T03:00", "04:00"), ("21T05:00", "09:00")], "21T02:00 22T09:00 23T09:00");
        check("02:00", &[("21T03:00", "04:00"), ("21T05:00", "02:00")], "21T02:00 22T02:00 23T02:00");
        // Another zone: to the east, to the west, and the same moment on another date.
        check("02:00", &[("21T13:00", "02:00 Europe/Berlin")], "21T02:00 22T01:00 23T01:00");
        check("02:00", &[("21T03:00", "02:00 America/Los_Angeles")], "21T02:00 22T10:00 23T10:00");
        check("02:00", &[("21T03:00", "02:00 Asia/Tokyo")], "21T02:00 21T17:00 22T17:00");
        check("17:00", &[("20T18:00", "02:00 Asia/Tokyo")], "20T17:00 21T17:00 22T17:00");
        check("02:00", &[("21T03:00", "18:00 America/Los_Angeles")], "21T02:00 22T02:00 23T02:00");
    }

    #[test]
    fn a_shorter_slack_does_not_repeat_a_run() {
        let daily = Calendar::daily("02:00").unwrap();
        let early = tick_at(&daily, second("2026-12-21T01:56:00Z"), None);
        assert!(has_run(&daily, &early, 0, second("2026-12-21T02:00:00Z"), Some(Duration::ZERO)));
    }

    #[test]
    fn golden_ticks_and_zone_names() {
        let tick_at = |text: &str| tick_at(&Calendar::daily(text).unwrap(), 1_797_814_803, None);
        assert_eq!(tick_at("2:00"), "2026-12-21T01:00:03.0200004Z[UTC]");
        assert_eq!(tick_at("02:00 europe/berlin"), "2026-12-21T01:00:03.0200005Z[Europe/Berlin]");
        assert_eq!(tick_at("02:00 Asia/Calcutta"), tick_at("02:00 Asia/Kolkata"));
        for (bad, why) in [
            ("", "not a time of day"),
            ("24:00", "\"24:00\" is not a time of day"),
            ("2", "not a time of day"),
            ("+2:00", "not a time of day"),
            ("02:0", "not a time of day"),
            ("02:00:00", "not a time of day"),
            ("02:00 Mars/Base", "no time zone \"Mars/Base\""),
            ("02:00 CET-1CEST", "no time zone"),
        ] {
            let error = Daily::read(bad).unwrap_err();
            assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(why), "{bad}: {error}");
        }
    }
}
