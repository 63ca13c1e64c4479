//! Whether a tick that [sorts](super::order) before the last one certainly precedes it.
//!
//! Only such a tick may be skipped, because a skip reports a success. These rules never change the order: they only
//! choose between a skip and an error.

use std::cmp::Ordering;

use super::{Part, Stage, Version, is_number, numbers, release_of};
use crate::base::error::Result;

/// The pre-releases whose alphabetical order is their true order.
const ORDERED_STAGES: [&str; 5] = ["a", "alpha", "b", "beta", "rc"];
const DATE_SEPARATORS: [char; 4] = ['.', '/', '-', '_'];
/// The highest day, month or week.
const MAX_PART_OF_YEAR: u8 = 53;

/// # Errors
/// `Invalid` unless whole numbers, versions or timestamps in one zone put `this` before `last`.
pub(in crate::primitives::once) fn check_precedes(last: &str, this: &str) -> Result<()> {
    let (objection, remedy) = if is_date_with_year_last(this) || differ_before_their_years(last, this) {
        ("is a date with the year last", "write the year first, as in 2026-12-31")
    } else if zone(last) != zone(this) {
        ("has another time zone", "write times in UTC")
    } else if is_earlier(last, this) {
        return Ok(());
    } else {
        (
            "only as text",
            "for names without an order, such as commits, use one key per name and a constant tick",
        )
    };
    Err(super::unclear("before", last, this, objection, remedy))
}

fn is_earlier(last: &str, this: &str) -> bool {
    let counters =
        numbers::compare_counters(last, this).or_else(|| numbers::compare_leading_counters(last, this));
    counters == Some(Ordering::Greater)
        || is_earlier_version(last, this)
        || numbers::is_earlier_timestamp(last, this)
}

/// A suffix or a build may be the hash of a commit, so only their documented forms count.
fn is_earlier_version(last: &str, this: &str) -> bool {
    if release_of(last)
        .zip(release_of(this))
        .is_some_and(|(last, this)| last.name == this.name && last.numbers > this.numbers)
    {
        return true;
    }
    let (Some(last), Some(this)) = (Version::parse(last), Version::parse(this)) else { return false };
    last.name == this.name
        && match (&last.stage, &this.stage) {
            _ if last.stage == this.stage && last.suffix == this.suffix => this.build.is_empty(),
            (Stage::Release, _) | (_, Stage::Release) => true,
            (Stage::AfterRelease, _) => is_ordered_stage(&this),
            (Stage::PreRelease, _) => is_ordered_stage(&this) && is_ordered_stage(&last),
        }
}

fn is_ordered_stage(version: &Version<'_>) -> bool {
    let ([Part::Text(word)] | [Part::Text(word), Part::Number { .. }]) = version.suffix[..] else {
        return false;
    };
    let word = word.strip_suffix(b"-").unwrap_or(word);
    ORDERED_STAGES.iter().any(|stage| stage.as_bytes().eq_ignore_ascii_case(word))
}

/// Returns the text from a tick's first digit on, unless a `v` marks it as a version.
fn unmarked_numbers(tick: &str) -> Option<&str> {
    let (name, numbers) = tick.split_at(tick.find(|character: char| character.is_ascii_digit())?);
    let before_v = name.strip_suffix(['v', 'V']);
    before_v.is_none_or(|name| name.ends_with(char::is_alphabetic)).then_some(numbers)
}

/// Returns whether a tick's numbers begin like `31.12.2026` or `12/31/26`.
fn is_date_with_year_last(tick: &str) -> bool {
    let Some(text) = unmarked_numbers(tick) else { return false };
    DATE_SEPARATORS.into_iter().any(|separator| {
        let is_in_date = |character: char| character.is_ascii_digit() || character == separator;
        let date = &text[..text.len() - text.trim_start_matches(is_in_date).len()];
        let [first, second, year, ..] = date.split(separator).collect::<Vec<_>>()[..] else { return false };
        // With dots, only a leading zero tells such a date from a version.
        let is_short_year = year.len() == 2 && (separator != '.' || first.starts_with('0'));
        is_part_of_year(first) && is_part_of_year(second) && (is_year(year) || is_short_year)
    })
}

/// Returns whether two ticks first differ in a day, month or week that is followed by its year, as in `31-Dec-2026`,
/// `12/2026` or `31122026`.
fn differ_before_their_years(last: &str, this: &str) -> bool {
    let (Some(last), Some(this)) = (unmarked_numbers(last), unmarked_numbers(this)) else { return false };
    let last = date_fields(last);
    let this = date_fields(this);
    let Some(index) = last.iter().zip(&this).position(|(last, this)| last != this) else { return false };
    [last, this].iter().all(|fields| match fields[index..] {
        [first, year, ..] if is_year(year) => is_part_of_year(first),
        [first, second, year, ..] => is_part_of_year(first) && is_part_of_year(second) && is_year(year),
        _ => false,
    })
}

/// Returns the numbers of a text. A date such as `31122026` counts as three.
fn date_fields(text: &str) -> Vec<&str> {
    let mut fields = Vec::new();
    for number in text.split(|character: char| !character.is_ascii_digit()) {
        match number.len() {
            0 => {}
            8 if is_year(&number[4..]) => fields.extend([&number[..2], &number[2..4], &number[4..]]),
            _ => fields.push(number),
        }
    }
    fields
}

fn is_part_of_year(number: &str) -> bool {
    number.len() <= 2 && number.parse().is_ok_and(|number| (1..=MAX_PART_OF_YEAR).contains(&number))
}

pub(super) fn is_year(number: &str) -> bool {
    number.len() == 4 && is_number(number) && ("1970"..="2099").contains(&number)
}

/// Returns the offset or the abbreviation with which a time ends, such as `+01:00` or `CET`, unless that is UTC.
fn zone(tick: &str) -> Option<&str> {
    let (time, zone) = match tick.rsplit_once(' ') {
        Some((time, word)) if word.bytes().all(|byte| byte.is_ascii_uppercase()) => (time, word),
        _ => {
            let (time, offset) = tick.split_at(tick.rfind(['+', '-'])?);
            let digits = offset[1..].replacen(':', "", 1);
            let is_offset = digits.len() == 4
                && is_number(&digits)
                && ["00", "30", "45"].contains(&&digits[2..])
                && digits != "0000";
            (time, is_offset.then_some(offset)?)
        }
    };
    let has_time_of_day =
        time.as_bytes().windows(3).any(|bytes| matches!(bytes, [b'0'..=b'9', b':' | b'T', b'0'..=b'9']));
    (has_time_of_day && !["Z", "UTC", "GMT"].contains(&zone)).then_some(zone)
}
