//! Parses the durations in flags. The syntax is the library's, as in URLs.

use std::time::Duration;

use tenure::internals::duration::ParseError;

/// Flags are limited to what a `u64` of nanoseconds can represent, because deadlines are computed in that type.
const MAX_DURATION: Duration = Duration::from_nanos(u64::MAX);

/// Parses a duration that must be greater than zero, such as a TTL.
pub(crate) fn positive(text: &str) -> Result<Duration, String> {
    let duration = non_negative(text)?;
    if duration.is_zero() {
        return Err("must be greater than zero".to_owned());
    }
    Ok(duration)
}

/// Parses a duration that may be zero, such as a wait. Zero needs no unit.
pub(crate) fn non_negative(text: &str) -> Result<Duration, String> {
    match tenure::internals::duration::parse(text) {
        Ok(duration) if duration <= MAX_DURATION => Ok(duration),
        Ok(_) | Err(ParseError::TooLong) => Err("is too long; it must not exceed 213503 days".to_owned()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_durations_are_parsed() {
        let table = [
            ("500ms", 500),
            ("30s", 30_000),
            ("5m", 300_000),
            ("1h30m", 5_400_000),
            ("2d", 172_800_000),
            ("1m1s1ms", 61_001),
        ];
        for (text, millis) in table {
            assert_eq!(positive(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        assert_eq!(non_negative("0"), Ok(Duration::ZERO));
        assert_eq!(non_negative("0s"), Ok(Duration::ZERO));
        assert_eq!(non_negative("250us"), Ok(Duration::from_micros(250)));
    }

    #[test]
    fn invalid_durations_are_rejected_with_a_reason() {
        let table = [
            ("0s", "greater than zero"),
            ("0", "greater than zero"),
            ("-5s", "negative"),
            ("30", "no unit after 30"),
            ("", "empty"),
            ("s", "not a duration"),
            ("5 s", "not a duration"),
            ("1.5s", "not a duration"),
            ("5s5", "no unit after 5"),
            ("5weeks", "not a duration"),
            ("9999999999999999999999s", "too long"),
            ("213504d", "too long"),
            ("213503d213503d", "too long"),
            ("5\u{e9}", "not a duration"),
        ];
        for (text, reason) in table {
            let error = positive(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }
    }
}
