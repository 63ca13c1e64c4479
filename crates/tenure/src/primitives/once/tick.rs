//! The order of named ticks.
//!
//! The first of these rules that applies to two ticks decides:
//!
//! 1. Ticks that differ only in one whole number are compared by it.
//! 2. Two versions are compared as versions. The `semver` crate does not fit, because release tags also have a `v`, two
//!    or four numbers, leading zeros, or a suffix from Git.
//! 3. Ticks that first differ in whole numbers, both of which end at a separator or at the end, are compared by those.
//! 4. All other pairs are compared byte by byte.
//!
//! The order is transitive within each documented family of ticks, but not across families.
//!
//! The order is frozen, because any new rule reorders the ticks of some existing job. It changes only for safety.

mod certainty;
mod numbers;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

pub(super) use self::certainty::check_precedes;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::quoted;

/// The maximum number of digits of a major version that is not marked as one. A longer number is probably a time.
const MAX_MAJOR_DIGITS: usize = 4;
/// The number of digits of a date that serves as a major version, as in `20261217.10`.
const DATE_DIGITS: usize = 8;

/// The words that mark a pre-release even without a hyphen, as in `1.2.0rc1` and `1.2.0.dev1`.
const PRE_RELEASE_WORDS: [&str; 8] = ["a", "alpha", "b", "beta", "cr", "dev", "m", "rc"];
/// The words that mark the release itself, as in `1.2.0.Final`.
const RELEASE_WORDS: [&str; 3] = ["final", "ga", "release"];
/// The words that mark a revision of a release, as in `1.2.0-hotfix1` and `1.2.0.post1`.
const REVISION_WORDS: [&str; 8] = ["fix", "hotfix", "p", "patch", "post", "r", "rev", "sp"];

/// Compares the tick of the last run with a requested one.
///
/// # Errors
/// If the numbers in the ticks contradict their order, and `this` would be skipped or is probably an earlier tick. Also
/// if `this` would be skipped although `last` may be its pre-release.
pub(super) fn order(last: &str, this: &str) -> Result<Ordering> {
    let by_value = compare_values(last, this);
    let order = by_value.unwrap_or_else(|| last.cmp(this));
    let by_numbers = numbers::compare_first_difference(last, this);
    let pad = "let ticks differ in only one number, or pad their numbers with zeros";
    let (sorts, objection, remedy) = match (order, by_numbers) {
        _ if are_padded(last, this) => return Ok(order),
        (Ordering::Greater | Ordering::Equal, Ordering::Less) => ("before", "has a larger number", pad),
        (Ordering::Less, Ordering::Greater) if by_value.is_none() && lack_padding(last, this) => {
            ("after", "has a smaller number", pad)
        }
        (Ordering::Greater, _) if by_value.is_none() && may_be_pre_release(last, this) => {
            ("before", "may be a later version", "put a hyphen before the suffix of a pre-release")
        }
        _ => return Ok(order),
    };
    Err(unclear(sorts, last, this, objection, remedy))
}

fn unclear(sorts: &str, last: &str, this: &str, objection: &str, remedy: &str) -> Error {
    let what = format!(
        "the order of the ticks is unclear: {} sorts {sorts} the last tick {}, but {objection}",
        quoted(this),
        quoted(last)
    );
    let advice = format!("{remedy}; to continue from this tick, rewind the job once");
    Error::new(ErrorKind::Invalid, what).advice(advice)
}

/// Compares two ticks as numbers or versions, if they are comparable in that way.
fn compare_values(one: &str, other: &str) -> Option<Ordering> {
    let versions =
        || Version::parse(one).zip(Version::parse(other)).filter(|(one, other)| one.name == other.name);
    numbers::compare_counters(one, other)
        .or_else(|| versions().map(|(one, other)| one.cmp(&other)))
        .or_else(|| numbers::compare_leading_counters(one, other))
}

fn is_separator(byte: u8) -> bool {
    byte.is_ascii() && !byte.is_ascii_alphanumeric()
}

fn words(tick: &str) -> impl Iterator<Item = &[u8]> {
    tick.as_bytes().split(|byte| is_separator(*byte))
}

/// Returns whether two ticks have the same length, and their separators in the same positions, as ULIDs do.
fn are_padded(one: &str, other: &str) -> bool {
    words(one).map(<[u8]>::len).eq(words(other).map(<[u8]>::len))
}

/// Returns whether the first words in which two ticks differ contain numbers, and differ in length. Ticks of equal
/// length are exempt, because the alphabet of a fixed-width ID may include separators.
fn lack_padding(one: &str, other: &str) -> bool {
    let has_number = |word: &[u8]| word.iter().any(u8::is_ascii_digit);
    let difference = words(one).zip(words(other)).find(|(one, other)| one != other);
    one.len() != other.len()
        && difference
            .is_some_and(|(one, other)| one.len() != other.len() && has_number(one) && has_number(other))
}

/// Returns whether `tick` is a version apart from its suffix, and its numbers do not put it after `version`.
fn may_be_pre_release(tick: &str, version: &str) -> bool {
    release_of(tick)
        .zip(Version::parse(version))
        .is_some_and(|(release, version)| release.name == version.name && release.numbers <= version.numbers)
}

/// Returns the version that a tick is apart from its suffix.
fn release_of(tick: &str) -> Option<Version<'_>> {
    let suffix = tick
        .trim_start_matches(|character: char| !character.is_ascii_digit())
        .trim_start_matches(|character: char| character.is_ascii_digit() || character == '.');
    Version::parse(tick[..tick.len() - suffix.len()].trim_end_matches('.'))
}

/// A version. The fields are in order of significance.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Version<'a> {
    /// The text before the version, as in `release-1.2.0`. Versions with different names are not comparable.
    name: &'a str,
    /// The numbers without trailing zeros, so that `1.2` equals `1.2.0`.
    numbers: Vec<Part<'a>>,
    stage: Stage,
    suffix: Vec<Part<'a>>,
    /// The text after a `+`. Another build of the same version is another tick, so it must not be skipped.
    build: Vec<Part<'a>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// The suffix starts with a letter, as in `1.2.0-rc.1`.
    PreRelease,
    Release,
    /// The suffix marks a revision, or starts with a digit, as in `1.2.0-4-g3f2a1bc` from `git describe`, or in the
    /// package `1.2.0-2`.
    AfterRelease,
}

/// A run of digits or of other characters. As in semantic versioning, numbers come before text.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Part<'a> {
    /// The digits without leading zeros. Their count comes first, so numbers of any size compare correctly.
    Number {
        length: usize,
        digits: &'a [u8],
    },
    Text(&'a [u8]),
}

impl<'a> Version<'a> {
    fn parse(tick: &'a str) -> Option<Version<'a>> {
        let (prefix, text) = tick.split_at(tick.find(|character: char| character.is_ascii_digit())?);
        let before_v = prefix.strip_suffix(['v', 'V']);
        let name = before_v.unwrap_or(prefix);
        let is_name = name.is_empty() || name.ends_with(['-', '_', '/', '@']);
        let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-+_".contains(&byte));
        if !is_name || !is_plain || is_time(text) {
            return None;
        }
        let (text, build) = text.split_once('+').unwrap_or((text, ""));
        let end = text.find(|character: char| !character.is_ascii_digit() && character != '.');
        // A dot after the last number belongs to the suffix.
        let numbers = text[..end.unwrap_or(text.len())].trim_end_matches('.');
        let rest = &text[numbers.len()..];
        let numbers: Vec<&str> = numbers.split('.').collect();
        let is_version = before_v.is_some() || is_unmarked_version(&numbers);
        if !is_version || !numbers.iter().all(|number| is_number(number)) {
            return None;
        }
        let (stage, suffix) = parse_suffix(rest)?;
        let mut numbers: Vec<Part<'a>> = numbers.into_iter().map(Part::of).collect();
        while numbers.last() == Some(&Part::of("0")) {
            numbers.pop();
        }
        // A build may be a commit hash, whose digits are not numbers.
        let build = build.split('.').filter(|field| !field.is_empty()).map(Part::of).collect();
        Some(Version { name, numbers, stage, suffix: parts(suffix), build })
    }
}

/// Returns whether text is a date and a time with dots, whose last number may be a fraction of a second.
fn is_time(text: &str) -> bool {
    let numbers = text.split(|character: char| !character.is_ascii_digit());
    let lengths: Vec<usize> = numbers.map(str::len).filter(|length| *length > 0).collect();
    matches!(lengths[..], [DATE_DIGITS, 6, ..] | [4, 2, 2, 6, ..] | [4, 2, 2, 2, 2, 2, ..])
}

/// Returns whether numbers without a `v` are a version. Two of them may also be seconds with a fraction.
fn is_unmarked_version(numbers: &[&str]) -> bool {
    match numbers {
        [] | [_] => false,
        [major, minor] => {
            let has_leading_zero = minor.len() > 1 && minor.starts_with('0');
            (major.len() <= MAX_MAJOR_DIGITS || major.len() == DATE_DIGITS) && !has_leading_zero
        }
        _ => true,
    }
}

/// Interprets what follows the numbers of a version. As in semantic versioning, any other word after a hyphen marks a
/// pre-release.
fn parse_suffix(rest: &str) -> Option<(Stage, &str)> {
    if rest.is_empty() {
        return Some((Stage::Release, rest));
    }
    let suffix = rest.strip_prefix(['-', '.', '_']).unwrap_or(rest);
    let after_word = suffix.trim_start_matches(|character: char| character.is_ascii_alphabetic());
    let word = &suffix[..suffix.len() - after_word.len()];
    let is_one_of = |words: &[&str]| words.iter().any(|known| known.eq_ignore_ascii_case(word));
    let is_counted = after_word.is_empty() || is_number(after_word.trim_start_matches(['-', '.']));
    if is_one_of(&RELEASE_WORDS) && after_word.is_empty() {
        Some((Stage::Release, ""))
    } else if suffix.bytes().next()?.is_ascii_digit() || (is_one_of(&REVISION_WORDS) && is_counted) {
        Some((Stage::AfterRelease, suffix))
    } else if rest.starts_with('-') || (is_one_of(&PRE_RELEASE_WORDS) && is_counted) {
        Some((Stage::PreRelease, suffix))
    } else {
        None
    }
}

impl<'a> Part<'a> {
    fn of(text: &'a (impl AsRef<[u8]> + ?Sized)) -> Part<'a> {
        let bytes = text.as_ref();
        if !bytes.iter().all(u8::is_ascii_digit) {
            return Part::Text(bytes);
        }
        let digits = &bytes[bytes.iter().take_while(|byte| **byte == b'0').count()..];
        Part::Number { length: digits.len(), digits }
    }
}

/// Splits text at its dots, and between digits and other characters, so that `rc10` comes after `rc9`.
fn parts(text: &str) -> Vec<Part<'_>> {
    let is_same_kind = |one: &u8, next: &u8| one.is_ascii_digit() == next.is_ascii_digit();
    text.split('.').flat_map(|field| field.as_bytes().chunk_by(is_same_kind)).map(Part::of).collect()
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}
