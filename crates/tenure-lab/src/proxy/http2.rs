//! HTTP/2 without TLS, as gRPC uses it.

use super::{Direction, Kind, Protocol};

/// HTTP/2: each frame is a message. A frame that carries data counts as a request, so a gRPC call is one request.
///
/// Streams are answered in any order, so a reply is not matched with its request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Http2;

/// What a client sends before its first frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// How the request for an etcd member's clock and its reply start. Each is written in one piece, and is one message.
const HTTP_1_STARTS: [&[u8]; 2] = [b"GET", b"HTT"];
/// A frame starts with its length (three bytes), type, flags and stream (four bytes).
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
/// A gRPC message starts with a flag and its length.
const GRPC_HEADER_BYTES: usize = 5;
/// The field `events` of etcd's `WatchResponse`. No other reply to the engine has a field with this number.
const WATCH_EVENTS_FIELD: u64 = 11;
/// The two protobuf wire types that etcd's replies use.
const VARINT: u64 = 0;
const LENGTH_DELIMITED: u64 = 2;

impl Http2 {
    /// The protocol.
    #[must_use]
    pub fn new() -> Http2 {
        Http2
    }
}

fn frame_type(frame: &[u8]) -> Option<u8> {
    frame.get(3).copied()
}

/// Returns the numbers of the top-level fields of a protobuf message, as far as it can be parsed.
fn field_numbers(mut message: &[u8]) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || {
        let tag = take_varint(&mut message)?;
        let value = take_varint(&mut message)?;
        match tag & 7 {
            VARINT => {}
            LENGTH_DELIMITED => message = message.get(usize::try_from(value).ok()?..).unwrap_or_default(),
            _ => return None,
        }
        Some(tag >> 3)
    })
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let (varint, rest) = bytes.split_at(bytes.iter().position(|byte| byte & 0x80 == 0)? + 1);
    *bytes = rest;
    Some(varint.iter().rev().fold(0, |value, byte| (value << 7) | u64::from(byte & 0x7f)))
}

impl Protocol for Http2 {
    fn first(&self, direction: Direction, bytes: &[u8]) -> Option<usize> {
        let length_bytes = bytes.get(..3)?;
        // Read as a length, these bytes would announce a frame of about 5 MB, which no peer sends by default.
        if HTTP_1_STARTS.contains(&length_bytes) {
            return Some(bytes.len());
        }
        let length = if direction == Direction::Request && PREFACE.starts_with(length_bytes) {
            PREFACE.len()
        } else {
            FRAME_HEADER_BYTES
                + length_bytes.iter().fold(0, |length, byte| (length << 8) | usize::from(*byte))
        };
        (length <= bytes.len()).then_some(length)
    }

    fn is_push(&self, reply: &[u8]) -> bool {
        !matches!(frame_type(reply), Some(DATA | HEADERS))
    }

    fn answers(&self, _request: &[u8]) -> usize {
        0
    }

    fn is_request(&self, message: &[u8]) -> bool {
        frame_type(message) == Some(DATA) && message.len() > FRAME_HEADER_BYTES
    }

    /// A call is complete only after its data, so that frame stands for the whole reply.
    fn kind_of_reply(&self, reply: &[u8]) -> Option<Kind> {
        if frame_type(reply) != Some(DATA) {
            return None;
        }
        let message = reply.get(FRAME_HEADER_BYTES + GRPC_HEADER_BYTES..)?;
        let has_events = field_numbers(message).any(|field| field == WATCH_EVENTS_FIELD);
        Some(if has_events { Kind::Push } else { Kind::Reply })
    }
}
