//! As much of PostgreSQL's protocol as the simulator needs, and a blocking connection that speaks it.

use std::io::{self, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;

use tenure_lab::patience::HANG;

use crate::wire::store::Direction;

/// The request that only makes the server report that it is ready.
pub(super) const SYNC: &[u8] = b"S\0\0\0\x04";
pub(super) const TERMINATE: u8 = b'X';
pub(super) const NOTIFICATION: u8 = b'A';
const QUERY: u8 = b'Q';
const READY: u8 = b'Z';
const ERROR: u8 = b'E';
const ROW: u8 = b'D';
const HEADER_BYTES: usize = 5;

/// Whether a request is the first of its connection. That one has no type, and starts with its length, whose first byte
/// is 0.
pub(super) fn is_startup(request: &[u8]) -> bool {
    request.first() == Some(&0)
}

fn number_at(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(i32::from_be_bytes(*bytes.get(at..)?.first_chunk()?)).ok()
}

/// Returns the complete messages at the start of `bytes`.
fn messages(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = if is_startup(bytes) { number_at(bytes, 0)? } else { number_at(bytes, 1)? + 1 };
        bytes.split_off(..length)
    })
}

/// Returns the length of the messages up to the first one after which the server replies or closes.
pub(super) fn request_length(bytes: &[u8]) -> Option<usize> {
    let mut length = 0;
    messages(bytes).find_map(|message| {
        length += message.len();
        (is_startup(message) || message == SYNC || matches!(message[0], QUERY | TERMINATE)).then_some(length)
    })
}

/// Returns the columns of a row. A null is empty.
fn columns(row: &[u8]) -> Vec<&[u8]> {
    let mut columns = Vec::new();
    let mut at = HEADER_BYTES + 2;
    while at < row.len() {
        let length = number_at(row, at).unwrap_or(0);
        columns.push(&row[at + 4..at + 4 + length]);
        at += 4 + length;
    }
    columns
}

/// Returns the strings of a message, after `skipped` bytes of its body.
fn strings(message: &[u8], skipped: usize) -> impl Iterator<Item = String> {
    message[HEADER_BYTES + skipped..]
        .split(|byte| *byte == 0)
        .map(|text| String::from_utf8_lossy(text).into_owned())
}

/// Describes messages, without process IDs and the names of prepared statements.
pub(super) fn describe(direction: Direction, bytes: &[u8]) -> String {
    let described = messages(bytes).filter_map(|message| match (direction, message[0]) {
        (Direction::ToServer, 0) => Some("startup".to_owned()),
        (Direction::ToServer, QUERY) => strings(message, 0).next().map(|sql| format!("{sql:.120}")),
        (Direction::ToServer, b'P') => strings(message, 0).nth(1).map(|sql| format!("parse {sql:.40}")),
        (Direction::ToServer, b'E') => Some("execute".to_owned()),
        (Direction::ToServer, b'S') => Some("sync".to_owned()),
        (Direction::ToServer, TERMINATE) => Some("terminate".to_owned()),
        (Direction::ToClient, NOTIFICATION) => {
            strings(message, 4).nth(1).map(|text| format!("notify {text}"))
        }
        (Direction::ToClient, ERROR) => {
            strings(message, 0).find_map(|field| Some(format!("error {}", field.strip_prefix('C')?)))
        }
        (Direction::ToClient, ROW) => Some(format!(
            "[{}]",
            columns(message).into_iter().map(describe_column).collect::<Vec<_>>().join(" ")
        )),
        (Direction::ToClient, READY) => Some("ready".to_owned()),
        _ => None,
    });
    described.collect::<Vec<_>>().join("; ")
}

/// Shows a binary column if it looks like a number.
fn describe_column(column: &[u8]) -> String {
    match column {
        [] => "null".to_owned(),
        [0, ..] if column.len() <= 8 => {
            column.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)).to_string()
        }
        _ => "_".to_owned(),
    }
}

/// A connection to a server process.
pub(super) struct Backend {
    stream: BufReader<UnixStream>,
    /// The server's reply to the login.
    pub(super) greeting: Vec<u8>,
}

impl Backend {
    /// Logs in as the superuser, whom the server trusts on its Unix socket.
    pub(super) fn open(socket: &Path, database: &str) -> io::Result<Backend> {
        let stream = UnixStream::connect(socket)?;
        stream.set_read_timeout(Some(HANG))?;
        let mut backend = Backend { stream: BufReader::new(stream), greeting: Vec::new() };
        let startup = with_length(format!("\0\x03\0\0user\0postgres\0database\0{database}\0\0").as_bytes())?;
        backend.greeting = backend.exchange(&startup)?.concat();
        Ok(backend)
    }

    /// Sends a request, and returns the server's messages until it is ready again.
    pub(super) fn exchange(&mut self, request: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        self.stream.get_mut().write_all(request)?;
        let mut replies = Vec::new();
        loop {
            let mut message = vec![0; HEADER_BYTES];
            self.stream.read_exact(&mut message)?;
            message.resize(number_at(&message, 1).ok_or(io::ErrorKind::InvalidData)? + 1, 0);
            self.stream.read_exact(&mut message[HEADER_BYTES..])?;
            let is_last = message[0] == READY;
            replies.push(message);
            if is_last {
                return Ok(replies);
            }
        }
    }

    /// Runs statements of the simulator, and returns their rows as text.
    pub(super) fn query(&mut self, sql: &str) -> io::Result<Vec<Vec<String>>> {
        let request = [vec![QUERY], with_length(format!("{sql}\0").as_bytes())?].concat();
        let replies = self.exchange(&request)?;
        if let Some(error) = replies.iter().find(|message| message[0] == ERROR) {
            return Err(io::Error::other(format!(
                "{sql}: {}",
                strings(error, 0).collect::<Vec<_>>().join(" ")
            )));
        }
        let text = |column| String::from_utf8_lossy(column).into_owned();
        let rows = replies.iter().filter(|message| message[0] == ROW);
        Ok(rows.map(|row| columns(row).into_iter().map(text).collect()).collect())
    }
}

fn with_length(body: &[u8]) -> io::Result<Vec<u8>> {
    let length = i32::try_from(body.len() + 4).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes(), body].concat())
}
