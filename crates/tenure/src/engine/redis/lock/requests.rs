//! Encodes the requests that operate on locks. [`replies`](super::replies) parses their replies.

use std::borrow::Cow;
use std::ops::Range;
use std::time::Duration;

use super::counter::Counter;
use super::names::Names;
use super::scripts::{ACQUIRE, INSPECT, PROBE, RELEASE, RENEW, RENEW_MIGRATING, STEP, Script, WRITE_RECORD};
use super::value::{OWNER_PREFIX_BYTES, hex, owner_prefix};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Owner;
use crate::base::time::{handoff_ttl, millis, refresh_interval};
use crate::contract::{AcquireRequest, LockEntry, Mode};
use crate::engine::redis::connection::Request;
use crate::engine::redis::identity::Check;
use crate::engine::redis::merge::Mergeable;
use crate::engine::redis::resp::Encoder;
use crate::engine_common::requests::Waiters;

/// What the acquire script may assume about its request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum AcquireKind {
    /// An ordinary acquire request, for which [`acquire_free`] has created nothing.
    Ordinary,
    /// [`acquire_free`] has created the lock, but has not settled the request. The script either confirms that lock or
    /// passes it to the waiters.
    AfterCreation,
    /// Only the holder may make the request, so the script must not create a lock.
    HolderOnly,
}

/// What a release expects to find.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Entry {
    /// An exclusive lock whose grant this client has received.
    ExclusiveLock,
    /// Anything else, including the result of an acquire request that is still unanswered.
    Unknown,
}

impl Entry {
    pub(crate) fn of(lock_entry: &LockEntry) -> Entry {
        if lock_entry.mode == Mode::Exclusive && lock_entry.raw.is_some() {
            Entry::ExclusiveLock
        } else {
            Entry::Unknown
        }
    }
}

/// Returns how long a queue entry lasts without a refresh.
fn entry_ttl_ms(ttl: Duration) -> u64 {
    millis(refresh_interval(ttl) * 3)
}

/// The fast path for a free key. It sets the key, checks whether it bypassed a queue, gets a token, and reads the key.
///
/// Other clients' commands can run between these four. If the key is still the owner's at the end, the token was taken
/// while the lock was held, so every later holder gets a larger one. The queue is checked before the token is taken,
/// because a queued owner could lose its lock and be handed another one.
pub(crate) fn acquire_free(
    names: Names<'_>,
    request: &AcquireRequest,
    value: &[&[u8]],
    counter: &Counter<'_>,
) -> Request {
    let mut out = Encoder::with_capacity(448 + request.value.len() * 2);
    let set = out.range_of(|out| {
        out.command(6).word(b"SET").parts(&names.lock()).parts(value);
        out.word(b"NX").word(b"PX").number(millis(request.ttl))
    });
    let queue = out.command(2).word(b"EXISTS").range_of(|out| out.parts(&names.queue()));
    let counter_name = counter.write_increment(&mut out);
    // The key may be another program's large string.
    let read = out.range_of(|out| {
        out.command(4).word(b"GETRANGE").parts(&names.lock()).number(0).number(OWNER_PREFIX_BYTES as u64 - 1)
    });
    Request {
        check: Check::Required,
        repl_id: counter.repl_id,
        mergeable: counter.repl_id.is_none().then_some(Mergeable::Acquire {
            set,
            queue,
            counter: counter_name,
            read,
        }),
        ..Request::several(out.into_bytes(), 4)
    }
}

/// The acquire script, which handles every case that [`acquire_free`] cannot.
pub(crate) fn acquire(
    names: Names<'_>,
    request: &AcquireRequest,
    value: &[u8],
    counter: &Counter<'_>,
    channel: &[u8],
    minimum: u64,
    kind: AcquireKind,
) -> Request {
    let mut out = Encoder::with_capacity(640 + value.len());
    begin_call(&ACQUIRE, &mut out, 10, names, counter);
    out.word(&owner_prefix(request.owner)).number(millis(request.ttl)).word(value);
    out.number(millis(handoff_ttl(request.ttl))).number(entry_ttl_ms(request.ttl)).word(channel);
    out.word(if kind == AcquireKind::HolderOnly { b"h" } else { encode_flag(request.join) }).number(minimum);
    out.word(encode_flag(kind == AcquireKind::AfterCreation)).word(encode_mode(request.mode).as_bytes());
    Request { check: Check::Required, repl_id: counter.repl_id, ..Request::script(&ACQUIRE, out) }
}

/// Releases a lock or removes a queue entry. The request is sent even if its caller no longer waits for the reply.
pub(crate) fn release(names: Names<'_>, owner: Owner, counter: &Counter<'_>, entry: Entry) -> Request {
    let mut out = Encoder::with_capacity(512);
    let KeyWords { lock, queue } = begin_call(&RELEASE, &mut out, 1, names, counter);
    let owner = out.range_of(|out| out.word(&owner_prefix(owner)));
    // The keys of a merged request would be in different slots of a cluster.
    let is_mergeable = entry == Entry::ExclusiveLock && counter.repl_id.is_none();
    Request {
        must_send: true,
        check: Check::Ahead,
        repl_id: counter.repl_id,
        mergeable: is_mergeable.then_some(Mergeable::Release { lock, queue, owner }),
        ..Request::script(&RELEASE, out)
    }
}

/// Appends the renewal of a lock or a queue entry.
pub(crate) fn renew(out: &mut Encoder, names: Names<'_>, lock_entry: &LockEntry, counter: &Counter<'_>) {
    begin_call(&RENEW, out, 3, names, counter);
    out.word(&owner_prefix(lock_entry.owner))
        .number(millis(lock_entry.term))
        .number(entry_ttl_ms(lock_entry.term));
}

/// Renews a held lock in a migrating slot. The call carries the script's source, because `ASKING` applies only to the
/// next command.
pub(crate) fn renew_migrating(names: Names<'_>, lock_entry: &LockEntry) -> Vec<u8> {
    let mut out = Encoder::default();
    if lock_entry.mode == Mode::Exclusive {
        RENEW_MIGRATING.call_with_source(&mut out, 1, 2).parts(&names.lock());
    } else {
        RENEW_MIGRATING.call_with_source(&mut out, 3, 2).parts(&names.lock());
        out.parts(&names.holders()).parts(&names.holds());
    }
    out.word(&owner_prefix(lock_entry.owner)).number(millis(lock_entry.term));
    out.into_bytes()
}

/// Stores a run record if the owner holds the key.
pub(crate) fn write_record(names: Names<'_>, owner: Owner, record: &[u8]) -> Request {
    let mut out = Encoder::with_capacity(320 + record.len());
    WRITE_RECORD
        .call(&mut out, 4, 2)
        .parts(&names.lock())
        .parts(&names.note())
        .parts(&names.holders())
        .parts(&names.holds());
    out.word(&owner_prefix(owner)).word(record);
    Request::script(&WRITE_RECORD, out)
}

/// Reads the holders, the waiters and the run record of a key.
pub(crate) fn inspect(names: Names<'_>, waiters: Waiters) -> Request {
    let mut out = Encoder::with_capacity(320);
    INSPECT
        .call(&mut out, 6, 1)
        .parts(&names.lock())
        .parts(&names.queue())
        .parts(&names.entries())
        .parts(&names.note())
        .parts(&names.holders())
        .parts(&names.holds());
    out.word(encode_flag(waiters == Waiters::Listed));
    Request::script(&INSPECT, out)
}

/// Requests one page of the string keys whose names start with `<prefix><starts_with>`.
pub(crate) fn scan(after: Option<&str>, prefix: &str, starts_with: &str) -> Result<Request> {
    let cursor = after.unwrap_or("0");
    if cursor.is_empty() || !cursor.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(invalid_cursor());
    }
    let mut pattern = String::new();
    for character in prefix.chars().chain(starts_with.chars()) {
        if "*?[]\\^".contains(character) {
            pattern.push('\\');
        }
        pattern.push(character);
    }
    pattern.push('*');
    Ok(Request::command(&[
        b"SCAN",
        cursor.as_bytes(),
        b"MATCH",
        pattern.as_bytes(),
        b"COUNT",
        b"1000",
        b"TYPE",
        b"string",
    ]))
}

pub(crate) fn invalid_cursor() -> Error {
    Error::new(ErrorKind::Invalid, "the cursor does not belong to this engine")
}

/// Reads the first bytes of each value, which distinguishes locks from other strings without fetching large values.
pub(crate) fn value_prefixes(names: &[&[u8]]) -> Request {
    let mut out = Encoder::default();
    for name in names {
        out.command(4).word(b"GETRANGE").word(name).number(0).number(OWNER_PREFIX_BYTES as u64 - 1);
    }
    Request::several(out.into_bytes(), names.len())
}

/// Tries every command that the scripts use, to check the user's permissions. `counters` are the keys that scripts
/// receive for the token counter.
pub(crate) fn probe(prefix: &str, counters: &[&[u8]], channel: &[u8]) -> Vec<u8> {
    let mut out = Encoder::default();
    PROBE.call_with_source(&mut out, 3 + counters.len(), 1);
    // No auxiliary key of a lock has these suffixes, so a lock named `probe` is not disturbed.
    for auxiliary in [&b"}:probe-lock"[..], b"}:probe-queue", b"}:probe-entries"] {
        out.parts(&[prefix.as_bytes(), b"tenure:{probe", auxiliary]);
    }
    for counter in counters {
        out.word(counter);
    }
    out.word(channel);
    out.into_bytes()
}

/// Makes the smallest possible write to a key's counter, so that `WAIT` has a write to wait for.
pub(crate) fn touch_counter(counter: &Counter<'_>) -> Vec<u8> {
    let mut out = Encoder::default();
    STEP.call_with_source(&mut out, 1, usize::from(counter.repl_id.is_some())).word(&counter.name);
    if let Some(repl_id) = counter.repl_id {
        out.word(&hex::<16>(repl_id.into()));
    }
    out.into_bytes()
}

/// Where the first two keys of a script call are in its bytes.
struct KeyWords {
    lock: Range<usize>,
    queue: Range<usize>,
}

/// Begins a script call with the keys that the acquire, renewal and release scripts share.
fn begin_call(
    script: &Script,
    out: &mut Encoder,
    arguments: usize,
    names: Names<'_>,
    counter: &Counter<'_>,
) -> KeyWords {
    script.call(out, 5 + counter.key_count(), arguments);
    let lock = out.range_of(|out| out.parts(&names.lock()));
    let queue = out.range_of(|out| out.parts(&names.queue()));
    out.parts(&names.entries()).word(&counter.name).parts(&names.holders()).parts(&names.holds());
    counter.write_repl_id(out);
    KeyWords { lock, queue }
}

/// Encodes a mode for scripts and queue entries.
fn encode_mode(mode: Mode) -> Cow<'static, str> {
    match mode {
        Mode::Exclusive => "x".into(),
        Mode::Shared => "s".into(),
        Mode::Permits { take, of } => format!("{take}/{of}").into(),
    }
}

fn encode_flag(flag: bool) -> &'static [u8] {
    if flag { b"1" } else { b"0" }
}

/// Converts a duration to the microseconds that the Redlock scripts use.
pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::key::Key;

    #[test]
    fn golden_free_acquire() {
        let key = Key::new("a").unwrap();
        let names = Names::new("", &key).unwrap();
        let acquire =
            AcquireRequest::new(key.clone(), Owner::from_id(1), Mode::Exclusive, Duration::from_secs(30))
                .with_join(true);
        let request = acquire_free(names, &acquire, &[b"v"], &Counter::of_server(b"tenure:token"));
        let expected = "*6\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nv\r\n$2\r\nNX\r\n$2\r\nPX\r\n$5\r\n30000\r\n\
            *2\r\n$6\r\nEXISTS\r\n$16\r\ntenure:{a}:queue\r\n*2\r\n$4\r\nINCR\r\n$12\r\ntenure:token\r\n\
            *4\r\n$8\r\nGETRANGE\r\n$1\r\na\r\n$1\r\n0\r\n$2\r\n35\r\n";
        assert_eq!(String::from_utf8(request.bytes).unwrap(), expected);
        assert_eq!(request.reply_count, Some(4));
        // On a cluster, only the command that gets the token differs.
        let request = acquire_free(names, &acquire, &[b"v"], &Counter::of_slot("", names.slot(), Some(0xab)));
        let expected = expected.replace(
            "*2\r\n$4\r\nINCR\r\n$12\r\ntenure:token\r\n",
            "*4\r\n$7\r\nHINCRBY\r\n$20\r\ntenure:{20200}:token\r\n$16\r\n00000000000000ab\r\n$1\r\n1\r\n",
        );
        assert_eq!(String::from_utf8(request.bytes).unwrap(), expected);
    }

    #[test]
    fn a_listing_takes_its_text_literally() {
        let request = scan(None, "p:", "a*[b").unwrap();
        let text = String::from_utf8(request.bytes).unwrap();
        assert!(text.contains("\r\np:a\\*\\[b*\r\n"), "{text}");
    }
}
