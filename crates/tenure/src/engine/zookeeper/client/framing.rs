//! ZooKeeper's message framing: a four-byte length, followed by the message.
//!
//! Memory grows with the bytes that arrive, and never with a declared length.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt};

use super::failure::malformed_reply;
use crate::base::error::Result;

/// No server sends a longer message, so a greater length means that the peer speaks another protocol.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 << 20;

fn checked_length(length: u32) -> Option<usize> {
    Some(length as usize).filter(|length| *length <= MAX_MESSAGE_BYTES)
}

/// Passes each complete message in `received` to `handle`, and leaves only the incomplete rest.
pub(crate) fn drain(received: &mut Vec<u8>, mut handle: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
    let mut rest = &received[..];
    while let Some((header, body)) = rest.split_first_chunk() {
        let length = checked_length(u32::from_be_bytes(*header)).ok_or_else(malformed_reply)?;
        let Some((message, after)) = body.split_at_checked(length) else { break };
        handle(message)?;
        rest = after;
    }
    let handled = received.len() - rest.len();
    received.drain(..handled);
    Ok(())
}

/// Reads one message, and nothing after it. Returns `None` if its length is impossible.
pub(crate) async fn read_one(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let Some(length) = checked_length(stream.read_u32().await?) else { return Ok(None) };
    let mut message = Vec::new();
    stream.take(length as u64).read_to_end(&mut message).await?;
    if message.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Some(message))
}
