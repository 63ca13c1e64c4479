//! Parses the replies to the [`requests`](super::requests) that operate on locks.

use std::time::Duration;

use super::names::Names;
use super::value::{describe, holder_of, is_ours, owner_prefix};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Owner, Token};
use crate::base::time::refresh_interval;
use crate::contract::{Cursor, Grant, Holder, Mode, Record, View, Wake};
use crate::engine::redis::resp::Value;
use crate::engine::redis::server_error::{server_error, unexpected};
use crate::engine_common::queue_limit::too_many_callers;

/// Added to a remaining TTL to be sure that the key has expired, because the server counts whole milliseconds.
const EXPIRY_MARGIN: Duration = Duration::from_millis(2);
/// The interval at which the first waiter polls while another program holds the key. Such a holder sends no wakeup.
pub(crate) const FOREIGN_POLL: std::ops::Range<Duration> =
    Duration::from_millis(50)..Duration::from_millis(200);

/// The result of [`acquire_free`](super::requests::acquire_free).
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FastPath {
    /// The key was set without bypassing a queue, and `raw` was taken while it was held.
    Acquired { raw: u64 },
    /// The key was set, but it may have bypassed a queue, or it was removed again.
    Unconfirmed,
    /// The key is held, or contains other data.
    Occupied,
}

pub(crate) fn parse_fast_path(replies: &[Value], owner: Owner) -> Result<FastPath> {
    match replies {
        [Value::Nil, ..] => Ok(FastPath::Occupied),
        [Value::Ok, Value::Int(queues), Value::Int(raw), stored] => {
            // A negative counter becomes zero, which is above no minimum.
            let raw = u64::try_from(*raw).unwrap_or(0);
            let is_held = matches!(stored, Value::Text(value) if value.starts_with(&owner_prefix(owner)));
            if raw >= Token::RAW_END {
                Err(tokens_exhausted())
            } else if is_held && *queues == 0 {
                Ok(FastPath::Acquired { raw })
            } else {
                Ok(FastPath::Unconfirmed)
            }
        }
        [Value::Error(text), ..] => Err(server_error(text)),
        // The key was set but a later command failed, so the caller must undo the acquisition.
        [Value::Ok, Value::Error(text), ..] | [Value::Ok, _, Value::Error(text), _] => {
            Err(server_error(text).maybe())
        }
        other => Err(unexpected(other)),
    }
}

/// What blocks an acquire request.
#[derive(Debug)]
pub(crate) struct Blocker {
    /// How many waiters are ahead, or `None` if the owner is not queued.
    pub(crate) ahead: Option<usize>,
    /// The holder's remaining TTL.
    remaining: Duration,
    /// Whether the holder is a Tenure client, which wakes the waiters when it releases.
    is_tenure: bool,
    pub(crate) holder: Option<String>,
}

/// The reply of the acquire script or the renewal script.
#[derive(Debug)]
pub(crate) enum Reply {
    Granted(Grant),
    Kept(Duration),
    Busy(Blocker),
    Lost,
    /// The key is in use in a mode that is incompatible with the requested one.
    ModeConflict(Mode),
}

pub(crate) fn parse_reply(value: &Value) -> Result<Reply> {
    let items = value.list()?;
    let kind = items.first().and_then(Value::text).unwrap_or_default();
    match (kind, &items[1.min(items.len())..]) {
        (b"g", [raw, ttl, made]) => {
            let (Some(raw), Some(ttl)) = (raw.count(), ttl.count()) else { return Err(unexpected(items)) };
            if raw >= Token::RAW_END {
                return Err(tokens_exhausted());
            }
            Ok(Reply::Granted(Grant {
                made: *made == Value::Int(1),
                ..Grant::new(raw, Duration::from_millis(ttl))
            }))
        }
        (b"k", [ttl]) => Ok(Reply::Kept(parse_millis(ttl))),
        (b"b", [ahead, remaining, holder]) => {
            let raw = holder.text();
            Ok(Reply::Busy(Blocker {
                ahead: ahead.count().and_then(|ahead| usize::try_from(ahead).ok()),
                remaining: parse_millis(remaining),
                is_tenure: raw.is_none_or(is_ours),
                holder: raw.and_then(describe),
            }))
        }
        (b"l", []) => Ok(Reply::Lost),
        (b"u", [permits]) => {
            Ok(Reply::ModeConflict(match permits.count().and_then(|of| u32::try_from(of).ok()) {
                None | Some(0) => Mode::Exclusive,
                Some(of) => Mode::Permits { take: 1, of },
            }))
        }
        (b"f", [what]) => {
            // The script says "share the key" or "wait for the key".
            Err(too_many_callers(4096, &what.lossy()))
        }
        (b"n", [kind]) => Err(not_a_lock(kind)),
        _ => Err(unexpected(items)),
    }
}

impl Blocker {
    /// Returns how long the waiter may wait before its next request. `jitter` gives the polling interval behind
    /// another program's lock.
    pub(crate) fn ask_within(&self, ttl: Duration, jitter: impl FnOnce() -> Duration) -> Duration {
        let interval = refresh_interval(ttl);
        if self.ahead != Some(0) {
            return interval;
        }
        let until_free = self.remaining + EXPIRY_MARGIN;
        if self.is_tenure { until_free.min(interval) } else { until_free.min(jitter()).min(interval) }
    }
}

fn tokens_exhausted() -> Error {
    Error::new(ErrorKind::Internal, "the fencing token counter has reached its limit of 2^53")
        .maybe()
        .advice("find the program that wrote to tenure:token, and use another prefix")
}

pub(crate) fn not_a_lock(kind: &Value) -> Error {
    let kind = kind.lossy();
    Error::new(
        ErrorKind::NotALock,
        format!("the key contains a {kind}, which is not a lock; it was left unchanged"),
    )
    .advice("choose another key, or set a prefix")
}

/// Parses the reply to [`inspect`](super::requests::inspect).
pub(crate) fn parse_view(reply: &Value, names: Names<'_>, wake: Wake) -> Result<View> {
    let items = reply.list()?;
    let [_, holder, remaining, Value::List(waiters), note, age, permits, Value::List(shared_holders)] = items
    else {
        return Err(if let [_, kind] = items { not_a_lock(kind) } else { unexpected(items) });
    };
    let mut holders: Vec<Holder> = match permits.count() {
        Some(of) => {
            shared_holders.as_chunks().0.iter().filter_map(|fields| parse_shared_holder(fields, of)).collect()
        }
        None => holder.text().map(|raw| holder_of(raw, parse_millis(remaining))).into_iter().collect(),
    };
    // Tokens increase, so this is the order of admission.
    holders.sort_by_key(|holder| holder.raw);
    let waiters = waiters.iter().filter_map(Value::parse).collect();
    let note = note.text().map(|record| (Record(record.to_vec()), parse_millis(age)));
    Ok(View { holders, waiters, record: note, physical: names.all(), wake })
}

/// Parses the reply to `SCAN` into the names and the next cursor.
pub(crate) fn parse_scan(reply: &Value) -> Result<(Vec<&[u8]>, Option<Cursor>)> {
    let [next, Value::List(names)] = reply.list()? else { return Err(unexpected(reply.list()?)) };
    let next = next.lossy();
    let next = (!next.is_empty() && next != "0").then_some(Cursor(next));
    Ok((names.iter().filter_map(Value::text).collect(), next))
}

/// Reads a number of milliseconds. Any other value counts as zero.
pub(crate) fn parse_millis(millis: &Value) -> Duration {
    Duration::from_millis(millis.count().unwrap_or(0))
}

/// Parses a shared holder from its owner, remaining TTL, `<permits taken>|<token>` and value. `of` is the total
/// number of permits, or 0 for a reader.
fn parse_shared_holder([owner, remaining, hold, value]: &[Value; 4], of: u64) -> Option<Holder> {
    let (take, raw) = std::str::from_utf8(hold.text()?).ok()?.split_once('|')?;
    let mode = match u32::try_from(of).ok()? {
        0 => Mode::Shared,
        of => Mode::Permits { take: take.parse().ok()?, of },
    };
    let holder = holder_of(value.text()?, parse_millis(remaining));
    Some(Holder { owner: owner.parse(), mode, raw: raw.parse().ok(), ..holder })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_taken_whose_number_was_refused_must_be_undone() {
        let refused = Value::Error("OOM command not allowed".into());
        let parse =
            |set| parse_fast_path(&[set, Value::Int(0), refused.clone(), Value::Nil], Owner::from_id(1));
        assert!(parse(Value::Ok).unwrap_err().may_have_taken_effect());
        assert!(!parse(refused.clone()).unwrap_err().may_have_taken_effect());
        assert_eq!(parse(Value::Nil).unwrap(), FastPath::Occupied);
    }

    #[test]
    fn only_the_head_asks_early() {
        let ttl = Duration::from_secs(30);
        let jitter = || Duration::from_millis(70);
        let blocker = |ahead, remaining, is_tenure| Blocker {
            ahead,
            remaining: Duration::from_millis(remaining),
            is_tenure,
            holder: None,
        };
        assert_eq!(blocker(Some(0), 40, true).ask_within(ttl, jitter), Duration::from_millis(42));
        assert_eq!(blocker(Some(0), 9000, true).ask_within(ttl, jitter), Duration::from_secs(1));
        assert_eq!(blocker(Some(1), 40, true).ask_within(ttl, jitter), Duration::from_secs(1));
        assert_eq!(blocker(Some(0), 9000, false).ask_within(ttl, jitter), Duration::from_millis(70));
        assert_eq!(blocker(Some(0), 9, false).ask_within(ttl, jitter), Duration::from_millis(11));
        assert_eq!(blocker(Some(3), 9000, false).ask_within(ttl, jitter), Duration::from_secs(1));
    }
}
