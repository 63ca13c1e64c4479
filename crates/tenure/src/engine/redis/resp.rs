//! How one speaks with a Redis server: the protocol RESP3, the socket it travels over, and the checks after connecting.
//!
//! Own code, because the stock client's pipelines cost half of the reachable speed; RESP3 (`HELLO 3`),
//! so that pushes and replies share a connection and their order is the server's.

use std::error::Error as _;
use std::fmt;
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream, tcp, unix};
#[cfg(feature = "redis")]
use tokio_rustls::client::TlsStream;

use super::lock::{self, RAISE, Script, VOTE_OPEN, VOTE_RELEASE, VOTE_RENEW};
use super::options::{Opening, Options};
use super::{Credentials, ENGINE};
use crate::engine::dial::dial;
#[cfg(feature = "redis")]
use crate::engine::tls;
use crate::error::{Error, ErrorKind, Result};

/// Larger lengths in a reply are refused as nonsense.
const LONGEST_TEXT: usize = 256 << 20;
/// More elements in one aggregate are refused as nonsense.
const MOST_ELEMENTS: usize = 1 << 20;
/// Deeper nesting is refused as nonsense.
const DEEPEST: usize = 8;
/// The oldest server that has all that is needed: for one alone, for one that votes, for a node of a cluster.
const OLDEST_SERVER: (u32, u32) = (6, 0);
const OLDEST_VOTER: (u32, u32) = (6, 2);
const OLDEST_NODE: (u32, u32) = (7, 0);

/// A counter that was raised to a server's clock is above this since 2001. The scripts say the same.
const LOWEST_NUMBER: u64 = 1_000_000_000_000_000;

/// A value in a reply.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Value {
    Nil,
    /// `+OK`, by far the most frequent status.
    Ok,
    Int(i64),
    /// A string of any kind.
    Text(Vec<u8>),
    /// An array, a set, or a map as keys and values in turn.
    List(Vec<Value>),
    /// What the server refused, starting with its code.
    Error(String),
    /// A message that is no reply.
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
    /// The string, if it is one.
    pub(super) fn text(&self) -> Option<&[u8]> {
        match self {
            Value::Text(text) => Some(text),
            Value::Ok => Some(b"OK"),
            _ => None,
        }
    }

    /// The string, if it is one, for people.
    pub(super) fn lossy(&self) -> String {
        String::from_utf8_lossy(self.text().unwrap_or_default()).into_owned()
    }

    /// The parts of an answer that must have some.
    pub(super) fn list(&self) -> Result<&[Value]> {
        match self {
            Value::List(items) => Ok(items),
            Value::Error(text) => Err(refusal(text)),
            other => Err(unexpected(std::slice::from_ref(other))),
        }
    }

    /// The number, if it is one that is not negative.
    pub(super) fn count(&self) -> Option<u64> {
        match self {
            Value::Int(n) => u64::try_from(*n).ok(),
            _ => None,
        }
    }
}

/// A command.
pub(super) fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut out = Encoder::default();
    out.command(words.len());
    for word in words {
        out.word(word);
    }
    out.into_bytes()
}

/// Writes commands one behind the other.
#[derive(Default)]
pub(super) struct Encoder(Vec<u8>);

impl Encoder {
    pub(super) fn with_capacity(bytes: usize) -> Encoder {
        Encoder(Vec::with_capacity(bytes))
    }

    /// Begins a command of so many words, its name included.
    pub(super) fn command(&mut self, words: usize) -> &mut Encoder {
        self.head(b'*', words as u64)
    }

    pub(super) fn word(&mut self, word: &[u8]) -> &mut Encoder {
        self.head(b'$', word.len() as u64);
        self.0.extend_from_slice(word);
        self.end()
    }

    /// A word that consists of parts, written without joining them first.
    pub(super) fn parts(&mut self, parts: &[&[u8]]) -> &mut Encoder {
        self.head(b'$', parts.iter().map(|part| part.len() as u64).sum());
        for part in parts {
            self.0.extend_from_slice(part);
        }
        self.end()
    }

    pub(super) fn number(&mut self, number: u64) -> &mut Encoder {
        let mut digits = [0; 20];
        let digits = decimal(number, &mut digits);
        self.word(digits)
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Bytes that are encoded already.
    pub(super) fn raw(&mut self, bytes: &[u8]) -> &mut Encoder {
        self.0.extend_from_slice(bytes);
        self
    }

    fn head(&mut self, mark: u8, number: u64) -> &mut Encoder {
        self.0.push(mark);
        let mut digits = [0; 20];
        self.0.extend_from_slice(decimal(number, &mut digits));
        self.end()
    }

    fn end(&mut self) -> &mut Encoder {
        self.0.extend_from_slice(b"\r\n");
        self
    }
}

/// The decimal digits of a number, without going through the formatting machinery.
pub(super) fn decimal(mut number: u64, space: &mut [u8; 20]) -> &[u8] {
    let mut at = space.len();
    loop {
        at -= 1;
        // A digit always fits.
        #[allow(clippy::cast_possible_truncation)]
        let digit = (number % 10) as u8;
        space[at] = b'0' + digit;
        number /= 10;
        if number == 0 {
            return &space[at..];
        }
    }
}

/// Bytes that arrived and were not understood yet.
pub(super) struct Incoming {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
}

impl Incoming {
    const SPACE: usize = 64 << 10;

    pub(super) fn new() -> Incoming {
        Incoming { bytes: vec![0; Incoming::SPACE], start: 0, end: 0 }
    }

    /// Where the next bytes are to be put. Never empty.
    pub(super) fn space(&mut self) -> &mut [u8] {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
            // A large answer must not keep its memory for ever.
            if self.bytes.len() > 16 * Incoming::SPACE {
                self.bytes = vec![0; Incoming::SPACE];
            }
        }
        if self.bytes.len() - self.end < Incoming::SPACE / 4 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
            if self.bytes.len() - self.end < Incoming::SPACE / 2 {
                let larger = self.bytes.len() * 2;
                self.bytes.resize(larger, 0);
            }
        }
        &mut self.bytes[self.end..]
    }

    /// So many bytes were put there.
    pub(super) fn filled(&mut self, count: usize) {
        self.end += count;
    }

    /// The next value; `None` if its end has not arrived. An error if the peer does not speak this protocol.
    pub(super) fn next(&mut self) -> Result<Option<Value>, &'static str> {
        let mut parser = Parser { bytes: &self.bytes[self.start..self.end], at: 0 };
        match parser.value(0) {
            Ok(value) => {
                self.start += parser.at;
                Ok(Some(value))
            }
            Err(Stop::Incomplete) => Ok(None),
            Err(Stop::Nonsense(why)) => Err(why),
        }
    }
}

enum Stop {
    Incomplete,
    Nonsense(&'static str),
}

struct Parser<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Parser<'a> {
    fn value(&mut self, depth: usize) -> Result<Value, Stop> {
        if depth > DEEPEST {
            return Err(Stop::Nonsense("a reply is nested too deeply"));
        }
        let mark = *self.bytes.get(self.at).ok_or(Stop::Incomplete)?;
        self.at += 1;
        let line = self.line()?;
        Ok(match mark {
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
                // Attributes say something about the value that follows; none matters here.
                self.list(line, 2, depth)?;
                self.value(depth)?
            }
            _ => return Err(Stop::Nonsense("a reply starts with an unknown mark")),
        })
    }

    fn line(&mut self) -> Result<&'a [u8], Stop> {
        let rest = &self.bytes[self.at..];
        let end = rest.iter().position(|byte| *byte == b'\r').ok_or(Stop::Incomplete)?;
        match rest.get(end + 1) {
            None => Err(Stop::Incomplete),
            Some(b'\n') => {
                self.at += end + 2;
                Ok(&rest[..end])
            }
            Some(_) => Err(Stop::Nonsense("a line of a reply does not end as it should")),
        }
    }

    fn blob(&mut self, line: &[u8]) -> Result<Option<&'a [u8]>, Stop> {
        let Some(length) = length(line, LONGEST_TEXT)? else { return Ok(None) };
        let rest = &self.bytes[self.at..];
        if rest.len() < length + 2 {
            return Err(Stop::Incomplete);
        }
        if &rest[length..length + 2] != b"\r\n" {
            return Err(Stop::Nonsense("a string of a reply does not end as it should"));
        }
        self.at += length + 2;
        Ok(Some(&rest[..length]))
    }

    fn list(&mut self, line: &[u8], each: usize, depth: usize) -> Result<Option<Vec<Value>>, Stop> {
        let Some(count) = length(line, MOST_ELEMENTS)? else { return Ok(None) };
        let mut items = Vec::with_capacity((count * each).min(64));
        for _ in 0..count * each {
            items.push(self.value(depth + 1)?);
        }
        Ok(Some(items))
    }
}

fn integer(line: &[u8]) -> Result<i64, Stop> {
    let text = std::str::from_utf8(line).ok();
    text.and_then(|text| text.parse().ok()).ok_or(Stop::Nonsense("a number of a reply is none"))
}

fn length(line: &[u8], most: usize) -> Result<Option<usize>, Stop> {
    match integer(line)? {
        -1 => Ok(None),
        number => match usize::try_from(number) {
            Ok(length) if length <= most => Ok(Some(length)),
            _ => Err(Stop::Nonsense("a length in a reply is out of bounds")),
        },
    }
}

/// An error for an answer that has another shape than what was asked for.
pub(super) fn unexpected(replies: &[Value]) -> Error {
    // Replies may hold others' values: only their shape is told.
    let shape: Vec<&str> = replies
        .iter()
        .map(|reply| match reply {
            Value::Nil => "nil",
            Value::Ok => "OK",
            Value::Int(_) => "number",
            Value::Text(_) => "text",
            Value::List(_) => "list",
            Value::Error(_) => "error",
            Value::Push(_) => "push",
        })
        .collect();
    Error::new(ErrorKind::Internal, format!("the server answered {}", shape.join(", "))).maybe()
}

/// What a node of a cluster says when it is not the one to ask now: the source of an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Elsewhere {
    /// Another one has the slot. Without a host it is that of the node which said so.
    Moved { host: String, port: u16 },
    /// It will turn out soon: the slot is on its way, the node starts, or another one takes its place.
    Soon,
}

impl fmt::Display for Elsewhere {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Elsewhere::Moved { host, port } => write!(f, "{host}:{port} has the slot"),
            Elsewhere::Soon => f.write_str("another node may have the slot soon"),
        }
    }
}

impl std::error::Error for Elsewhere {}

impl Elsewhere {
    /// Whether an error says this.
    pub(super) fn told_by(error: &Error) -> Option<&Elsewhere> {
        error.source()?.downcast_ref()
    }

    fn read(text: &str) -> Option<Elsewhere> {
        let (code, rest) = text.split_once(' ')?;
        match code {
            "MOVED" => {
                let (host, port) = rest.split_once(' ')?.1.rsplit_once(':')?;
                Some(Elsewhere::Moved { host: host.to_owned(), port: port.trim().parse().ok()? })
            }
            "ASK" | "TRYAGAIN" | "CLUSTERDOWN" | "LOADING" | "MASTERDOWN" | "READONLY" => {
                Some(Elsewhere::Soon)
            }
            _ => None,
        }
    }
}

/// An error for a refusal of the server. In a refusal nothing took effect, except where a script
/// stopped for a reason that is not known here.
pub(super) fn refusal(text: &str) -> Error {
    let error = refused(text);
    match Elsewhere::read(text) {
        Some(elsewhere) => error.source_error(elsewhere),
        None => error,
    }
}

fn refused(text: &str) -> Error {
    if text.starts_with("UNBLOCKED") {
        let what = "the server is becoming a replica: it broke off what it was asked";
        return Error::new(ErrorKind::Unavailable, what).maybe().advice("try again shortly");
    }
    if let Some((_, command)) = text.split_once("unknown command ") {
        // Up to 6.2 in other quotes.
        let command = command.split(['\'', '`']).nth(1).unwrap_or_default().escape_debug();
        return Error::new(ErrorKind::Unsupported, format!("the server has no command {command}"))
            .advice("locks need it: let it be used (rename-command in the server's settings)");
    }
    if text.contains("DB index") {
        return Error::new(ErrorKind::Invalid, "the server has no database of that number")
            .advice("say a smaller one; unless its settings say more it has 0 to 15");
    }
    let known = text.split(|c: char| !c.is_ascii_uppercase()).find_map(known);
    let cannot_run = ["can't run this command", "can't access", "can't publish", "ACL failure in script"]
        .iter()
        .any(|it| text.contains(it));
    let (kind, advice) = match known {
        Some(found) => found,
        None if cannot_run => (ErrorKind::Denied, GRANT),
        None => {
            return Error::new(ErrorKind::Internal, format!("the server refused: {}", text.escape_debug()))
                .maybe();
        }
    };
    let error = Error::new(kind, format!("the server refused: {}", text.escape_debug()));
    if advice.is_empty() { error } else { error.advice(advice) }
}

const NO_TLS: &str =
    "check host and port; if it is not for TLS, write redis://, redis+cluster:// or redlock://";
const PERHAPS_TLS: &str =
    "check host and port; if it is for TLS, write rediss://, rediss+cluster:// or redlocks://";
const GRANT: &str = "give the user the rights named in docs/engines/redis.md, cluster.md or redlock.md";

fn known(code: &str) -> Option<(ErrorKind, &'static str)> {
    Some(match code {
        "NOAUTH" | "WRONGPASS" => (ErrorKind::Denied, "check user and password"),
        "NOPERM" => (ErrorKind::Denied, GRANT),
        "DENIED" => (ErrorKind::Denied, "the server is in protected mode: set a password or bind an address"),
        "LOADING" | "BUSY" | "MASTERDOWN" | "CLUSTERDOWN" | "TRYAGAIN" | "UNKILLABLE" => {
            (ErrorKind::Unavailable, "try again shortly")
        }
        "MISCONF" => (ErrorKind::Unavailable, "the server cannot save its data: see its log"),
        "OOM" => (ErrorKind::Unavailable, "the server is out of memory"),
        "READONLY" => (ErrorKind::Unavailable, "this is a replica: connect to the primary"),
        "NOREPLICAS" => (ErrorKind::Unavailable, "the server has too few replicas to accept writes"),
        "WRONGTYPE" => (ErrorKind::NotALock, "the key was left alone"),
        "MOVED" | "ASK" => {
            (ErrorKind::Unsupported, "this is a node of a cluster: connect by redis+cluster://")
        }
        "CROSSSLOT" => (
            ErrorKind::Unsupported,
            "the keys are in several shards: connect by redis+cluster://, or, behind a proxy, add prefix={app} to the URL",
        ),
        _ => return None,
    })
}

/// Whether a server that took writes when the socket was made takes none any more: it was made a replica.
pub(super) fn is_demoted(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.contains("READONLY"))
}

/// Whether the server does not know a script by its hash, so that nothing was run.
pub(super) fn is_no_script(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with("NOSCRIPT"))
}

/// Opens a socket to a host and port, in the way of whoever uses this library.
pub(super) type Dial = Arc<dyn Fn(String, u16) -> Dialing + Send + Sync>;
pub(super) type Dialing = Pin<Box<dyn Future<Output = io::Result<TcpStream>> + Send>>;

/// The side of a socket that is read, with what arrived on it and was not taken yet.
pub(super) struct Reader {
    stream: Box<dyn AsyncRead + Unpin + Send>,
    pub(super) incoming: Incoming,
    /// To shut it down: a caller may be writing when the socket is given up.
    socket: Option<OwnedFd>,
}

/// From now on nothing more gets through, not even from a caller that was stopped before its write: its
/// request is being undone.
impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(socket) = &self.socket {
            let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
        }
    }
}

impl Reader {
    fn new(stream: impl AsyncRead + Unpin + Send + 'static, socket: Option<OwnedFd>) -> Reader {
        Reader { stream: Box::new(stream), incoming: Incoming::new(), socket }
    }

    /// Reads what there is; an error at the end of the socket.
    pub(super) fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut space = ReadBuf::new(self.incoming.space());
        ready!(Pin::new(&mut *self.stream).poll_read(cx, &mut space))?;
        let count = space.filled().len();
        self.incoming.filled(count);
        Poll::Ready(if count == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) })
    }
}

/// The side of a socket that is written.
pub(super) enum Writer {
    Plain(tcp::OwnedWriteHalf),
    Local(unix::OwnedWriteHalf),
    #[cfg(feature = "redis")]
    Tls(Box<tokio::io::WriteHalf<TlsStream<TcpStream>>>),
}

impl Writer {
    /// Whether [`write_now`](Writer::write_now) may do.
    pub(super) fn takes_at_once(&self) -> bool {
        matches!(self, Writer::Plain(_) | Writer::Local(_))
    }

    /// Writes without waiting, on any thread.
    pub(super) fn write_now(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Writer::Plain(stream) => stream.try_write(bytes),
            Writer::Local(stream) => stream.try_write(bytes),
            #[cfg(feature = "redis")]
            Writer::Tls(_) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    pub(super) fn stream(&mut self) -> Pin<&mut (dyn AsyncWrite + Unpin + Send)> {
        match self {
            Writer::Plain(stream) => Pin::new(stream),
            Writer::Local(stream) => Pin::new(stream),
            #[cfg(feature = "redis")]
            Writer::Tls(stream) => Pin::new(stream),
        }
    }
}

fn broken(options: &Options) -> impl FnOnce(io::Error) -> Error {
    let what = format!("{} cannot be reached: ", options.place());
    let where_it_is = if options.socket.is_some() { "the path" } else { "host and port" };
    move |error| {
        #[cfg(feature = "redis")]
        if let Some(refused) = tls::refused(&error.to_string()) {
            return refused.prefixed(&what);
        }
        Error::new(ErrorKind::Unavailable, format!("{what}{error}"))
            .advice(format!("check {where_it_is}, and that the server runs"))
            .source_error(error)
    }
}

/// A socket to the server. Nothing was said on it yet.
pub(super) async fn open(options: &Options) -> Result<(Reader, Writer)> {
    if let Some(path) = &options.socket {
        return open_local(options, path).await;
    }
    #[cfg(feature = "redis")]
    if let Some(config) = &options.tls {
        return open_secure(options, config.clone().into()).await;
    }
    let stream = dialled(options).await?;
    let socket = stream.as_fd().try_clone_to_owned().map_err(broken(options))?;
    let (reader, writer) = stream.into_split();
    Ok((Reader::new(reader, Some(socket)), Writer::Plain(writer)))
}

#[cfg(feature = "redis")]
async fn open_secure(options: &Options, connector: tokio_rustls::TlsConnector) -> Result<(Reader, Writer)> {
    let mut names = options.server_names()?.into_iter().peekable();
    let stream = loop {
        let Some(name) = names.next() else {
            return Err(Error::new(ErrorKind::Internal, "no name is left to verify"));
        };
        match connector.connect(name, dialled(options).await?).await {
            Ok(stream) => break stream,
            Err(error) if tls::is_of_another_name(&error) && names.peek().is_some() => {}
            Err(error) => {
                return Err(match broken(options)(error) {
                    refused if refused.kind() == ErrorKind::Denied => refused,
                    error => error.advice(NO_TLS),
                });
            }
        }
    };
    let (reader, writer) = tokio::io::split(stream);
    // There only the connection's task writes.
    Ok((Reader::new(reader, None), Writer::Tls(Box::new(writer))))
}

async fn dialled(options: &Options) -> Result<TcpStream> {
    let stream = match &options.dial {
        Some(dial) => dial(options.host.clone(), options.port).await,
        None => dial(&options.host, options.port).await,
    };
    let stream = stream.map_err(broken(options))?;
    stream.set_nodelay(true).map_err(broken(options))?;
    Ok(stream)
}

/// A socket to a server of this machine.
async fn open_local(options: &Options, path: &Path) -> Result<(Reader, Writer)> {
    if options.tls.is_some() {
        return Err(Error::new(ErrorKind::Invalid, "a socket on this machine has no TLS"));
    }
    let stream = UnixStream::connect(path).await.map_err(|error| no_socket(options, path, error))?;
    let socket = stream.as_fd().try_clone_to_owned().map_err(broken(options))?;
    let (reader, writer) = stream.into_split();
    Ok((Reader::new(reader, Some(socket)), Writer::Local(writer)))
}

fn no_socket(options: &Options, path: &Path, error: io::Error) -> Error {
    let shown = path.display();
    let (kind, what, advice) = match error.kind() {
        io::ErrorKind::PermissionDenied => (
            ErrorKind::Denied,
            format!("{shown} may not be opened: {error}"),
            "let this user enter its folder and write to it (unixsocketperm)",
        ),
        io::ErrorKind::InvalidInput => (
            ErrorKind::Invalid,
            format!("{shown} cannot be a socket's path: {error}"),
            "choose a shorter path",
        ),
        // The system says of a file what it says of a socket that nobody listens on.
        io::ErrorKind::ConnectionRefused if !is_socket(path) => {
            (ErrorKind::Invalid, format!("{shown} is not a socket"), "name the server's unixsocket")
        }
        _ => return broken(options)(error),
    };
    Error::new(kind, what).advice(advice).source_error(error)
}

fn is_socket(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|about| about.file_type().is_socket())
}

/// A socket that passed its checks.
pub(super) struct Established {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
    /// The counter of tokens at its beginning: a number not above it is no grant (R6).
    pub(super) floor: u64,
    /// Which server it leads to.
    pub(super) server: Server,
    /// Messages that came during the checks.
    pub(super) early: Vec<Value>,
}

/// Which server a socket leads to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Server {
    /// Another one after each start.
    pub(super) run_id: String,
    /// The configuration by which sentinels named it. They count them: one more for each fail-over.
    pub(super) epoch: Option<u64>,
    /// Its reign, on a cluster: see [`reign_in`].
    pub(super) reign: Option<u64>,
}

/// As it stands beside the counter of tokens. One that is promoted a second time may have missed what the one between
/// gave out, while its run id is the same.
impl fmt::Display for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.run_id)?;
        self.epoch.map_or(Ok(()), |epoch| write!(f, ":{epoch}"))
    }
}

/// Connects `within` that time, logs in, subscribes to `channel` if there is one, checks rights.
pub(super) async fn establish(
    options: &Options,
    channel: Option<&[u8]>,
    within: Duration,
) -> Result<Established> {
    let late = || {
        let what = format!("{} did not answer within {within:?}", options.place());
        let check = match (&options.socket, &options.tls) {
            (Some(_), _) => "check the path, and that the server runs",
            (None, Some(_)) => NO_TLS,
            (None, None) => PERHAPS_TLS,
        };
        Error::new(ErrorKind::Unavailable, what).advice(check)
    };
    let result = tokio::time::timeout(within, async {
        let named = match &options.sentinels {
            Some(sentinels) => Some(sentinels.primary(options, within / 2).await?),
            None => None,
        };
        let at = named.map(|primary| options.at(primary));
        Dialog::open(at.as_ref().unwrap_or(options)).await?.check(channel).await
    });
    result.await.unwrap_or_else(|_| Err(late())).map_err(|error| error.engine(ENGINE).operation("connect"))
}

/// A socket that is logged in, where one question is asked at a time.
pub(super) struct Dialog<'a> {
    pub(super) options: &'a Options,
    reader: Reader,
    writer: Writer,
    /// Messages that came meanwhile.
    pub(super) early: Vec<Value>,
}

impl Dialog<'_> {
    pub(super) async fn open(options: &Options) -> Result<Dialog<'_>> {
        let (reader, writer) = open(options).await?;
        let mut dialog = Dialog { options, reader, writer, early: Vec::new() };
        dialog.hello().await?;
        Ok(dialog)
    }

    async fn check(mut self, channel: Option<&[u8]>) -> Result<Established> {
        let options = self.options;
        let info = self.info().await?;
        if options.database != 0 {
            let number = options.database.to_string();
            self.must("SELECT", &command(&[b"SELECT", number.as_bytes()])).await?;
        }
        let reign = match options.opening {
            Opening::Slots => Some(reign_in(&info)?),
            Opening::Count | Opening::Vote { .. } => None,
        };
        let server = Server { run_id: run_id_in(&info), epoch: options.epoch, reign };
        // Its names would be in several slots.
        if reign.is_none() && mode_in(&info) == Some("cluster") && !options.prefix.contains('{') {
            let what = format!("{} is a node of a cluster", options.place());
            return Err(Error::new(ErrorKind::Unsupported, what).advice("connect by redis+cluster://"));
        }
        if server.run_id.is_empty() && matches!(options.opening, Opening::Vote { .. }) {
            let what = "INFO does not tell the server's run id, by which it is known whether a server has forgotten something";
            return Err(Error::new(ErrorKind::Unsupported, what).advice("let servers of another make vote"));
        }
        // A sentinel may be behind: what it names must say of itself that it is the primary.
        if server.epoch.is_some() && !info.lines().any(|line| line == "role:master") {
            let what = format!("{}, which the sentinels name as the primary, is a replica", options.place());
            return Err(Error::new(ErrorKind::Unavailable, what).advice("try again shortly"));
        }
        warn_of_eviction(options, &info);
        if let Some(channel) = channel {
            self.subscribe(channel).await?;
            // All that the scripts use is tried, so that a missing right is named now and not under a lock.
            let probe = lock::probe(&options.prefix, &[&lock::counter(&options.prefix)], channel);
            probed(options, self.ask(&probe).await?)?;
            if options.min_replicas > 0 {
                self.may_wait().await?;
            }
        }
        let floor = match options.opening {
            Opening::Count => self.raise(&server).await?,
            Opening::Slots => LOWEST_NUMBER,
            Opening::Vote { silence, ahead } => self.open_vote(&server.run_id, silence, ahead).await?,
        };
        Ok(Established { reader: self.reader, writer: self.writer, floor, server, early: self.early })
    }

    async fn send(&mut self, command: &[u8]) -> Result<()> {
        let mut stream = self.writer.stream();
        let sending = async {
            stream.write_all(command).await?;
            stream.flush().await
        };
        sending.await.map_err(broken(self.options))
    }

    /// The next answer or message. Nothing is lost if the future is dropped.
    pub(super) async fn receive(&mut self) -> Result<Value> {
        loop {
            // A port for TLS answers with an alert.
            let next = self.reader.incoming.next().map_err(|_| {
                let what = format!("{} does not speak as Redis does", self.options.place());
                Error::new(ErrorKind::Invalid, what).advice(PERHAPS_TLS)
            })?;
            if let Some(value) = next {
                return Ok(value);
            }
            poll_fn(|cx| self.reader.poll_read(cx)).await.map_err(|error| {
                let error = broken(self.options)(error);
                match self.options.tls {
                    None if error.kind() == ErrorKind::Unavailable => error.advice(PERHAPS_TLS),
                    _ => error,
                }
            })?;
        }
    }

    pub(super) async fn ask(&mut self, command: &[u8]) -> Result<Value> {
        self.send(command).await?;
        loop {
            match self.receive().await? {
                push @ Value::Push(_) => self.early.push(push),
                reply => return Ok(reply),
            }
        }
    }

    /// Asks what the user must be allowed to ask.
    pub(super) async fn must(&mut self, name: &str, command: &[u8]) -> Result<Value> {
        let answer = self.ask(command).await?;
        needs(self.options, answer, name)
    }

    async fn hello(&mut self) -> Result<()> {
        let credentials = (self.options.credentials)();
        let mut hello: Vec<&[u8]> = vec![b"HELLO", b"3"];
        if let Some(it) = &credentials {
            let user = it.user.as_deref().unwrap_or("default");
            hello.extend([b"AUTH", user.as_bytes(), it.password.as_bytes()]);
        }
        hello.extend([&b"SETNAME"[..], b"tenure"]);
        match self.ask(&command(&hello)).await? {
            Value::Error(text) if text.starts_with("NOPROTO") || text.contains("unknown command") => {
                Err(Error::new(ErrorKind::Unsupported, "the server does not speak RESP3").advice(
                    "Redis 6.0 or newer is needed; a service may have it switched off for this database",
                ))
            }
            // Before the login the server says NOAUTH to a HELLO without one.
            Value::Error(text) if text.starts_with("NOAUTH") => {
                Err(Error::new(ErrorKind::Denied, "the server wants a password")
                    .advice("write it into the URL"))
            }
            Value::Error(text) if text.contains("max number of clients") => {
                Err(Error::new(ErrorKind::Unavailable, "the server has no connection left"))
            }
            // Some servers and proxies repeat the words of what they refuse.
            Value::Error(text) => Err(refusal(&hide(&text, credentials.as_ref()))),
            _ => Ok(()),
        }
    }

    /// What the server at the other end of this very socket says of itself, if it is no old one.
    async fn info(&mut self) -> Result<String> {
        let text = self.must("INFO", &command(&[b"INFO"])).await?.lossy();
        let version = field(&text, "redis_version").unwrap_or_default();
        let mut numbers = version.split('.').map(|part| part.parse::<u32>().unwrap_or(0));
        let (major, minor) = match self.options.opening {
            Opening::Count => OLDEST_SERVER,
            Opening::Vote { .. } => OLDEST_VOTER,
            Opening::Slots => OLDEST_NODE,
        };
        if (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < (major, minor) {
            let what = format!("the server's version is \"{}\"", version.escape_debug());
            return Err(Error::new(ErrorKind::Unsupported, what)
                .advice(format!("Redis {major}.{minor} or newer is needed")));
        }
        if mode_in(&text) == Some("sentinel") {
            let what = format!("{} is a Sentinel, which keeps no locks", self.options.place());
            return Err(
                Error::new(ErrorKind::Invalid, what).advice("connect by redis+sentinel://HOST?master=NAME")
            );
        }
        Ok(text)
    }

    pub(super) async fn subscribe(&mut self, channel: &[u8]) -> Result<()> {
        self.send(&command(&[b"SUBSCRIBE", channel])).await?;
        loop {
            match self.receive().await? {
                Value::Push(items) if items.first().and_then(Value::text) == Some(b"subscribe") => {
                    return Ok(());
                }
                push @ Value::Push(_) => self.early.push(push),
                reply => {
                    needs(self.options, reply, "SUBSCRIBE")?;
                    return Err(Error::new(ErrorKind::Internal, "SUBSCRIBE was answered by something else"));
                }
            }
        }
    }

    /// That replicas can be asked: not all servers have WAIT.
    async fn may_wait(&mut self) -> Result<()> {
        match self.ask(&command(&[b"WAIT", b"0", b"1"])).await? {
            Value::Error(text) if text.contains("unknown command") => Err(Error::new(
                ErrorKind::Unsupported,
                "the server has no WAIT, by which replicas acknowledge",
            )
            .advice("leave min_replicas out")),
            answer => needs(self.options, answer, "WAIT").map(drop),
        }
    }

    /// Raises the counter of tokens, and answers it.
    async fn raise(&mut self, server: &Server) -> Result<u64> {
        let (prefix, mut call) = (&self.options.prefix, Encoder::default());
        RAISE.call(&mut call, 2, 1).word(&lock::counter(prefix)).word(&lock::counter_run(prefix));
        call.word(server.to_string().as_bytes());
        self.number(&RAISE, &call.into_bytes()).await
    }

    /// Tells a server that votes which one it is: after a start it may have forgotten what it granted.
    async fn open_vote(&mut self, run_id: &str, silence: Duration, ahead: Duration) -> Result<u64> {
        let (voter, mut call) = (lock::voter(&self.options.prefix), Encoder::default());
        VOTE_OPEN.call(&mut call, 1, 3).word(&voter).word(run_id.as_bytes());
        call.number(micros(silence)).number(micros(ahead));
        let clock = self.number(&VOTE_OPEN, &call.into_bytes()).await?;
        // So that it knows these scripts: what a server finds in its socket after it stood still must not lack the releases,
        // and there may be no time for the first renewal to go twice.
        let mut calls = Encoder::default();
        VOTE_RELEASE.call_in_full(&mut calls, 1, 2).word(&voter).number(micros(ahead)).number(1);
        VOTE_RENEW.call_in_full(&mut calls, 1, 0).word(&voter);
        self.must("EVAL", &calls.into_bytes()).await?;
        needs(self.options, self.receive().await?, "EVAL")?;
        Ok(clock)
    }

    /// Calls a script that answers a number.
    async fn number(&mut self, script: &Script, call: &[u8]) -> Result<u64> {
        let mut answer = self.ask(call).await?;
        if is_no_script(&answer) {
            answer = self.ask(&script.in_full(call)).await?;
        }
        let answer = needs(self.options, answer, "EVALSHA")?;
        answer
            .text()
            .and_then(|text| std::str::from_utf8(text).ok()?.parse().ok())
            .filter(|floor| *floor < crate::Token::RAW_END)
            .ok_or_else(|| {
                Error::new(ErrorKind::Internal, format!("the script {} answered {answer:?}", script.name))
            })
    }
}

pub(super) fn field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

/// What a server is: `standalone`, `sentinel` or `cluster`. Valkey has another word for it.
fn mode_in(info: &str) -> Option<&str> {
    field(info, "redis_mode").or_else(|| field(info, "server_mode"))
}

/// The run id of a server, from what `INFO` answers: another one after each start. Some services do not tell it.
pub(super) fn run_id_in(info: &str) -> String {
    field(info, "run_id").unwrap_or_default().to_owned()
}

/// The reign of a server, from what `INFO replication` answers: another one after each start and each promotion.
pub(super) fn reign_in(info: &str) -> Result<u64> {
    let id = info.lines().find_map(|line| line.strip_prefix("master_replid:")?.get(..16));
    let Some(id) = id.and_then(|id| u64::from_str_radix(id, 16).ok()) else {
        let what = "INFO does not tell the id of the server's replication, on which tokens rest";
        return Err(Error::new(ErrorKind::Unsupported, what));
    };
    // A replica names that of its primary, and has none itself.
    Ok(if info.contains("role:master") { id } else { !id })
}

/// A server that throws keys away when it is full forgets who holds what, and nothing tells.
fn warn_of_eviction(options: &Options, info: &str) {
    let policy = field(info, "maxmemory_policy").unwrap_or("noeviction");
    if policy != "noeviction" && field(info, "maxmemory").is_some_and(|limit| limit != "0") {
        let server = options.place();
        tracing::warn!(
            server,
            policy,
            "it evicts held locks when it is full: set maxmemory-policy to noeviction"
        );
    }
}

fn hide(text: &str, credentials: Option<&Credentials>) -> String {
    match credentials {
        Some(it) if !it.password.is_empty() => text.replace(&it.password, "(hidden)"),
        _ => text.to_owned(),
    }
}

fn missing(what: &str, right: &str, refused: &str) -> Error {
    Error::new(ErrorKind::Denied, format!("the user may not use {what}: {}", refused.escape_debug()))
        .advice(format!("run ACL SETUSER <name> {right}"))
}

/// The right that a refusal is about: a pattern of keys or channels, or else the command itself.
fn right(options: &Options, command: &str, refused: &str) -> String {
    // A user's name may hold these words, too.
    let about = ["access ", "publish to "].iter().find_map(|sign| refused.split_once(sign));
    let refused = about.map_or("", |(_, about)| about);
    if refused.contains("key") {
        format!("~{}tenure:*", options.prefix)
    } else if refused.contains("channel") {
        format!("&{}tenure:*", options.prefix)
    } else {
        format!("+{}", command.to_lowercase())
    }
}

/// What the script that tries all commands said.
pub(super) fn probed(options: &Options, answer: Value) -> Result<()> {
    let answer = needs(options, answer, "EVAL")?;
    let said = answer.lossy();
    let Some((command, refused)) = said.split_once(' ') else { return Ok(()) };
    // What passes (memory, a replica, a server that cannot save) is no missing right.
    let error = refusal(refused);
    if error.kind() != ErrorKind::Denied {
        return Err(error);
    }
    Err(missing(command, &right(options, command, refused), refused))
}

/// The answer to a command that the user must be allowed to use.
pub(super) fn needs(options: &Options, answer: Value, command: &str) -> Result<Value> {
    match answer {
        Value::Error(text) if text.starts_with("NOPERM") => {
            Err(missing(command, &right(options, command, &text), &text))
        }
        Value::Error(text) => Err(refusal(&text)),
        answer => Ok(answer),
    }
}

pub(super) fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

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

    proptest! {
        #[test]
        fn no_bytes_make_it_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut incoming = Incoming::new();
            incoming.space()[..bytes.len()].copy_from_slice(&bytes);
            incoming.filled(bytes.len());
            while let Ok(Some(_)) = incoming.next() {}
        }
    }

    #[test]
    fn refusals_have_a_kind_and_are_definite() {
        for (text, kind) in [
            ("WRONGPASS invalid username-password pair or user is disabled.", ErrorKind::Denied),
            ("NOPERM this user has no permissions to run the 'set' command", ErrorKind::Denied),
            (
                "ERR The user executing the script can't run this command or subcommand script",
                ErrorKind::Denied,
            ),
            ("OOM command not allowed when used memory > 'maxmemory'.", ErrorKind::Unavailable),
            (
                "ERR Error running script (call to f_ab): @user_script:8: @user_script: 8: -OOM command not allowed",
                ErrorKind::Unavailable,
            ),
            ("MISCONF Redis is configured to save RDB snapshots", ErrorKind::Unavailable),
            ("READONLY You can't write against a read only replica.", ErrorKind::Unavailable),
        ] {
            let error = refusal(text);
            assert_eq!(error.kind(), kind, "{text}");
            assert!(!error.may_have_taken_effect(), "{text}");
        }
        let error = refusal("MOVED 3999 ::1:6381");
        assert_eq!(
            Elsewhere::told_by(&error),
            Some(&Elsewhere::Moved { host: "::1".to_owned(), port: 6381 })
        );
        let error = refusal("TRYAGAIN Multiple keys request during rehashing of slot");
        assert_eq!(Elsewhere::told_by(&error), Some(&Elsewhere::Soon));
        assert_eq!(Elsewhere::told_by(&refusal("OOM command not allowed")), None);
        let unknown = refusal("ERR something new");
        assert_eq!(unknown.kind(), ErrorKind::Internal);
        assert!(unknown.may_have_taken_effect());
    }

    /// The superuser, as whom tests may run, is never refused: so the system's answer is given.
    #[test]
    fn a_socket_that_may_not_be_opened_is_denied() {
        let options = Options::from_url("redis+unix:///run/redis.sock").unwrap();
        let path = Path::new("/run/redis.sock");
        let error = no_socket(&options, path, io::Error::from(io::ErrorKind::PermissionDenied));
        assert_eq!(error.kind(), ErrorKind::Denied);
        assert_eq!(
            error.to_string(),
            "/run/redis.sock may not be opened: permission denied; \
             let this user enter its folder and write to it (unixsocketperm)"
        );
    }
}
