//! The duration syntax that URLs and command-line flags share. Not part of the public API.
//!
//! A duration is a sequence of whole numbers with units, such as `500ms` or `1h30m`. Zero may be written without a
//! unit.

use std::fmt;
use std::time::Duration;

const UNITS: [(&str, Duration); 6] = [
    ("us", Duration::from_micros(1)),
    ("ms", Duration::from_millis(1)),
    ("s", Duration::from_secs(1)),
    ("m", Duration::from_secs(60)),
    ("h", Duration::from_secs(3_600)),
    ("d", Duration::from_secs(86_400)),
];

const MAX_DURATION: Duration = Duration::from_millis(u64::MAX);
const NANOS_PER_SECOND: u128 = 1_000_000_000;

/// The reason why a text is not a duration. Its message has no subject, so that the caller can name the flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParseError {
    /// The text is empty.
    Empty,
    /// The text starts with a minus sign.
    Negative,
    /// The text ends with a number that has no unit.
    MissingUnit {
        /// The digits of that number.
        number: String,
    },
    /// The text is not a sequence of whole numbers with known units.
    Malformed,
    /// The duration exceeds `u64::MAX` milliseconds.
    TooLong,
}

impl fmt::Display for ParseError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const SYNTAX: &str = "write whole numbers with units, such as 500ms, 30s, 1h30m or 7d";
        match self {
            ParseError::Empty => write!(f, "is empty; {SYNTAX}"),
            ParseError::Negative => f.write_str("must not be negative"),
            ParseError::MissingUnit { number } => write!(f, "has no unit after {number}; {SYNTAX}"),
            ParseError::Malformed => write!(f, "is not a duration; {SYNTAX}"),
            ParseError::TooLong => f.write_str("is too long"),
        }
    }
}

impl std::error::Error for ParseError {}

/// Parses a duration. The units are `us`, `ms`, `s`, `m`, `h` and `d`.
///
/// # Errors
/// See [`ParseError`].
pub fn parse(text: &str) -> Result<Duration, ParseError> {
    if text.is_empty() {
        return Err(ParseError::Empty);
    }
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    if text.starts_with('-') {
        return Err(ParseError::Negative);
    }
    let mut total = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        total = total.saturating_add(take_component(&mut rest)?);
        if total > MAX_DURATION {
            return Err(ParseError::TooLong);
        }
    }
    Ok(total)
}

/// Formats a duration as [`parse`] reads it, such as `1h30m`. Any rest below a microsecond is dropped.
#[must_use]
pub fn format(duration: Duration) -> String {
    let mut rest = duration.as_nanos();
    let mut parts = Vec::new();
    for (name, unit) in UNITS.iter().rev() {
        let count = rest / unit.as_nanos();
        rest %= unit.as_nanos();
        if count > 0 {
            parts.push(format!("{count}{name}"));
        }
    }
    if parts.is_empty() { "0s".to_owned() } else { parts.concat() }
}

/// Removes one number and its unit from the start of `text`, and returns their value.
fn take_component(text: &mut &str) -> Result<Duration, ParseError> {
    let (number, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    if number.is_empty() {
        return Err(ParseError::Malformed);
    }
    if rest.is_empty() {
        return Err(ParseError::MissingUnit { number: number.to_owned() });
    }
    let (unit_name, rest) = rest.split_at(rest.bytes().take_while(u8::is_ascii_alphabetic).count());
    let (_, unit) = UNITS.iter().find(|(name, _)| *name == unit_name).ok_or(ParseError::Malformed)?;
    let count: u64 = number.parse().map_err(|_| ParseError::TooLong)?;
    // The largest unit is below 2^47 ns, so the product fits in 128 bits.
    let nanos = u128::from(count) * unit.as_nanos();
    let seconds = u64::try_from(nanos / NANOS_PER_SECOND).map_err(|_| ParseError::TooLong)?;
    *text = rest;
    Ok(Duration::new(seconds, (nanos % NANOS_PER_SECOND) as u32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_formatted_duration_is_read_back() {
        for text in ["0s", "1ms500us", "1h30m", "31d"] {
            assert_eq!(format(parse(text).unwrap()), text);
        }
    }

    #[test]
    fn numbers_with_units_are_added_up() {
        let table = [
            ("0", Duration::ZERO),
            ("0s", Duration::ZERO),
            ("250us", Duration::from_micros(250)),
            ("500ms", Duration::from_millis(500)),
            ("030s", Duration::from_secs(30)),
            ("5m", Duration::from_secs(300)),
            ("1h30m", Duration::from_secs(5_400)),
            ("30m1h", Duration::from_secs(5_400)),
            ("2d", Duration::from_secs(172_800)),
            ("1m1s1ms", Duration::from_millis(61_001)),
            ("213504d", Duration::from_secs(213_504 * 86_400)),
            ("18446744073709551615ms", MAX_DURATION),
        ];
        for (text, expected) in table {
            assert_eq!(parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn other_text_is_rejected_with_a_reason() {
        let table = [
            ("", ParseError::Empty),
            ("-5s", ParseError::Negative),
            ("30", ParseError::MissingUnit { number: "30".to_owned() }),
            ("5s5", ParseError::MissingUnit { number: "5".to_owned() }),
            ("s", ParseError::Malformed),
            ("5 s", ParseError::Malformed),
            ("1.5s", ParseError::Malformed),
            ("5weeks", ParseError::Malformed),
            ("5\u{e9}", ParseError::Malformed),
            ("9999999999999999999999s", ParseError::TooLong),
            ("9999999999999999d", ParseError::TooLong),
            ("18446744073709551615ms1us", ParseError::TooLong),
        ];
        for (text, expected) in table {
            assert_eq!(parse(text), Err(expected), "{text}");
        }
    }
}
