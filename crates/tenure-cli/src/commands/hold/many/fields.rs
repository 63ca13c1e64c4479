//! Splits the input into lines, and reads the fields of a line's JSON object by name.
//!
//! The fuzz target compiles this file on its own, so it must not import anything from the rest of the command.

use std::fmt;
use std::time::Duration;

use serde::de::{Deserializer as _, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value};

/// The longest line, without its line ending. It has room for a leader's longest value, even if every byte is escaped.
pub(crate) const MAX_LINE_BYTES: usize = 1024 * 1024;
/// The longest id that is a string. Every event repeats the id.
const MAX_ID_BYTES: usize = 256;
/// Longer durations mean the same as this one, which can be added to the current time.
const LONGEST_DURATION: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The id of a request: a number or a string.
pub(crate) type Id = Value;

/// Why a line is not a valid message.
#[derive(Debug, PartialEq)]
pub(crate) struct Malformed {
    /// The line's id, if it could be read.
    pub(crate) id: Option<Id>,
    pub(crate) reason: String,
}

/// A line that is a JSON object.
#[derive(Debug, PartialEq)]
pub(crate) struct Line(pub(crate) Fields);

/// Collects the input, and yields one item for each line that is not blank.
#[derive(Default)]
pub(crate) struct Lines {
    partial: Vec<u8>,
    /// The current line was rejected for its length, and its rest is skipped.
    is_skipping: bool,
}

impl Lines {
    pub(crate) fn feed(&mut self, bytes: &[u8]) -> Vec<Result<Line, Malformed>> {
        let mut items = Vec::new();
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let text = piece.strip_suffix(b"\n");
            if !self.is_skipping {
                self.partial.extend_from_slice(text.unwrap_or(piece));
            }
            if self.partial.len() > MAX_LINE_BYTES {
                let reason = format!("a line must not be longer than {MAX_LINE_BYTES} bytes; it was skipped");
                items.push(Err(Malformed { id: salvage_id(&self.partial[..MAX_LINE_BYTES]), reason }));
                self.partial = Vec::new();
                self.is_skipping = true;
            }
            if text.is_some() {
                if !self.partial.trim_ascii().is_empty() {
                    items.push(parse(&self.partial));
                }
                self.partial.clear();
                self.is_skipping = false;
            }
        }
        items
    }
}

fn parse(line: &[u8]) -> Result<Line, Malformed> {
    let reason = match serde_json::from_slice(line) {
        Ok(Value::Object(fields)) => return Ok(Line(Fields(fields))),
        Ok(_) => "a line must be a JSON object".to_owned(),
        Err(error) => format!("a line must be valid JSON and valid Unicode: {error}"),
    };
    Err(Malformed { id: salvage_id(line), reason })
}

/// Reads the id of an invalid or truncated line, so that the client learns which request has failed.
fn salvage_id(line: &[u8]) -> Option<Id> {
    struct IdVisitor<'a>(&'a mut Option<Value>);

    impl<'de> Visitor<'de> for IdVisitor<'_> {
        type Value = ();

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
            while let Some(name) = map.next_key::<String>()? {
                if name == "id" {
                    *self.0 = Some(map.next_value()?);
                } else {
                    map.next_value::<IgnoredAny>()?;
                }
            }
            Ok(())
        }
    }

    let mut id = None;
    // The error is expected. Only what came before it matters.
    let _ = serde_json::Deserializer::from_slice(line).deserialize_map(IdVisitor(&mut id));
    id.and_then(Id::from_value)
}

/// The fields of an object that have not been read yet. Errors name a field and never quote its value, which may be a
/// secret.
#[derive(Debug, PartialEq)]
pub(crate) struct Fields(Map<String, Value>);

impl Fields {
    /// Takes an optional field. `null` counts as absent.
    pub(crate) fn optional<T: Field>(&mut self, name: &str) -> Result<Option<T>, String> {
        match self.0.remove(name) {
            None | Some(Value::Null) => Ok(None),
            Some(value) => match T::from_value(value) {
                Some(value) => Ok(Some(value)),
                None => Err(format!("the field \"{name}\" must be {}", T::EXPECTED)),
            },
        }
    }

    pub(crate) fn required<T: Field>(&mut self, name: &str) -> Result<T, String> {
        self.optional(name)?
            .ok_or_else(|| format!("the field \"{name}\" is missing; it must be {}", T::EXPECTED))
    }

    /// Takes a field that is false by default.
    pub(crate) fn flag(&mut self, name: &str) -> Result<bool, String> {
        Ok(self.optional(name)?.unwrap_or(false))
    }

    /// The name of a field that has not been read, if there is one.
    pub(crate) fn unread(&self) -> Option<&str> {
        self.0.keys().next().map(String::as_str)
    }
}

/// A type that a field can have.
pub(crate) trait Field: Sized {
    const EXPECTED: &str;

    fn from_value(value: Value) -> Option<Self>;
}

impl Field for Id {
    const EXPECTED: &str = "a number, or a string of at most 256 bytes";

    fn from_value(value: Value) -> Option<Id> {
        let is_valid = value.is_number() || value.as_str().is_some_and(|id| id.len() <= MAX_ID_BYTES);
        is_valid.then_some(value)
    }
}

impl Field for bool {
    const EXPECTED: &str = "true or false";

    fn from_value(value: Value) -> Option<bool> {
        value.as_bool()
    }
}

impl Field for u32 {
    const EXPECTED: &str = "a whole number from 0 to 4294967295";

    fn from_value(value: Value) -> Option<u32> {
        value.as_u64()?.try_into().ok()
    }
}

impl Field for String {
    const EXPECTED: &str = "a string";

    fn from_value(value: Value) -> Option<String> {
        if let Value::String(text) = value { Some(text) } else { None }
    }
}

impl Field for Vec<String> {
    const EXPECTED: &str = "an array of strings";

    fn from_value(value: Value) -> Option<Vec<String>> {
        let Value::Array(items) = value else { return None };
        items.into_iter().map(String::from_value).collect()
    }
}

impl Field for Duration {
    const EXPECTED: &str = "a number of milliseconds that is not negative";

    fn from_value(value: Value) -> Option<Duration> {
        let millis = value.as_f64().filter(|millis| *millis >= 0.0)?;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
        let millis = millis.ceil() as u64;
        Some(Duration::from_millis(millis).min(LONGEST_DURATION))
    }
}

impl Field for Fields {
    const EXPECTED: &str = "an object";

    fn from_value(value: Value) -> Option<Fields> {
        if let Value::Object(fields) = value { Some(Fields(fields)) } else { None }
    }
}

/// Panics unless the lines of `data` are read independently of each other and of the size of the reads.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(data: &[u8]) {
    let whole = Lines::default().feed(data);
    let mut lines = Lines::default();
    let in_pieces: Vec<_> = data.chunks(7).flat_map(|piece| lines.feed(piece)).collect();
    assert_eq!(whole, in_pieces);
    let mut line_by_line = Vec::new();
    for line in data.split_inclusive(|byte| *byte == b'\n') {
        let items = Lines::default().feed(line);
        assert!(items.len() <= 1, "one line gave {} results", items.len());
        line_by_line.extend(items);
    }
    assert_eq!(whole, line_by_line);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_line_affects_another() {
        let longest = format!("{{}}{}\n", " ".repeat(MAX_LINE_BYTES - 2));
        let too_long = format!("{{\"id\":7,\"key\":\"{}\"}}\n", "k".repeat(MAX_LINE_BYTES));
        let data = [&longest, "\r\n", &too_long, "[[[\n", "{\"id\":1}\r\n", "{\"id\""].concat();
        fuzz(data.as_bytes());
        let items = Lines::default().feed(data.as_bytes());
        let ids: Vec<_> = items.into_iter().map(|item| item.err().map(|malformed| malformed.id)).collect();
        assert_eq!(ids, [None, Some(Some(Value::from(7))), Some(None), None]);
    }
}
