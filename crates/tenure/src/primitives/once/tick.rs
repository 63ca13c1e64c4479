//! The order of named ticks.
//!
//! Ticks that differ in one whole number are compared numerically, two versions as versions, and all other pairs byte
//! by byte. The `semver` crate does not fit, because release tags also have a `v`, two or four numbers, leading zeros,
//! or a suffix from Git.

mod numbers;

use std::cmp::Ordering;

use crate::base::error::{Error, ErrorKind, Result};
use crate::quoted;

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

/// Returns whether a run for the tick `last` makes one for `this` unnecessary.
///
/// # Errors
/// If `this` would be skipped although it looks like a later tick.
pub(super) fn covers(last: &str, this: &str) -> Result<bool> {
    let is_covered = compare(last, this).is_ge();
    if is_covered && numbers::compare_first_difference(last, this).is_lt() {
        let what = format!(
            "the order of the ticks is unclear: {} sorts before the last tick {}, but has a larger number",
            quoted(this),
            quoted(last)
        );
        let advice = "let ticks differ in only one number, or pad their numbers with zeros; to continue from this \
                      tick, rewind the job once";
        return Err(Error::new(ErrorKind::Invalid, what).advice(advice));
    }
    Ok(is_covered)
}

/// Compares two ticks.
pub(super) fn compare(one: &str, other: &str) -> Ordering {
    if let Some(order) = numbers::compare_counters(one, other) {
        return order;
    }
    match (Version::parse(one), Version::parse(other)) {
        (Some(one), Some(other)) if one.name == other.name => one.cmp(&other),
        _ => one.cmp(other),
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_increasing(ticks: &str) {
        let ticks: Vec<&str> = ticks.split_whitespace().collect();
        for (index, one) in ticks.iter().enumerate() {
            for (other_index, other) in ticks.iter().enumerate() {
                assert_eq!(compare(one, other), index.cmp(&other_index), "{one} and {other}");
            }
        }
    }

    #[test]
    fn numbers_and_versions_compare_by_value() {
        assert_increasing("9 10 099 100 18446744073709551616 100000000000000000000");
        assert_increasing("0.9 0.10 v1 1.9.0 v1.9.1 1.10 1.10.0.1 V1.10.2 1.100.0 v2 9.0.0 v10 10.0.1");
        assert_increasing(
            "1.0.0-alpha 1.0.0-alpha.1 1.0.0-alpha.beta 1.0.0-beta 1.0.0-beta.2 1.0.0-beta.11 1.0.0-rc.1 1.0.0",
        );
        assert_increasing("1.9.0 1.10.0a1 1.10.0b2 1.10.0-rc9 1.10.0rc10 1.10.0 1.10.0+9 1.10.0+10");
        assert_increasing("v1.2.3 v1.2.3-9-gf00ba47 v1.2.3-10-g0a1b2c3 v1.2.4");
        assert_increasing("2026.9 2026.10 2026.12.17 2026.12.17-2 2026.12.17-10 2027.01.9 2027.01.10");
        assert_increasing("20261217.9 20261217.10 20261218.1");
        assert_increasing(
            "1.9.0.RELEASE 1.9.0.post1 1.10.0.dev1 1.10.0.Final 1.10.0_1 1.10.0-hotfix1 1.10.0-r2 1.11",
        );
        assert_increasing("release-1.9.0 release-1.10.0 release-v1.11");
        assert_increasing("shop/api@v9 shop/api@v10");
        for same in ["1.2.0", "v1.2", "v1.02.0.0"] {
            assert_eq!(compare("1.2", same), Ordering::Equal, "{same}");
        }
    }

    #[test]
    fn ticks_that_differ_in_one_whole_number_compare_by_it() {
        for pattern in [
            "build-#",
            "r#",
            "#th",
            "20261226-#",
            "2026-12-26.#",
            "main-#-ä",
            "job-123456.#",
            "T09:00:#Z",
            "web2:1.#",
        ] {
            assert_increasing(
                &["9", "10", "099", "100"].map(|number| pattern.replace('#', number)).join(" "),
            );
        }
    }

    #[test]
    fn a_tick_that_looks_later_is_rejected_instead_of_skipped() {
        for (last, this) in [
            ("V9__init", "V10__users"),
            ("main-99-a1", "main-100-b2"),
            ("2026-9-30", "2026-10-1"),
            ("202612.9", "202612.10"),
        ] {
            let error = covers(last, this).unwrap_err().to_string();
            assert!(error.contains(last) && error.contains(this), "{error}");
        }
        for (last, this) in
            [("V2__b", "V1__a"), ("build-10", "build-9"), ("1.1", "1.05"), ("a", "a"), ("b1", "a1")]
        {
            assert!(covers(last, this).unwrap(), "{last} and {this}");
        }
        assert!(covers("2026-12-17T02:00:00.5Z", "2026-12-17T02:00:00.25Z").unwrap());
    }

    #[test]
    fn all_other_pairs_compare_as_text() {
        assert_increasing("0a1b2c3 10ffe21 1e10000 2b1 9abcdef a b");
        assert_increasing("2026-12-16 2026-12-17 2026-12-17T02:00 2026-12-17T02:00Z 2026-9-1");
        assert_increasing("2026-12-17T02:00:00.25Z 2026-12-17T02:00:00.5Z");
        assert_increasing("1797814803.05 1797814803.125 1797814803.25 1797814803.5 1797814804.1");
        assert_increasing("20261217020000.25 20261217020000.5");
        assert_increasing("1.05 1.1");
        assert_increasing("1.10. 1.10.x 1.9.0 api-1.10.0 release-1.9.0 v vé");
        assert_increasing("20261217.090000.25 20261217.090000.5");
        assert_increasing("2026.12.17-09.00.00.25 2026.12.17-09.00.00.5");
        assert_increasing("run-1797814803.25 run-1797814803.5");
        assert_increasing("1.2.0+19ab000 1.2.0+2fab000");
    }
}
