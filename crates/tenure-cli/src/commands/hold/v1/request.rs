//! The request lines of `tenure hold --many`.
//!
//! The fuzz target compiles this file on its own, so it must not import anything from the rest of the command.

use std::io::{self, BufRead, Read};

use serde::Deserialize;
use serde_json::Value;

/// The longest request, without its line ending.
pub(crate) const MAX_REQUEST_BYTES: usize = 64 * 1024;

/// A valid request. Its `id` is a number or a string, which every event of the lock repeats.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// Acquire a lock, with the arguments of `tenure hold`.
    Hold { id: Value, arguments: Vec<String> },
    /// Release the lock, or stop waiting for it.
    Release { id: Value },
}

/// Why a line is not a valid request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    /// The request's id, if it could be read.
    pub(crate) id: Option<Value>,
    pub(crate) reason: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    id: Value,
    #[serde(default)]
    hold: Option<Vec<String>>,
    #[serde(default)]
    release: bool,
}

/// Reads requests until the input ends. Each line that is not blank gives exactly one item.
pub(crate) struct Requests<R> {
    input: R,
    /// The last line was rejected for its length, and its rest must be skipped.
    is_inside_a_long_line: bool,
}

impl<R: BufRead> Requests<R> {
    pub(crate) fn new(input: R) -> Requests<R> {
        Requests { input, is_inside_a_long_line: false }
    }

    /// Reads at most one byte more than a request may have. The line is empty at the end of the input.
    fn read_line(&mut self) -> io::Result<Vec<u8>> {
        if std::mem::take(&mut self.is_inside_a_long_line) {
            self.input.skip_until(b'\n')?;
        }
        let mut line = Vec::new();
        self.input.by_ref().take(MAX_REQUEST_BYTES as u64 + 1).read_until(b'\n', &mut line)?;
        Ok(line)
    }
}

impl<R: BufRead> Iterator for Requests<R> {
    type Item = Result<Request, Rejection>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let line = self.read_line().ok().filter(|line| !line.is_empty())?;
            if line.len() > MAX_REQUEST_BYTES && !line.ends_with(b"\n") {
                self.is_inside_a_long_line = true;
                let reason = format!(
                    "a request must not be longer than {MAX_REQUEST_BYTES} bytes; the line was skipped"
                );
                return Some(Err(Rejection { id: None, reason }));
            }
            let text = String::from_utf8_lossy(&line);
            if !text.trim().is_empty() {
                return Some(parse(&text));
            }
        }
    }
}

fn parse(line: &str) -> Result<Request, Rejection> {
    let Fields { id, hold, release } = serde_json::from_str(line)
        .map_err(|error| Rejection { id: None, reason: format!("invalid request: {error}") })?;
    if !matches!(id, Value::String(_) | Value::Number(_)) {
        return Err(Rejection { id: None, reason: "the id must be a number or a string".to_owned() });
    }
    match hold {
        None if release => Ok(Request::Release { id }),
        Some(arguments) if !release => Ok(Request::Hold { id, arguments }),
        _ => {
            let reason = "a request must have either \"hold\" or \"release\": true".to_owned();
            Err(Rejection { id: Some(id), reason })
        }
    }
}

/// Panics unless the lines of `data` are read independently of each other and of the size of the reads.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(data: &[u8]) {
    let whole: Vec<_> = Requests::new(data).collect();
    let in_pieces: Vec<_> = Requests::new(io::BufReader::with_capacity(7, data)).collect();
    assert_eq!(whole, in_pieces);
    let mut line_by_line = Vec::new();
    for line in data.split_inclusive(|byte| *byte == b'\n') {
        let items: Vec<_> = Requests::new(line).collect();
        assert!(items.len() <= 1, "one line gave {} results", items.len());
        line_by_line.extend(items);
    }
    assert_eq!(whole, line_by_line);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use serde_json::json;

    use super::*;

    fn piece() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            8 => proptest::collection::vec(any::<u8>(), 0..20),
            8 => Just(b"\n".to_vec()),
            8 => Just(br#"{"id":1,"hold":["k"]}"#.to_vec()),
            8 => Just(br#"{"id":"a","release":true}"#.to_vec()),
            1 => (MAX_REQUEST_BYTES - 30..MAX_REQUEST_BYTES + 30).prop_map(|length| vec![b' '; length]),
            1 => Just(vec![b'['; 1000]),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_line_affects_another(pieces in proptest::collection::vec(piece(), 0..12)) {
            fuzz(&pieces.concat());
        }

        #[test]
        fn any_arguments_arrive_unchanged(id in any::<String>(), arguments in any::<Vec<String>>()) {
            let line = format!("{}\r\n", json!({"id": id, "hold": arguments}));
            let read: Vec<_> = Requests::new(line.as_bytes()).collect();
            prop_assert_eq!(read, [Ok(Request::Hold { id: json!(id), arguments })]);
        }
    }
}
