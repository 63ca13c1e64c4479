//! Message framing: how the proxy finds the end of a message in each store's protocol.

use super::{Direction, Kind};
use crate::raw::resp;

/// The parts of a store's protocol that the proxy must know.
pub trait Protocol: Send + Sync + 'static {
    /// Returns the length of the first message in `bytes`, or `None` if that message is incomplete.
    fn first(&self, direction: Direction, bytes: &[u8]) -> Option<usize>;

    /// Whether a message of the server answers no request.
    fn is_push(&self, reply: &[u8]) -> bool;

    /// Returns the number of replies to a request, or 0 if the protocol does not keep replies in order.
    fn answers(&self, request: &[u8]) -> usize;

    /// Whether a message of the client is a request, and not only a heartbeat.
    fn is_request(&self, message: &[u8]) -> bool {
        !message.is_empty()
    }

    /// Classifies a message of the server. Returns `None` for one that only maintains the connection.
    fn kind_of_reply(&self, reply: &[u8]) -> Option<Kind> {
        Some(if self.is_push(reply) { Kind::Push } else { Kind::Reply })
    }
}

/// Treats the bytes of each read as one message. Use it for TLS, and for protocols that the proxy does not
/// know.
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
        resp::length(bytes)
    }

    fn is_push(&self, reply: &[u8]) -> bool {
        // RESP3 has a type for push messages, but replies to SUBSCRIBE have that type too. In RESP2, a push
        // message is an array whose first element names its kind.
        let kind = resp::words(reply).next().unwrap_or_default();
        match reply.first() {
            Some(b'>') => !kind.ends_with(b"subscribe"),
            Some(b'*') => [&b"message"[..], b"pmessage", b"smessage"].contains(&kind),
            _ => false,
        }
    }

    fn answers(&self, request: &[u8]) -> usize {
        let mut words = resp::words(request);
        let subscribes = words.next().unwrap_or_default().to_ascii_uppercase().ends_with(b"SUBSCRIBE");
        // The server sends one reply for each channel.
        if subscribes { words.count().max(1) } else { 1 }
    }
}

/// PostgreSQL's protocol, version 3, without TLS.
///
/// A request is everything that a client sends before it waits for a reply. The reply is everything that the
/// server sends before it waits for the next request. A notification between two replies is a separate message.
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
            [0, _, _, _, code @ ..] if read_u32(code) == Some(CANCEL) => 0,
            _ => 1,
        }
    }
}

fn read_u32(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().map(|bytes| u32::from_be_bytes(*bytes))
}

/// Returns the type, the body and the total length of the first message.
fn message(bytes: &[u8]) -> Option<(u8, &[u8], usize)> {
    let (kind, rest) = bytes.split_first()?;
    let length = usize::try_from(read_u32(rest)?).ok()?;
    Some((*kind, rest.get(4..length)?, length + 1))
}

fn request_length(bytes: &[u8]) -> Option<usize> {
    if bytes.first() == Some(&0) {
        let length = usize::try_from(read_u32(bytes)?).ok()?;
        return (bytes.len() >= length).then_some(length);
    }
    let mut offset = 0;
    loop {
        let (kind, _, length) = message(&bytes[offset..])?;
        offset += length;
        // Sync, Query, PasswordMessage and Terminate each end a request.
        if matches!(kind, b'S' | b'Q' | b'p' | b'X') {
            return Some(offset);
        }
    }
}

fn reply_length(bytes: &[u8]) -> Option<usize> {
    // The reply to a TLS request is one byte; no other message arrives with its first byte alone.
    if matches!(bytes, b"S" | b"N") {
        return Some(1);
    }
    let mut offset = 0;
    loop {
        let (kind, body, length) = message(&bytes[offset..])?;
        offset += length;
        let ends = match kind {
            b'Z' => true,
            b'A' => offset == length,
            // The server asks for a password, or continues that exchange; 0 and 12 mean that it is over.
            b'R' => !matches!(read_u32(body), Some(0 | 12)),
            // Nothing follows a fatal error.
            b'E' => [&b"VFATAL\0"[..], b"VPANIC\0", b"SFATAL\0"].iter().any(|fatal| contains(body, fatal)),
            _ => false,
        };
        if ends {
            return Some(offset);
        }
    }
}

pub(super) fn contains(body: &[u8], part: &[u8]) -> bool {
    body.windows(part.len()).any(|window| window == part)
}

/// ZooKeeper's protocol. Each message has a length prefix, and requests are answered in order.
#[derive(Clone, Copy, Debug)]
pub struct Jute;

const EVENT: i32 = -1;
const PING: i32 = -2;

/// Returns the ID that matches a reply to its request.
fn xid(message: &[u8]) -> Option<i32> {
    Some(i32::from_be_bytes(message.get(4..8)?.try_into().ok()?))
}

impl Protocol for Jute {
    fn first(&self, _direction: Direction, bytes: &[u8]) -> Option<usize> {
        Some(read_u32(bytes)? as usize + 4).filter(|length| *length <= bytes.len())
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
