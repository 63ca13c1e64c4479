//! Sends `GET /version` to one member, and reads the `Date` header of the reply, or the version in its body.
//!
//! The request needs a connection of its own. Without TLS, etcd treats every HTTP/2 connection as gRPC, and serves
//! other requests only over HTTP/1. The request needs no login.

use std::io;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::estimate::Sample;
use crate::base::background::Background;
use crate::base::callback::catch_tls_panic;
use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::etcd::Options;
use crate::engine::etcd::client::Connection;
use crate::engine::etcd::options::Member;
use crate::engine_common::login::while_answered;
use crate::engine_common::members::HostCursor;

/// The maximum size of a reply. etcd's own has about 300 bytes.
const MAX_REPLY_BYTES: usize = 16 << 10;
const MAX_HEADERS: usize = 64;
/// How a TLS handshake fails if the server closes the connection.
const HANG_UPS: [io::ErrorKind; 3] =
    [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset, io::ErrorKind::BrokenPipe];
const NO_HTTP: &str = "serves no HTTP on this port, as with --listen-client-http-urls";

trait Socket: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Socket for T {}

/// Why a request returned no date.
#[derive(Debug)]
enum Problem {
    /// No connection could be opened, or the member did not reply in time.
    Unreachable(String),
    /// The connection was closed before the reply was complete.
    HungUp,
    /// The reply shows that the member has no clock to offer. The text continues a sentence about the member.
    NoClock(String),
}

/// The parts of a reply's head that matter.
#[derive(Debug, PartialEq, Eq)]
struct Head {
    date: Duration,
    /// The size of the whole reply, if the head states it.
    reply_bytes: Option<usize>,
}

/// Asks one member for the time, over one connection if the member keeps it open.
pub(super) struct VersionClient<'a> {
    options: &'a Options,
    pub(super) member: &'a Member,
    pub(super) cursor: HostCursor,
    timeout: Duration,
    background: &'a Background,
    socket: Option<Box<dyn Socket>>,
    last_reply: Vec<u8>,
}

impl<'a> VersionClient<'a> {
    pub(super) fn new(
        options: &'a Options,
        cursor: HostCursor,
        timeout: Duration,
        background: &'a Background,
    ) -> Self {
        VersionClient {
            options,
            member: &options.members[cursor.host()],
            cursor,
            timeout,
            background,
            socket: None,
            last_reply: Vec::new(),
        }
    }

    /// Returns the member's version, if it reports one.
    pub(super) async fn server_version(mut self) -> Option<String> {
        self.request_in_time().await.ok()?;
        let reply = String::from_utf8_lossy(&self.last_reply);
        let (_, rest) = reply.split_once("\"etcdserver\"")?;
        rest.split('"').nth(1).map(str::to_owned)
    }

    /// Returns `Unsupported` if the member has no clock to offer, and `Unavailable` if that is unknown.
    pub(super) async fn sample(&mut self) -> Result<Sample> {
        let mut sample = self.request_in_time().await;
        if matches!(sample, Err(Problem::HungUp)) {
            // The member may have closed an idle connection.
            sample = self.request_in_time().await;
        }
        // A port that serves only gRPC may hang up without a word, but so does a proxy whose member is down.
        if matches!(sample, Err(Problem::HungUp)) && self.serves_grpc().await {
            sample = self.request_in_time().await.map_err(|problem| match problem {
                Problem::HungUp => Problem::NoClock(NO_HTTP.to_owned()),
                problem => problem,
            });
        }
        sample.map_err(|problem| match problem {
            Problem::Unreachable(why) => unavailable(self.member, &why),
            Problem::HungUp => unavailable(self.member, "the server closed the connection"),
            Problem::NoClock(why) => no_clock(self.member, &why),
        })
    }

    async fn request_in_time(&mut self) -> Result<Sample, Problem> {
        let timeout = self.timeout;
        let no_reply =
            || Error::new(ErrorKind::Unavailable, format!("the server did not answer within {timeout:?}"));
        let sample = while_answered(timeout, async { Ok(self.request().await) }, no_reply).await;
        sample.map_err(|error| Problem::Unreachable(error.what().to_owned()))?
    }

    async fn request(&mut self) -> Result<Sample, Problem> {
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => self.connect().await?,
        };
        let request =
            format!("GET /version HTTP/1.1\r\nHost: {}\r\nCache-Control: no-cache\r\n\r\n", self.member);
        let sent = self.background.now();
        socket.write_all(request.as_bytes()).await.map_err(|_| Problem::HungUp)?;
        socket.flush().await.map_err(|_| Problem::HungUp)?;
        let mut reply = Vec::new();
        let head = loop {
            read_more(&mut socket, &mut reply).await?;
            if let Some(head) = parse_head(&reply)? {
                break head;
            }
        };
        let received = self.background.now();
        // The connection can be used again only if the end of the reply is known.
        if let Some(reply_bytes) = head.reply_bytes {
            while reply.len() < reply_bytes {
                read_more(&mut socket, &mut reply).await?;
            }
            self.socket = Some(socket);
        }
        self.last_reply = reply;
        Ok(Sample { date: head.date, sent, received })
    }

    async fn connect(&mut self) -> Result<Box<dyn Socket>, Problem> {
        let unreachable = |error: io::Error| Problem::Unreachable(error.to_string());
        let socket = self.cursor.dial(&self.member.host, self.member.port).await.map_err(unreachable)?;
        let Some(config) = &self.options.tls else { return Ok(Box::new(socket)) };
        let mut config = Arc::unwrap_or_clone(config.current(self.timeout).await);
        // Without ALPN, a server that speaks HTTP/1 assumes it.
        config.alpn_protocols.clear();
        let name = ServerName::try_from(self.member.host.clone());
        let name = name.map_err(|error| Problem::Unreachable(error.to_string()))?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        match catch_tls_panic(connector.connect(name, socket)).await {
            Ok(socket) => Ok(Box::new(socket)),
            Err(error) if HANG_UPS.contains(&error.kind()) => Err(Problem::HungUp),
            Err(error) => Err(unreachable(error)),
        }
    }

    async fn serves_grpc(&self) -> bool {
        let mut options = self.options.clone();
        options.members = vec![self.member.clone()];
        options.timeout = self.timeout;
        Connection::for_requests(&options, self.background).connect().await.is_ok()
    }
}

async fn read_more(socket: &mut impl Socket, reply: &mut Vec<u8>) -> Result<(), Problem> {
    if reply.len() >= MAX_REPLY_BYTES {
        return Err(Problem::NoClock(format!("answers GET /version with more than {MAX_REPLY_BYTES} bytes")));
    }
    let mut chunk = [0; 1024];
    match socket.read(&mut chunk).await {
        Ok(0) | Err(_) => Err(Problem::HungUp),
        Ok(length) => {
            reply.extend(&chunk[..length]);
            Ok(())
        }
    }
}

/// Parses the head of a reply. Returns `None` if it is incomplete.
fn parse_head(reply: &[u8]) -> Result<Option<Head>, Problem> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let mut response = httparse::Response::new(&mut headers);
    let head_bytes = match response.parse(reply) {
        Ok(httparse::Status::Complete(head_bytes)) => head_bytes,
        Ok(httparse::Status::Partial) => return Ok(None),
        Err(_) => return Err(Problem::NoClock(NO_HTTP.to_owned())),
    };
    // The date of any other reply may come from a proxy that has not asked the member.
    match response.code.unwrap_or_default() {
        200 => {}
        status @ (408 | 429 | 500..) => return Err(Problem::Unreachable(format!("HTTP status {status}"))),
        status => return Err(Problem::NoClock(format!("answers GET /version with HTTP status {status}"))),
    }
    let header = |name: &str| {
        let header = response.headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
        std::str::from_utf8(header.value).ok()
    };
    let date = header("date").and_then(|date| httpdate::parse_http_date(date).ok());
    let date = date.and_then(|date| date.duration_since(UNIX_EPOCH).ok());
    let date =
        date.ok_or_else(|| Problem::NoClock("answers GET /version without a valid Date".to_owned()))?;
    let body_bytes = header("content-length").and_then(|length| length.parse::<usize>().ok());
    Ok(Some(Head { date, reply_bytes: body_bytes.map(|body_bytes| body_bytes.saturating_add(head_bytes)) }))
}

/// The rejection of a job that needs a clock. `why` continues a sentence about the member.
pub(super) fn no_clock(member: &Member, why: &str) -> Error {
    let what = format!("daily and periodic jobs need etcd's clock, but the member {member} {why}");
    let advice = "name each run with a tick, or list a member that answers GET /version on its gRPC port";
    Error::new(ErrorKind::Unsupported, what).advice(advice)
}

fn unavailable(member: &Member, why: &str) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the clock of the member {member} could not be read: {why}"))
        .advice("check that the member is reachable and answers GET /version")
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATE: &str = "Date: Sat, 26 Dec 2026 15:47:28 GMT\r\n";

    #[test]
    fn a_head_is_parsed_once_it_is_complete() {
        let head = format!("HTTP/1.1 200 OK\r\n{DATE}content-length: 45\r\n\r\n");
        for length in 0..head.len() {
            assert_eq!(parse_head(&head.as_bytes()[..length]).unwrap(), None);
        }
        let expected = Head { date: Duration::from_secs(1_798_300_048), reply_bytes: Some(head.len() + 45) };
        assert_eq!(parse_head(head.as_bytes()).unwrap(), Some(expected));
    }

    #[test]
    fn only_a_successful_reply_with_a_date_is_a_clock() {
        let settings_frame = "\0\0\x06\x04\0\0\0\0\0".to_owned();
        let not_found = format!("HTTP/1.1 404 Not Found\r\n{DATE}\r\n");
        let undated = "HTTP/1.1 200 OK\r\n\r\n".to_owned();
        let misdated = "HTTP/1.1 200 OK\r\nDate: today\r\n\r\n".to_owned();
        for reply in [settings_frame, not_found, undated, misdated] {
            assert!(matches!(parse_head(reply.as_bytes()), Err(Problem::NoClock(_))), "{reply}");
        }
        let member_is_down = format!("HTTP/1.1 502 Bad Gateway\r\n{DATE}\r\n");
        assert!(matches!(parse_head(member_is_down.as_bytes()), Err(Problem::Unreachable(_))));
    }
}
