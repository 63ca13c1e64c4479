//! Message framing for HTTP/1.1 without TLS.

use super::{Direction, Protocol};

/// HTTP/1.1. A message is a request or a reply, with its body. Replies to `HEAD` requests are not supported.
#[derive(Clone, Copy, Debug)]
pub struct Http1;

impl Protocol for Http1 {
    fn first(&self, _direction: Direction, bytes: &[u8]) -> Option<usize> {
        let head_length = find(bytes, b"\r\n\r\n")? + 4;
        let head = String::from_utf8_lossy(&bytes[..head_length]).to_ascii_lowercase();
        let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let body_length = match header("transfer-encoding:") {
            Some("chunked") => chunked_length(&bytes[head_length..])?,
            _ => header("content-length:").and_then(|length| length.parse().ok()).unwrap_or(0),
        };
        Some(head_length + body_length).filter(|length| *length <= bytes.len())
    }

    fn is_push(&self, _reply: &[u8]) -> bool {
        false
    }

    fn answers(&self, _request: &[u8]) -> usize {
        1
    }
}

/// Returns the length of a chunked body without trailers, once its last chunk has begun.
fn chunked_length(body: &[u8]) -> Option<usize> {
    let mut length = 0;
    loop {
        let rest = body.get(length..)?;
        let line = find(rest, b"\r\n")?;
        let size = usize::from_str_radix(std::str::from_utf8(&rest[..line]).ok()?, 16).ok()?;
        length += line + 2 + size + 2;
        if size == 0 {
            return Some(length);
        }
    }
}

fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|window| window == part)
}
