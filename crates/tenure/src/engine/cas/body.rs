//! The stored format of a cell: one JSON object with the key's holders, its last token and its run record.
//!
//! Times are microseconds since the Unix epoch by the store's clock, and durations are microseconds too. All numbers
//! are below 2^53, so that any JSON parser reads them exactly.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Owner, Token, quoted};
use crate::contract::Mode;

const FORMAT: u32 = 1;
/// The maximum size of a body. Kubernetes allows 256 KiB for all annotations of an object.
const MAX_BODY_BYTES: usize = 192 * 1024;

/// A random number that identifies one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct WriteId(#[serde(with = "hex")] pub(super) Owner);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Body {
    format: u32,
    /// The key, with the client's prefix.
    pub(super) key: String,
    /// The write that created this body. Sequence numbers are comparable only under the same one.
    pub(super) born: WriteId,
    /// Grows by one with each write.
    pub(super) seq: u64,
    /// The latest write. It makes each body unique, so that a version that is a hash of the body never returns.
    pub(super) write: WriteId,
    #[serde(with = "micros")]
    pub(super) written_at: Duration,
    /// The last fencing token.
    pub(super) last: u64,
    pub(super) holders: Vec<Entry>,
    /// The write that last removed a holder on request. It proves a release even after the next holder's writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) release: Option<WriteId>,
    /// Reserved for a queue. This version only preserves it.
    waiters: Vec<serde_json::Value>,
    pub(super) record: Option<StoredRecord>,
}

/// One holder.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    #[serde(with = "hex")]
    pub(super) owner: Owner,
    #[serde(with = "StoredMode")]
    pub(super) mode: Mode,
    pub(super) token: u64,
    /// The holder's process, as `pid@host`.
    pub(super) host: String,
    #[serde(with = "micros")]
    pub(super) since: Duration,
    #[serde(with = "base64_text")]
    pub(super) value: Vec<u8>,
    /// The write that granted or last renewed the lock. No other write changes it.
    pub(super) heartbeat: WriteId,
    /// How long the heartbeat counts.
    #[serde(with = "micros")]
    pub(super) ttl: Duration,
    /// The latest time at which the holder can stop relying on the heartbeat.
    #[serde(with = "micros")]
    pub(super) until: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredRecord {
    #[serde(with = "base64_text")]
    pub(super) data: Vec<u8>,
    pub(super) write: WriteId,
    #[serde(with = "micros")]
    pub(super) written_at: Duration,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Mode", rename_all = "lowercase")]
enum StoredMode {
    Exclusive,
    Shared,
    Permits { take: u32, of: u32 },
}

impl Body {
    /// Returns the body that precedes the first write of a cell.
    pub(super) fn new(key: &str, born: WriteId, last: u64) -> Body {
        Body {
            format: FORMAT,
            key: key.to_owned(),
            born,
            seq: 0,
            write: born,
            written_at: Duration::ZERO,
            last,
            holders: Vec::new(),
            release: None,
            waiters: Vec::new(),
            record: None,
        }
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Body> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
        }

        let not_a_lock = |what: String| Error::new(ErrorKind::NotALock, what);
        let unreadable = || {
            not_a_lock("the key's record in the store is not a Tenure lock".to_owned())
                .advice("choose another key or prefix, or delete that record")
        };
        if bytes.len() > MAX_BODY_BYTES {
            return Err(unreadable());
        }
        let Header { format } = serde_json::from_slice(bytes).map_err(|_| unreadable())?;
        if format != FORMAT {
            let what = format!("the key's record has format {format}, but this version reads only {FORMAT}");
            return Err(not_a_lock(what).advice("upgrade Tenure, or choose another key"));
        }
        let body: Body = serde_json::from_slice(bytes).map_err(|_| unreadable())?;
        if body.last.max(body.seq) >= Token::RAW_END - 1 {
            return Err(unreadable());
        }
        Ok(body)
    }

    pub(super) fn encode(&self) -> Result<String> {
        let text = serde_json::to_string(self).map_err(|error| {
            Error::new(ErrorKind::Internal, "the key's record cannot be encoded").source_error(error)
        })?;
        if text.len() > MAX_BODY_BYTES {
            let what = format!(
                "the key's record would have {} bytes, but the limit is {MAX_BODY_BYTES}",
                text.len()
            );
            return Err(Error::new(ErrorKind::Full, what).advice("use a smaller value or run record"));
        }
        Ok(text)
    }

    pub(super) fn check_key(&self, key: &str) -> Result<()> {
        if self.key == key {
            return Ok(());
        }
        let what = format!("the key's record in the store belongs to the key {}", quoted(&self.key));
        Err(Error::new(ErrorKind::NotALock, what).advice("choose another key, or delete that record"))
    }

    pub(super) fn entry(&self, owner: Owner) -> Option<&Entry> {
        self.holders.iter().find(|entry| entry.owner == owner)
    }

    /// Returns whether this body proves that a write was executed.
    pub(super) fn shows(&self, write: WriteId) -> bool {
        self.write == write
            || self.release == Some(write)
            || self.holders.iter().any(|entry| entry.heartbeat == write)
            || self.record.as_ref().is_some_and(|record| record.write == write)
    }
}

impl Entry {
    /// Returns the name that the store's own field shows for this holder. It has the form that client-go programs
    /// use, `HOST_ID`.
    pub(super) fn identity(&self) -> String {
        let host = self.host.split_once('@').map_or(self.host.as_str(), |(_, host)| host);
        format!("{host}_{}", self.owner)
    }
}

/// Returns a time or a duration in microseconds, rounded up.
pub(super) fn to_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000)).unwrap_or(u64::MAX)
}

mod micros {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(super::to_micros(*duration))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        u64::deserialize(deserializer).map(Duration::from_micros)
    }
}

mod hex {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::base::key::Owner;

    pub(super) fn serialize<S: Serializer>(id: &Owner, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(id)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Owner, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

mod base64_text {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &str = concat!(
        r#"{"format":1,"key":"a/b","born":"00000000000000000000000000000001","seq":3,"#,
        r#""write":"00000000000000000000000000000002","written_at":1798300000000000,"last":1798300011000001,"#,
        r#""holders":[{"owner":"000000000000000000000000000000ab","mode":"exclusive","token":1798300011000001,"#,
        r#""host":"7@web-1","since":1798299990000000,"value":"aGk=","#,
        r#""heartbeat":"00000000000000000000000000000003","ttl":30000000,"until":1798300031000000}],"#,
        r#""release":"00000000000000000000000000000005","#,
        r#""waiters":[],"record":{"data":"ZG9uZQ==","write":"00000000000000000000000000000004","#,
        r#""written_at":1798299991000000}}"#,
    );

    #[test]
    fn the_format_is_stable() {
        let body = Body::decode(GOLDEN.as_bytes()).unwrap();
        let entry = body.entry(Owner::from_id(0xab)).unwrap();
        assert_eq!((entry.ttl.as_secs(), &entry.value[..]), (30, &b"hi"[..]));
        assert_eq!(entry.identity(), "web-1_000000000000000000000000000000ab");
        assert_eq!(body.encode().unwrap(), GOLDEN);
    }

    #[test]
    fn permits_and_waiters_of_a_later_version_are_preserved() {
        let later = GOLDEN
            .replace(r#""exclusive""#, r#"{"permits":{"take":1,"of":3}}"#)
            .replace(r#""waiters":[]"#, r#""waiters":[{"owner":"x"}]"#);
        assert_eq!(Body::decode(later.as_bytes()).unwrap().encode().unwrap(), later);
    }

    #[test]
    fn other_data_is_not_a_lock() {
        let other_format = GOLDEN.replace(r#""format":1"#, r#""format":2"#);
        let exhausted = GOLDEN.replace(r#""last":1798300011000001"#, r#""last":9007199254740991"#);
        let oversized = GOLDEN.replace("web-1", &"x".repeat(MAX_BODY_BYTES));
        for text in ["", "{}", "[1]", "hello", &GOLDEN[..100], &other_format, &exhausted, &oversized] {
            assert_eq!(Body::decode(text.as_bytes()).unwrap_err().kind(), ErrorKind::NotALock, "{text}");
        }
        let body = Body::decode(GOLDEN.as_bytes()).unwrap();
        assert_eq!(body.check_key("a/B").unwrap_err().kind(), ErrorKind::NotALock);
    }
}
