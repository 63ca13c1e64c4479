//! The messages that a test's closures see, and the verdicts that they return.

use std::time::Duration;

/// The direction of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// From the client to the server.
    Request,
    /// From the server to the client.
    Reply,
}

/// A message that passes through the proxy.
#[derive(Clone, Copy)]
pub struct Message<'a> {
    /// The message's direction.
    pub direction: Direction,
    /// The number of its connection, counted from 0 over the proxy's lifetime.
    pub connection: u64,
    /// The number of earlier messages in this direction on this connection.
    pub index: u64,
    /// The message's bytes.
    pub bytes: &'a [u8],
    /// The request that a reply answers. It is empty for a message that answers none.
    pub request: &'a [u8],
}

impl Message<'_> {
    /// Returns whether the message contains this text, ignoring case.
    #[must_use]
    pub fn holds(&self, text: &str) -> bool {
        contains_text(self.bytes, text)
    }

    /// Returns whether the message contains these bytes.
    #[must_use]
    pub fn holds_bytes(&self, bytes: &[u8]) -> bool {
        super::protocol::contains(self.bytes, bytes)
    }

    /// Returns whether the message answers a request that contains this text, ignoring case.
    #[must_use]
    pub fn answers(&self, text: &str) -> bool {
        self.direction == Direction::Reply && contains_text(self.request, text)
    }

    /// Returns whether this is a message from the server that answers no request.
    #[must_use]
    pub fn is_push(&self) -> bool {
        self.direction == Direction::Reply && self.request.is_empty()
    }
}

fn contains_text(bytes: &[u8], text: &str) -> bool {
    !text.is_empty() && bytes.windows(text.len()).any(|part| part.eq_ignore_ascii_case(text.as_bytes()))
}

/// What the proxy does with a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The message is forwarded.
    Pass,
    /// The message and everything behind it is delayed by this duration.
    Delay(Duration),
    /// Only this message is dropped. Use this only for push messages, because TCP cannot lose a reply in the middle of
    /// a stream.
    Drop,
    /// The message and everything behind it in its direction is dropped, but the connection stays open.
    Mute,
    /// The connection is cut before the message is delivered.
    Cut,
}
