//! The JSON output: one object per line. Golden tests keep the format stable.
//!
//! Every object begins with `"v":1`. Tokens are strings, because a double cannot represent them exactly. Timestamps are
//! RFC 3339 in UTC, with milliseconds. Durations are whole milliseconds, and their names end in `_ms`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::Timestamp;
use serde::Serialize;

use crate::output::names::is_control;

/// The version of the format. Within a version, fields may be added, but never removed or changed.
const VERSION: u32 = 1;

#[derive(Serialize)]
struct Line<'a, T> {
    v: u32,
    #[serde(flatten)]
    object: &'a T,
}

/// The fields that every event of `hold` and `observe` has.
#[derive(Serialize)]
pub(crate) struct EventHeader {
    pub(crate) at: String,
    pub(crate) key: String,
    pub(crate) engine: &'static str,
}

/// Serializes an object as one line, without the line ending.
pub(crate) fn line<T: Serialize>(object: &T) -> String {
    // Serialization fails only for maps whose keys are not strings, and the output has none.
    let line = serde_json::to_string(&Line { v: VERSION, object }).unwrap_or_default();
    if !line.contains(is_control) {
        return line;
    }
    // JSON allows some control characters in a string, but a terminal would interpret them.
    let escaped = |character: char| {
        if is_control(character) { format!("\\u{:04x}", u32::from(character)) } else { character.to_string() }
    };
    line.chars().map(escaped).collect()
}

/// Serializes each object as one line, without the final line ending.
pub(crate) fn lines(all: impl IntoIterator<Item: Serialize>) -> String {
    all.into_iter().map(|object| line(&object)).collect::<Vec<_>>().join("\n")
}

/// Formats a time in RFC 3339. Returns `None` if it is out of range.
pub(crate) fn timestamp(unix_ms: u64) -> Option<String> {
    let time = Timestamp::from_millisecond(unix_ms.try_into().ok()?).ok()?;
    Some(format!("{time:.3}"))
}

/// The current wall-clock time. It is informational, and no lock depends on it.
pub(crate) fn now() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    timestamp(millis(since)).unwrap_or_default()
}

/// Converts to whole milliseconds, rounding down.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_stamps() {
        assert_eq!(timestamp(1_764_556_205_007).as_deref(), Some("2025-12-01T02:30:05.007Z"));
        assert_eq!(timestamp(0).as_deref(), Some("1970-01-01T00:00:00.000Z"));
        assert_eq!(timestamp(951_782_399_999).as_deref(), Some("2000-02-28T23:59:59.999Z"));
        assert_eq!(timestamp(u64::MAX), None);
        assert!(now().as_str() > "2025");
    }

    #[test]
    fn golden_line() {
        #[derive(Serialize)]
        struct Example {
            key: &'static str,
            #[serde(skip_serializing_if = "Option::is_none")]
            token: Option<u64>,
        }
        assert_eq!(line(&Example { key: "a\n\u{1b}\"", token: None }), r#"{"v":1,"key":"a\n\u001b\""}"#);
    }
}
