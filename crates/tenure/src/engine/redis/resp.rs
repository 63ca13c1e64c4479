//! The RESP3 codec.
//!
//! The engine has its own codec and connection for two reasons. It must know whether a request that failed was sent,
//! to report whether it may have taken effect. It also needs pub/sub messages in order with the replies, which RESP3
//! provides by carrying both on one connection.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;
use std::time::Duration;

use super::server_error::{server_error, unexpected};
use crate::base::error::{Error, Result};

/// The maximum length of a string in a reply.
const MAX_STRING_BYTES: usize = 256 << 20;
/// The maximum number of elements in one aggregate.
const MAX_ELEMENTS: usize = 1 << 20;
/// The maximum nesting depth of a reply.
pub(super) const MAX_DEPTH: usize = 8;
/// The maximum length of a line: a status, an error, or the header of a string or an aggregate.
const MAX_LINE_BYTES: usize = 64 << 10;
/// The maximum size of one reply. This also bounds the buffer while the end of a reply has not arrived.
const MAX_REPLY_BYTES: usize = 2 * MAX_STRING_BYTES;

/// A value in a reply.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Value {
    Nil,
    /// `+OK`, by far the most frequent status.
    Ok,
    Int(i64),
    /// A string of any kind.
    Text(Vec<u8>),
    /// An array, a set, or a map with its keys and values alternating.
    List(Vec<Value>),
    /// An error reply, starting with its code.
    Error(String),
    /// An out-of-band message, such as a pub/sub message.
    Push(Vec<Value>),
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Nil => f.write_str("nil"),
            Value::Ok => f.write_str("OK"),
            Value::Int(n) => write!(f, "{n}"),
            Value::Text(text) => write!(f, "\"{}\"", text.escape_ascii()),
            Value::List(items) => f.debug_list().entries(items).finish(),
            Value::Error(text) => write!(f, "error {text:?}"),
            Value::Push(items) => f.debug_tuple("push").field(items).finish(),
        }
    }
}

impl Value {
    /// Returns the bytes if the value is a string.
    pub(super) fn text(&self) -> Option<&[u8]> {
        match self {
            Value::Text(text) => Some(text),
            Value::Ok => Some(b"OK"),
            _ => None,
        }
    }

    /// Returns the string as lossy UTF-8, or an empty string for any other value.
    pub(super) fn lossy(&self) -> String {
        String::from_utf8_lossy(self.text().unwrap_or_default()).into_owned()
    }

    /// Parses the string.
    pub(super) fn parse<T: FromStr>(&self) -> Option<T> {
        std::str::from_utf8(self.text()?).ok()?.parse().ok()
    }

    /// Returns the string that a map has under `name`.
    pub(super) fn get(&self, name: &[u8]) -> Option<String> {
        let Value::List(items) = self else { return None };
        let [_, value] = items.as_chunks().0.iter().find(|[key, _]| key.text() == Some(name))?;
        value.text().map(|_| value.lossy())
    }

    /// Converts an error reply into an error, and returns any other reply unchanged.
    pub(super) fn accepted(self) -> Result<Value> {
        if matches!(self, Value::Error(_)) { Err(self.error()) } else { Ok(self) }
    }

    /// Returns the error for a reply that is not the expected one.
    pub(super) fn error(&self) -> Error {
        match self {
            Value::Error(text) => server_error(text),
            other => unexpected(std::slice::from_ref(other)),
        }
    }

    /// Returns the elements of a reply that must be a list.
    pub(super) fn list(&self) -> Result<&[Value]> {
        if let Value::List(items) = self { Ok(items) } else { Err(self.error()) }
    }

    /// Returns the value if it is a nonnegative integer.
    pub(super) fn count(&self) -> Option<u64> {
        match self {
            Value::Int(n) => u64::try_from(*n).ok(),
            _ => None,
        }
    }

    /// Parses a reply to `TIME` as the time since the Unix epoch. Redis sends two strings, and Dragonfly two integers.
    pub(super) fn time(&self) -> Result<Duration> {
        let parts = self.list()?;
        let numbers: Option<Vec<u64>> =
            parts.iter().map(|part| part.count().or_else(|| part.parse())).collect();
        let Some(&[seconds, micros]) = numbers.as_deref() else { return Err(unexpected(parts)) };
        Ok(Duration::from_secs(seconds).saturating_add(Duration::from_micros(micros)))
    }
}

/// Encodes one command.
pub(super) fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut out = Encoder::default();
    out.command(words.len());
    for word in words {
        out.word(word);
    }
    out.into_bytes()
}

/// Encodes consecutive commands into one buffer.
///
/// Most words are constants. Inlining the methods computes their headers at compile time.
#[derive(Default)]
pub(super) struct Encoder(Vec<u8>);

impl Encoder {
    pub(super) fn with_capacity(bytes: usize) -> Encoder {
        Encoder(Vec::with_capacity(bytes))
    }

    /// Continues after bytes that are already encoded, and reuses their buffer.
    pub(super) fn after(bytes: Vec<u8>) -> Encoder {
        Encoder(bytes)
    }

    /// Returns the number of bytes that have been encoded.
    pub(super) fn position(&self) -> usize {
        self.0.len()
    }

    /// Runs `write`, and returns the range of the bytes that it has appended.
    pub(super) fn range_of(&mut self, write: impl FnOnce(&mut Encoder) -> &mut Encoder) -> Range<usize> {
        let start = self.position();
        write(self);
        start..self.position()
    }

    /// Begins a command. `words` counts its name and its arguments.
    #[inline]
    pub(super) fn command(&mut self, words: usize) -> &mut Encoder {
        self.head(b'*', words as u64)
    }

    #[inline]
    pub(super) fn word(&mut self, word: &[u8]) -> &mut Encoder {
        self.head(b'$', word.len() as u64);
        self.0.extend_from_slice(word);
        self.end()
    }

    /// Appends one word that consists of several parts, without joining them first.
    #[inline]
    pub(super) fn parts(&mut self, parts: &[&[u8]]) -> &mut Encoder {
        self.head(b'$', parts.iter().map(|part| part.len() as u64).sum());
        for part in parts.iter().filter(|part| !part.is_empty()) {
            self.0.extend_from_slice(part);
        }
        self.end()
    }

    #[inline]
    pub(super) fn number(&mut self, number: u64) -> &mut Encoder {
        let mut digits = [0; 20];
        let digits = decimal(number, &mut digits);
        self.word(digits)
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Appends bytes that are already encoded.
    pub(super) fn raw(&mut self, bytes: &[u8]) -> &mut Encoder {
        self.0.extend_from_slice(bytes);
        self
    }

    #[inline]
    fn head(&mut self, type_byte: u8, number: u64) -> &mut Encoder {
        // Most lengths have one or two digits, and a copy of a fixed size needs neither a loop nor a call to `memcpy`.
        match u8::try_from(number) {
            Ok(ones @ ..10) => self.0.extend_from_slice(&[type_byte, b'0' + ones, b'\r', b'\n']),
            Ok(both @ ..100) => {
                self.0.extend_from_slice(&[type_byte, b'0' + both / 10, b'0' + both % 10, b'\r', b'\n']);
            }
            _ => self.long_head(type_byte, number),
        }
        self
    }

    #[cold]
    fn long_head(&mut self, type_byte: u8, number: u64) {
        self.0.push(type_byte);
        self.raw(decimal(number, &mut [0; 20])).end();
    }

    #[inline]
    fn end(&mut self) -> &mut Encoder {
        self.0.extend_from_slice(b"\r\n");
        self
    }
}

/// Writes the decimal digits of a number into `space`, and returns them. This avoids `format!` on the hot path.
#[inline]
pub(super) fn decimal(mut number: u64, space: &mut [u8; 20]) -> &[u8] {
    let mut at = space.len();
    loop {
        at -= 1;
        #[allow(clippy::cast_possible_truncation, reason = "a digit fits in a byte")]
        let digit = (number % 10) as u8;
        space[at] = b'0' + digit;
        number /= 10;
        if number == 0 {
            return &space[at..];
        }
    }
}

/// A buffer of received bytes that have not been parsed yet.
pub(super) struct Incoming {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
    max_reply_bytes: usize,
}

impl Incoming {
    const INITIAL_CAPACITY: usize = 64 << 10;

    pub(super) fn new() -> Incoming {
        Incoming::with_max_reply_bytes(MAX_REPLY_BYTES)
    }

    pub(super) fn with_max_reply_bytes(max_reply_bytes: usize) -> Incoming {
        Incoming { bytes: vec![0; Incoming::INITIAL_CAPACITY], start: 0, end: 0, max_reply_bytes }
    }

    /// Returns the free space for the next read. It is never empty.
    pub(super) fn space(&mut self) -> &mut [u8] {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
            // The memory that a large reply needed is released.
            if self.bytes.len() > 16 * Incoming::INITIAL_CAPACITY {
                self.bytes = vec![0; Incoming::INITIAL_CAPACITY];
            }
        }
        if self.bytes.len() - self.end < Incoming::INITIAL_CAPACITY / 4 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            if self.bytes.len() - self.end < Incoming::INITIAL_CAPACITY / 2 {
                let larger = self.bytes.len() * 2;
                self.bytes.resize(larger, 0);
            }
        }
        &mut self.bytes[self.end..]
    }

    /// Marks `count` bytes of the free space as received.
    pub(super) fn filled(&mut self, count: usize) {
        self.end += count;
    }

    /// Returns the next value, or `None` if its end has not arrived. An error means that the peer does not speak RESP.
    pub(super) fn next(&mut self) -> Result<Option<Value>, &'static str> {
        let length = (self.end - self.start).min(self.max_reply_bytes);
        let mut parser = Parser { bytes: &self.bytes[self.start..self.start + length], at: 0 };
        match parser.value(0) {
            Ok(value) => {
                self.start += parser.at;
                Ok(Some(value))
            }
            Err(ParseError::Incomplete) if length == self.max_reply_bytes => Err("a reply is too long"),
            Err(ParseError::Incomplete) => Ok(None),
            Err(ParseError::Invalid(reason)) => Err(reason),
        }
    }
}

enum ParseError {
    Incomplete,
    Invalid(&'static str),
}

struct Parser<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Parser<'a> {
    fn value(&mut self, depth: usize) -> Result<Value, ParseError> {
        if depth > MAX_DEPTH {
            return Err(ParseError::Invalid("a reply is nested too deeply"));
        }
        let type_byte = *self.bytes.get(self.at).ok_or(ParseError::Incomplete)?;
        self.at += 1;
        let line = self.line()?;
        Ok(match type_byte {
            b'+' if line == b"OK" => Value::Ok,
            b'+' | b',' | b'(' => Value::Text(line.to_vec()),
            b'-' => Value::Error(String::from_utf8_lossy(line).into_owned()),
            b':' => Value::Int(integer(line)?),
            b'_' => Value::Nil,
            b'#' => Value::Int(i64::from(line == b"t")),
            b'$' => self.blob(line)?.map_or(Value::Nil, |text| Value::Text(text.to_vec())),
            // A verbatim string starts with three letters and a colon.
            b'=' => self
                .blob(line)?
                .map_or(Value::Nil, |text| Value::Text(text.get(4..).unwrap_or_default().to_vec())),
            b'!' => self
                .blob(line)?
                .map_or(Value::Nil, |text| Value::Error(String::from_utf8_lossy(text).into_owned())),
            b'*' | b'~' => self.list(line, 1, depth)?.map_or(Value::Nil, Value::List),
            b'%' => self.list(line, 2, depth)?.map_or(Value::Nil, Value::List),
            b'>' => self.list(line, 1, depth)?.map_or(Value::Nil, Value::Push),
            b'|' => {
                // Attributes annotate the next value, and are ignored. A chain of them recurses, so it counts as
                // nesting.
                self.list(line, 2, depth)?;
                self.value(depth + 1)?
            }
            _ => return Err(ParseError::Invalid("a reply starts with an unknown type byte")),
        })
    }

    fn line(&mut self) -> Result<&'a [u8], ParseError> {
        let rest = &self.bytes[self.at..];
        let end = match rest.iter().take(MAX_LINE_BYTES + 1).position(|byte| *byte == b'\r') {
            Some(end) => end,
            None if rest.len() > MAX_LINE_BYTES => {
                return Err(ParseError::Invalid("a line of a reply is too long"));
            }
            None => return Err(ParseError::Incomplete),
        };
        match rest.get(end + 1) {
            None => Err(ParseError::Incomplete),
            Some(b'\n') => {
                self.at += end + 2;
                Ok(&rest[..end])
            }
            Some(_) => Err(ParseError::Invalid("a line of a reply does not end with CRLF")),
        }
    }

    fn blob(&mut self, line: &[u8]) -> Result<Option<&'a [u8]>, ParseError> {
        let Some(length) = length(line, MAX_STRING_BYTES)? else { return Ok(None) };
        let rest = &self.bytes[self.at..];
        if rest.len() < length + 2 {
            return Err(ParseError::Incomplete);
        }
        if &rest[length..length + 2] != b"\r\n" {
            return Err(ParseError::Invalid("a string in a reply does not end with CRLF"));
        }
        self.at += length + 2;
        Ok(Some(&rest[..length]))
    }

    fn list(
        &mut self,
        line: &[u8],
        values_per_element: usize,
        depth: usize,
    ) -> Result<Option<Vec<Value>>, ParseError> {
        let Some(count) = length(line, MAX_ELEMENTS)? else { return Ok(None) };
        let mut items = Vec::with_capacity((count * values_per_element).min(64));
        for _ in 0..count * values_per_element {
            items.push(self.value(depth + 1)?);
        }
        Ok(Some(items))
    }
}

fn integer(line: &[u8]) -> Result<i64, ParseError> {
    let text = std::str::from_utf8(line).ok();
    text.and_then(|text| text.parse().ok()).ok_or(ParseError::Invalid("a reply contains an invalid integer"))
}

fn length(line: &[u8], max: usize) -> Result<Option<usize>, ParseError> {
    match integer(line)? {
        -1 => Ok(None),
        number => match usize::try_from(number) {
            Ok(length) if length <= max => Ok(Some(length)),
            _ => Err(ParseError::Invalid("a length in a reply is out of bounds")),
        },
    }
}

/// Returns a field of an `INFO` reply.
pub(super) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_all(bytes: &[u8], step: usize) -> Vec<Value> {
        let mut incoming = Incoming::new();
        let mut values = Vec::new();
        for chunk in bytes.chunks(step) {
            incoming.space()[..chunk.len()].copy_from_slice(chunk);
            incoming.filled(chunk.len());
            while let Some(value) = incoming.next().unwrap() {
                values.push(value);
            }
        }
        values
    }

    #[test]
    fn golden_commands() {
        let mut encoder = Encoder::default();
        encoder.command(3).word(b"SET").parts(&[b"a", b"", b"bc"]).number(30_000);
        assert_eq!(encoder.into_bytes(), b"*3\r\n$3\r\nSET\r\n$3\r\nabc\r\n$5\r\n30000\r\n");
        let mut space = [0; 20];
        assert_eq!(decimal(0, &mut space), b"0");
        assert_eq!(decimal(u64::MAX, &mut space), b"18446744073709551615");
    }

    #[test]
    fn values_are_the_same_however_the_bytes_were_cut() {
        let bytes = b"+OK\r\n$-1\r\n_\r\n:-7\r\n$4\r\na\r\nb\r\n*2\r\n:1\r\n*0\r\n-ERR no\r\n\
            >3\r\n$7\r\nmessage\r\n$1\r\nc\r\n$0\r\n\r\n%1\r\n+a\r\n#t\r\n|1\r\n+x\r\n:9\r\n=7\r\ntxt:abc\r\n!5\r\nERR x\r\n";
        let text = |text: &str| Value::Text(text.as_bytes().to_vec());
        let expected = vec![
            Value::Ok,
            Value::Nil,
            Value::Nil,
            Value::Int(-7),
            text("a\r\nb"),
            Value::List(vec![Value::Int(1), Value::List(vec![])]),
            Value::Error("ERR no".into()),
            Value::Push(vec![text("message"), text("c"), text("")]),
            Value::List(vec![text("a"), Value::Int(1)]),
            text("abc"),
            Value::Error("ERR x".into()),
        ];
        for step in 1..bytes.len() {
            assert_eq!(parse_all(bytes, step), expected, "cut every {step}");
        }
    }

    #[test]
    fn a_large_answer_fits() {
        let mut bytes = format!("${}\r\n", 3 << 20).into_bytes();
        bytes.extend(std::iter::repeat_n(b'x', 3 << 20));
        bytes.extend(b"\r\n:1\r\n");
        let values = parse_all(&bytes, 9_000);
        assert_eq!(values[0].text().unwrap().len(), 3 << 20);
        assert_eq!(values[1], Value::Int(1));
    }
}
