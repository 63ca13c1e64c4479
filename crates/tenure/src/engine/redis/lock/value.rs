//! The string value of a lock, which identifies its holder.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::base::key::Owner;
use crate::base::time::since_1970;
use crate::contract::{Holder, Mode};
use crate::engine::redis::resp::decimal;

/// The length of `t1:<32 hex>:`.
pub(super) const OWNER_PREFIX_BYTES: usize = 36;
/// The start of the value of a lock that has shared or permit holders.
const SHARED_MARKER: &[u8] = b"t1:shared:";

/// Returns the prefix that identifies an owner's values: `t1:<32 hex>:`.
pub(crate) fn owner_prefix(owner: Owner) -> [u8; OWNER_PREFIX_BYTES] {
    let mut prefix = *b"t1:00000000000000000000000000000000:";
    prefix[3..35].copy_from_slice(&hex::<32>(owner.id()));
    prefix
}

/// Returns the lowest hexadecimal digits of a number. This avoids `format!` on the hot path.
pub(super) fn hex<const DIGITS: usize>(number: u128) -> [u8; DIGITS] {
    let mut digits = [0; DIGITS];
    let (pairs, _) = digits.as_chunks_mut();
    for (pair, byte) in pairs.iter_mut().rev().zip(number.to_le_bytes()) {
        *pair = [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]);
    }
    digits
}

/// Returns the Unix time in milliseconds. It is used only for display.
pub(crate) fn unix_ms() -> u64 {
    u64::try_from(since_1970().as_millis()).unwrap_or(0)
}

/// Encodes the value of a lock: `t1:<32 hex>:<pid>@<host>:<unix ms>[:<base64 value>]`.
pub(crate) fn encode(owner: Owner, process: &str, unix_ms: u64, value: &[u8]) -> Vec<u8> {
    encode_parts(owner, process, unix_ms, value, |parts| parts.concat())
}

/// Like [`encode`], but passes the value to `take` in parts, which saves an allocation.
pub(crate) fn encode_parts<T>(
    owner: Owner,
    process: &str,
    unix_ms: u64,
    value: &[u8],
    take: impl FnOnce(&[&[u8]]) -> T,
) -> T {
    let value = if value.is_empty() { String::new() } else { format!(":{}", STANDARD.encode(value)) };
    take(&[&owner_prefix(owner), process.as_bytes(), b":", decimal(unix_ms, &mut [0; 20]), value.as_bytes()])
}

/// Decodes a value. The result has an owner only if an exclusive Tenure holder wrote the value.
pub(crate) fn holder_of(raw: &[u8], remaining: Duration) -> Holder {
    let text = std::str::from_utf8(raw).unwrap_or_default();
    let ours = text.strip_prefix("t1:").and_then(|text| text.split_once(':'));
    let (owner, rest) = ours.and_then(|(owner, rest)| Some((owner.parse::<Owner>().ok()?, rest))).unzip();
    let mut fields = rest.unwrap_or_default().splitn(3, ':');
    Holder {
        owner,
        // The marker means shared holders even if the set of holders was lost.
        mode: if raw.starts_with(SHARED_MARKER) { Mode::Shared } else { Mode::Exclusive },
        remaining,
        raw: None,
        host: fields.next().filter(|host| !host.is_empty()).map(str::to_owned),
        since_unix_ms: fields.next().and_then(|since| since.parse().ok()),
        value: fields.next().and_then(|value| STANDARD.decode(value).ok()).unwrap_or_default(),
    }
}

/// Whether Tenure wrote a value. Only then does the release wake the waiters.
pub(crate) fn is_ours(raw: &[u8]) -> bool {
    raw.starts_with(SHARED_MARKER) || holder_of(raw, Duration::ZERO).owner.is_some()
}

/// Describes the holder for display. Another program's value may be its secret proof of ownership, so it is never
/// shown.
pub(crate) fn describe(raw: &[u8]) -> Option<String> {
    match holder_of(raw, Duration::ZERO) {
        Holder { owner: Some(_), host, .. } => host,
        Holder { mode: Mode::Shared, .. } => Some("shared holders".to_owned()),
        _ => Some("a program other than Tenure".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_value() {
        let owner = Owner::from_id(0x0123_4567_89ab_cdef_0000_0000_0000_00ff);
        let plain = encode(owner, "77@web-1", 1_764_500_000_123, b"");
        assert_eq!(plain, b"t1:0123456789abcdef00000000000000ff:77@web-1:1764500000123");
        assert!(plain.starts_with(&owner_prefix(owner)));
        let with = encode(owner, "77@web-1", 1_764_500_000_123, b"hi\n");
        assert_eq!(with, b"t1:0123456789abcdef00000000000000ff:77@web-1:1764500000123:aGkK");
        let written = holder_of(&with, Duration::ZERO);
        assert_eq!(written.owner, Some(owner));
        assert_eq!(written.host.as_deref(), Some("77@web-1"));
        assert_eq!(written.since_unix_ms, Some(1_764_500_000_123));
        assert_eq!(written.value, b"hi\n");
    }

    #[test]
    fn foreign_values_are_told_apart_and_never_shown() {
        assert!(!is_ours(b"3f9a-secret"));
        assert!(!is_ours(b"t1:short:x"));
        assert!(is_ours(b"t1:shared:0123456789abcdef00000000000000ff"));
        assert!(!describe(b"3f9a-secret").unwrap().contains("secret"));
    }

    #[test]
    fn an_identity_separates_nothing() {
        let process = crate::base::process::plain_label();
        assert!(!process.contains([':', '|']), "{process}");
        assert!(process.starts_with(&format!("{}@", std::process::id())));
    }
}
