//! A blocking HTTP/1.0 client.
//!
//! Each request has its own connection. In HTTP/1.0 a reply is never chunked, and it ends when the server
//! closes the connection. The caller opens the connection, and so chooses the timeouts and whether to use TLS.

use std::fmt::Display;
use std::io::{self, Read, Write};

/// A request. Its method, target and headers are sent as given, without escaping.
#[must_use]
pub struct Request {
    /// The request line and the headers, each with its line ending.
    head: String,
    body: Option<Vec<u8>>,
    max_reply_bytes: u64,
    allows_abrupt_close: bool,
}

impl Request {
    /// Creates a request without headers. `target` is the path and the query.
    pub fn new(method: &str, target: &str) -> Request {
        Request {
            head: format!("{method} {target} HTTP/1.0\r\n"),
            body: None,
            max_reply_bytes: u64::MAX,
            allows_abrupt_close: false,
        }
    }

    /// Adds a header.
    pub fn header(mut self, name: &str, value: impl Display) -> Request {
        self.head.push_str(&format!("{name}: {value}\r\n"));
        self
    }

    /// Sets the body. Its length is sent as `Content-Length`, unless the caller adds that header.
    pub fn body(mut self, body: impl Into<Vec<u8>>) -> Request {
        self.body = Some(body.into());
        self
    }

    /// Truncates a reply that is longer than `limit`, including its head. By default, there is no limit.
    pub fn max_reply_bytes(mut self, limit: u64) -> Request {
        self.max_reply_bytes = limit;
        self
    }

    /// Treats a read error as the end of the reply, once the reply has begun. A server that rejects a request
    /// without reading its body may reset the connection after replying.
    pub fn allow_abrupt_close(mut self) -> Request {
        self.allows_abrupt_close = true;
        self
    }

    /// Sends the request, and reads the reply until the server closes the connection.
    ///
    /// # Errors
    /// If the connection fails or times out, or the reply is not HTTP. A reply with any status is a success.
    pub fn send(&self, mut stream: impl Read + Write) -> io::Result<Reply> {
        stream.write_all(&self.encode())?;
        let mut bytes = Vec::new();
        let read = stream.take(self.max_reply_bytes).read_to_end(&mut bytes);
        if bytes.is_empty() || !self.allows_abrupt_close {
            read?;
        }
        Reply::parse(&String::from_utf8_lossy(&bytes))
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the reply is not HTTP"))
    }

    fn encode(&self) -> Vec<u8> {
        let mut head = self.head.clone();
        let body = self.body.as_deref().unwrap_or_default();
        if self.body.is_some() && find_header(&head, "Content-Length").is_none() {
            head.push_str(&format!("Content-Length: {}\r\n", body.len()));
        }
        [head.as_bytes(), b"\r\n", body].concat()
    }
}

/// A reply from the server. Invalid UTF-8 is replaced.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The status code.
    pub status: u16,
    /// The status line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

impl Reply {
    /// Returns the value of the first header with this name, in any case.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&str> {
        find_header(&self.head, name)
    }

    fn parse(text: &str) -> Option<Reply> {
        let (head, body) = text.split_once("\r\n\r\n")?;
        let status = head.strip_prefix("HTTP/")?.split_whitespace().nth(1)?.parse().ok()?;
        Some(Reply { status, head: head.to_owned(), body: body.to_owned() })
    }
}

fn find_header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = head.lines().skip(1).filter_map(|line| line.split_once(':'));
    headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
}
