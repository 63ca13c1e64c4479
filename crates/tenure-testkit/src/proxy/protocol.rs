//! Message framing: how the proxy finds the end of a message in each store's protocol.

use super::{Direction, Kind};

/// What a proxy has to know of a store's protocol.
pub trait Protocol: Send + Sync + 'static {
    /// How many bytes the first message of `bytes` has, which go this way; `None` while it is incomplete.
    fn first(&self, direction: Direction, bytes: &[u8]) -> Option<usize>;

    /// Whether a message of the server answers no request.
    fn is_push(&self, reply: &[u8]) -> bool;

    /// How many replies answer a request, if replies come in the order of requests; else 0.
    fn answers(&self, request: &[u8]) -> usize;

    /// Whether a message of the client is a request, and not only a heartbeat.
    fn is_request(&self, message: &[u8]) -> bool {
        !message.is_empty()
    }

    /// Classifies a message of the server. Returns `None` for one that only maintains the connection.
    #[doc(hidden)]
    fn kind_of_reply(&self, reply: &[u8]) -> Option<Kind> {
        Some(if self.is_push(reply) { Kind::Push } else { Kind::Reply })
    }
}

/// No protocol: whatever arrives together is a message. For TLS, and for stores without an own one.
#[derive(Clone, Copy, Debug)]
pub struct Opaque;

impl Protocol for Opaque {
    fn first(&self, _direction: Direction, bytes: &[u8]) -> Option<usize> {
        Some(bytes.len()).filter(|length| *length > 0)
    }

    fn is_push(&self, _reply: &[u8]) -> bool {
        false
    }

    fn answers(&self, _request: &[u8]) -> usize {
        0
    }
}

/// Redis' protocol, versions 2 and 3.
#[derive(Clone, Copy, Debug)]
pub struct Resp;

impl Protocol for Resp {
    fn first(&self, _direction: Direction, bytes: &[u8]) -> Option<usize> {
        value_length(bytes)
    }

    fn is_push(&self, reply: &[u8]) -> bool {
        // Version 3 has a type for them, but answers to SUBSCRIBE have that type too; in version 2
        // they are lists that begin with a word.
        let kind = reply.split(|byte| *byte == b'\n').nth(2).unwrap_or_default().trim_ascii();
        match reply.first() {
            Some(b'>') => !kind.ends_with(b"subscribe"),
            Some(b'*') => [&b"message"[..], b"pmessage", b"smessage"].contains(&kind),
            _ => false,
        }
    }

    fn answers(&self, request: &[u8]) -> usize {
        let mut words = request.split(|byte| *byte == b'\n').step_by(2);
        let count =
            words.next().and_then(|head| std::str::from_utf8(head.get(1..)?).ok()?.trim().parse().ok());
        let command = words.next().unwrap_or_default().trim_ascii().to_ascii_uppercase();
        let subscribes = command.ends_with(b"SUBSCRIBE");
        // One answer for each channel.
        if subscribes { count.map_or(1, |count: usize| count.saturating_sub(1).max(1)) } else { 1 }
    }
}

/// Walks over one value, nested ones included, with a count of what is still to come instead of
/// recursion.
fn value_length(bytes: &[u8]) -> Option<usize> {
    let mut at = 0;
    let mut missing: usize = 1;
    while missing > 0 {
        let end = at + bytes.get(at..)?.windows(2).position(|pair| pair == b"\r\n")?;
        let kind = *bytes.get(at)?;
        let number =
            std::str::from_utf8(bytes.get(at + 1..end)?).ok().and_then(|text| text.parse::<i64>().ok());
        at = end + 2;
        missing -= 1;
        // A negative length stands for nothing.
        let length = number.and_then(|number| usize::try_from(number).ok());
        match kind {
            b'$' | b'!' | b'=' => at += length.map_or(0, |length| length + 2),
            b'*' | b'~' | b'>' => missing += length.unwrap_or(0),
            b'%' | b'|' => missing += 2 * length.unwrap_or(0),
            _ => {}
        }
        // Attributes come before the value they belong to.
        if kind == b'|' {
            missing += 1;
        }
    }
    (at <= bytes.len()).then_some(at)
}

// PostgreSQL's protocol, version 3.
//
// A request is what a client sends until it expects an answer, and its answer all that the server sends until it
// expects another request. A notification between two answers is a message of its own.

/// PostgreSQL's protocol, as clients and servers and poolers speak it without TLS.
#[derive(Clone, Copy, Debug)]
pub struct Pg;

/// A client's first message has no type byte; this code marks a cancel request.
const CANCEL: u32 = 80_877_102;

impl Protocol for Pg {
    fn first(&self, direction: Direction, bytes: &[u8]) -> Option<usize> {
        match direction {
            Direction::Request => request_length(bytes),
            Direction::Reply => reply_length(bytes),
        }
    }

    fn is_push(&self, reply: &[u8]) -> bool {
        reply.first() == Some(&b'A')
    }

    fn answers(&self, request: &[u8]) -> usize {
        match request {
            // Terminate and cancel requests get no reply.
            [b'X', ..] => 0,
            [0, _, _, _, code @ ..] if number(code) == Some(CANCEL) => 0,
            _ => 1,
        }
    }
}

fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

/// Kind, body and length of the message at the beginning.
fn message(bytes: &[u8]) -> Option<(u8, &[u8], usize)> {
    let (kind, rest) = bytes.split_first()?;
    let length = usize::try_from(number(rest)?).ok()?;
    Some((*kind, rest.get(4..length)?, length + 1))
}

fn request_length(bytes: &[u8]) -> Option<usize> {
    if bytes.first() == Some(&0) {
        let length = usize::try_from(number(bytes)?).ok()?;
        return (bytes.len() >= length).then_some(length);
    }
    let mut at = 0;
    loop {
        let (kind, _, length) = message(&bytes[at..])?;
        at += length;
        // Sync, a query in one message, a password, the end.
        if matches!(kind, b'S' | b'Q' | b'p' | b'X') {
            return Some(at);
        }
    }
}

fn reply_length(bytes: &[u8]) -> Option<usize> {
    // The reply to a TLS request is one byte; no other message arrives with its first byte alone.
    if matches!(bytes, b"S" | b"N") {
        return Some(1);
    }
    let mut at = 0;
    loop {
        let (kind, body, length) = message(&bytes[at..])?;
        at += length;
        let ends = match kind {
            b'Z' => true,
            b'A' => at == length,
            // The server asks for a password, or continues that exchange; 0 and 12 mean that it is over.
            b'R' => !matches!(number(body), Some(0 | 12)),
            // Nothing follows a fatal error.
            b'E' => [&b"VFATAL\0"[..], b"VPANIC\0", b"SFATAL\0"].iter().any(|fatal| holds(body, fatal)),
            _ => false,
        };
        if ends {
            return Some(at);
        }
    }
}

pub(super) fn holds(body: &[u8], part: &[u8]) -> bool {
    body.windows(part.len()).any(|window| window == part)
}

/// ZooKeeper's protocol: each message has its length before it, and requests are answered in order.
#[derive(Clone, Copy, Debug)]
pub struct Jute;

const EVENT: i32 = -1;
const PING: i32 = -2;

/// The number of a message.
fn xid(message: &[u8]) -> Option<i32> {
    Some(i32::from_be_bytes(message.get(4..8)?.try_into().ok()?))
}

impl Protocol for Jute {
    fn first(&self, _direction: Direction, bytes: &[u8]) -> Option<usize> {
        Some(number(bytes)? as usize + 4).filter(|length| *length <= bytes.len())
    }

    fn is_push(&self, reply: &[u8]) -> bool {
        xid(reply) == Some(EVENT)
    }

    fn answers(&self, _request: &[u8]) -> usize {
        1
    }

    fn is_request(&self, message: &[u8]) -> bool {
        xid(message) != Some(PING)
    }

    fn kind_of_reply(&self, reply: &[u8]) -> Option<Kind> {
        match xid(reply) {
            Some(PING) => None,
            Some(EVENT) => Some(Kind::Push),
            _ => Some(Kind::Reply),
        }
    }
}
