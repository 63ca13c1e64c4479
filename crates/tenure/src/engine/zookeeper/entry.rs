//! The stored format of queue entries: their names and their data. Other versions of Tenure and other lock recipes
//! read it, so it must not change.
//!
//! An entry is named `_c_<owner as UUID>-<mode>-lock-<sequence number>`. That is Curator's form, with the owner as the
//! GUID and the mode inserted before the marker that Curator's mutex looks for.
//!
//! An entry's data is `t1:<pid>@<host>:<TTL in ms>:<raw token>:<Unix ms>`, a line feed, and the holder's value. The
//! token and the time preserve what a node's stat loses when the node is recreated, and may be 0 until then. In the
//! latch layout, an entry with a value stores only that value, because `LeaderLatch` reads it as the leader's id.

use std::time::Duration;

use super::Layout;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::Owner;
use crate::contract::Mode;
use crate::engine_common::ordered::{Ordered, format_mode, parse_mode};

const SEQUENCE_DIGITS: usize = 10;
/// The length of a UUID, including its dashes.
const UUID_LEN: usize = 36;
/// An upper bound on the length of Tenure's entry names, including the slash before them.
pub(super) const MAX_NAME_BYTES: usize = 90;
/// The largest sequence number that is accepted. The server's counter overflows at 2^31, and then repeats numbers.
const MAX_SEQUENCE: u64 = 2_000_000_000;

/// The kind of recipe that has created an entry.
#[derive(Clone, Copy)]
enum Recipe {
    /// The recipe can share a queue with Tenure in this layout, and its entries have this mode.
    Compatible(Mode, Layout),
    /// The recipe ignores Tenure's entries, so the two would not exclude each other.
    Incompatible,
}

/// The markers that precede the sequence number in entry names.
const MARKERS: [(&str, Recipe); 8] = [
    // Curator's InterProcessMutex, Go's clients and Tenure itself.
    ("lock-", Recipe::Compatible(Mode::Exclusive, Layout::Lock)),
    ("request-", Recipe::Compatible(Mode::Exclusive, Layout::Lock)),
    // kazoo's Lock, WriteLock and Election, and its ReadLock.
    ("__lock__", Recipe::Compatible(Mode::Exclusive, Layout::Lock)),
    ("__rlock__", Recipe::Compatible(Mode::Shared, Layout::Lock)),
    // Curator's LeaderLatch.
    ("latch-", Recipe::Compatible(Mode::Exclusive, Layout::Latch)),
    // Curator's InterProcessReadWriteLock and its semaphores.
    ("__READ__", Recipe::Incompatible),
    ("__WRIT__", Recipe::Incompatible),
    ("lease-", Recipe::Incompatible),
];

/// A holder or waiter of any client, as far as its name describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) name: String,
    /// The server's sequence number, which orders the queue.
    pub(super) sequence: u64,
    pub(super) mode: Mode,
}

impl Entry {
    /// Parses a child of a lock's directory. Returns `None` if it is not an entry.
    ///
    /// # Errors
    /// `NotALock` if the entry's recipe would ignore Tenure's entries, and `Full` if the directory is about to run out
    /// of sequence numbers.
    pub(super) fn parse(name: String, layout: Layout) -> Result<Option<Entry>> {
        let Some(NameParts { head, sequence, recipe }) = NameParts::parse(&name) else { return Ok(None) };
        let recipe_mode = match recipe {
            Recipe::Compatible(mode, recipe_layout) if recipe_layout == layout => mode,
            Recipe::Compatible(..) => return Err(wrong_layout(&name, layout)),
            Recipe::Incompatible => return Err(incompatible_recipe(&name)),
        };
        if sequence > MAX_SEQUENCE {
            return Err(sequence_exhausted());
        }
        let mode = parse_tenure_head(head).map_or(recipe_mode, |(_, mode)| mode);
        Ok(Some(Entry { name, sequence, mode }))
    }

    /// Returns `None` if the entry is not one of Tenure's.
    pub(super) fn owner(&self) -> Option<Owner> {
        let (uuid, _) = parse_tenure_head(NameParts::parse(&self.name)?.head)?;
        uuid.replace('-', "").parse().ok()
    }
}

/// The common prefix of the names of all entries of an owner.
pub(super) fn owner_prefix(owner: Owner) -> String {
    let hex = owner.to_string();
    format!("_c_{}-{}-{}-{}-{}-", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

/// The name of an owner's entry without the sequence number, which the server appends.
pub(super) fn name_before_sequence(owner: Owner, mode: Mode, layout: Layout) -> String {
    let marker = match layout {
        Layout::Lock => "lock",
        Layout::Latch => "latch",
    };
    format!("{}{}-{marker}-", owner_prefix(owner), format_mode(mode))
}

/// Whether a name has the form of an entry of any known recipe.
pub(super) fn is_entry(name: &str) -> bool {
    NameParts::parse(name).is_some()
}

/// Whether a name shows that its directory is in use as a queue. Other applications also end names with large numbers.
pub(super) fn is_entry_with_valid_sequence(name: &str) -> bool {
    NameParts::parse(name).is_some_and(|parts| parts.sequence <= MAX_SEQUENCE)
}

/// An entry name of the form `<head><marker><sequence number>`.
struct NameParts<'a> {
    head: &'a str,
    /// This is `u64::MAX` for a negative number, which the server assigns after its counter has overflowed.
    sequence: u64,
    recipe: Recipe,
}

impl NameParts<'_> {
    fn parse(name: &str) -> Option<NameParts<'_>> {
        let (stem, digits) = name.split_at_checked(name.len().checked_sub(SEQUENCE_DIGITS)?)?;
        let (stem, sequence) = match parse_digits(digits) {
            Some(sequence) if find_marker(stem).is_some() => (stem, sequence),
            // A minus sign and ten digits.
            Some(_) => (stem.strip_suffix('-')?, u64::MAX),
            // A minus sign and nine digits.
            None => {
                parse_digits(digits.strip_prefix('-')?)?;
                (stem, u64::MAX)
            }
        };
        let (marker, recipe) = find_marker(stem)?;
        Some(NameParts { head: &stem[..stem.len() - marker.len()], sequence, recipe })
    }
}

/// Parses a number that has no sign.
fn parse_digits(text: &str) -> Option<u64> {
    if text.as_bytes().first()?.is_ascii_digit() { text.parse().ok() } else { None }
}

fn find_marker(stem: &str) -> Option<(&'static str, Recipe)> {
    MARKERS.iter().find(|(marker, _)| stem.ends_with(marker)).copied()
}

/// Splits `_c_<uuid>-<mode>-` into the UUID and the mode. Long queues are read often, so the UUID is not validated.
fn parse_tenure_head(head: &str) -> Option<(&str, Mode)> {
    let (uuid, mode) = head.strip_prefix("_c_")?.strip_suffix('-')?.split_at_checked(UUID_LEN)?;
    Some((uuid, parse_mode(mode.strip_prefix('-')?)?))
}

fn wrong_layout(name: &str, layout: Layout) -> Error {
    let (recipe, advice) = match layout {
        Layout::Lock => ("a LeaderLatch", "add layout=latch to the URL, or use another key"),
        Layout::Latch => ("a lock", "remove layout=latch from the URL, or use another key"),
    };
    let what = format!("the entry \"{name}\" belongs to {recipe}, which would ignore this client's entries");
    Error::new(ErrorKind::NotALock, what).advice(advice)
}

fn incompatible_recipe(name: &str) -> Error {
    let what = format!("the entry \"{name}\" belongs to a recipe that would ignore Tenure's entries");
    Error::new(ErrorKind::NotALock, what).advice("use another key")
}

fn sequence_exhausted() -> Error {
    let what =
        format!("the directory's sequence numbers have passed {MAX_SEQUENCE} and are about to overflow");
    Error::new(ErrorKind::Full, what).advice("delete the directory while the lock has no holder or waiter")
}

/// Parses the children of a directory as the queue of its key. Children that are not entries are ignored.
pub(super) fn parse_queue(children: Vec<String>, layout: Layout) -> Result<Ordered<Entry>> {
    let parsed = children.into_iter().filter_map(|name| Entry::parse(name, layout).transpose());
    let mut entries = parsed.collect::<Result<Vec<Entry>>>()?;
    entries.sort_unstable_by_key(|entry| entry.sequence);
    Ok(Ordered::new(entries, |entry| entry.mode))
}

/// The index of the entry at `path` in its queue. The owner would not identify it, because an earlier entry of the same
/// owner can remain on a closed session until the server expires that.
pub(super) fn index_of(queue: &Ordered<Entry>, path: &str) -> Option<usize> {
    let (_, name) = path.rsplit_once('/')?;
    queue.entries.iter().position(|entry| entry.name == name)
}

/// The data of one of Tenure's entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Content {
    /// The `pid@host` of the entry's process, for display.
    pub(super) host: String,
    pub(super) ttl: Duration,
    /// If this is `None`, the token is derived from the node's `czxid`.
    pub(super) raw_token: Option<u64>,
    /// The creation time of the original node. If this is `None`, it is the node's `ctime`.
    pub(super) since_ms: Option<u64>,
    pub(super) value: Vec<u8>,
}

impl Content {
    pub(super) fn encode(&self, layout: Layout) -> Vec<u8> {
        if layout == Layout::Latch && !self.value.is_empty() {
            return self.value.clone();
        }
        let ttl_ms = self.ttl.as_millis();
        let raw_token = self.raw_token.unwrap_or_default();
        let since_ms = self.since_ms.unwrap_or_default();
        let header = format!("t1:{}:{ttl_ms}:{raw_token}:{since_ms}\n", self.host);
        [header.as_bytes(), &self.value].concat()
    }

    /// Returns `None` for data without a header, such as that of another program.
    pub(super) fn parse(data: &[u8]) -> Option<Content> {
        let end = data.iter().position(|byte| *byte == b'\n')?;
        let header = std::str::from_utf8(&data[..end]).ok()?.strip_prefix("t1:")?;
        // The host may contain colons, so the fields are parsed from the right.
        let mut fields = header.rsplitn(4, ':');
        let mut next_number = || fields.next()?.parse::<u64>().ok();
        let since_ms = next_number()?;
        let raw_token = next_number()?;
        let ttl = Duration::from_millis(next_number()?);
        let host = fields.next()?.to_owned();
        let nonzero = |number: u64| (number > 0).then_some(number);
        Some(Content {
            host,
            ttl,
            raw_token: nonzero(raw_token),
            since_ms: nonzero(since_ms),
            value: data[end + 1..].to_vec(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWNER: Owner = Owner::from_id(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
    const PERMITS: Mode = Mode::Permits { take: 2, of: 5 };

    #[test]
    fn golden_entries() {
        let uuid = "01234567-89ab-cdef-0011-223344556677";
        for (mode, layout, end) in [
            (Mode::Exclusive, Layout::Lock, "-x-lock-"),
            (Mode::Shared, Layout::Lock, "-s-lock-"),
            (PERMITS, Layout::Lock, "-2of5-lock-"),
            (Mode::Exclusive, Layout::Latch, "-x-latch-"),
        ] {
            let stem = name_before_sequence(OWNER, mode, layout);
            assert_eq!(stem, format!("_c_{uuid}{end}"));
            let name = format!("{stem}0000000042");
            let entry = Entry::parse(name.clone(), layout).unwrap().unwrap();
            assert_eq!(entry.owner(), Some(OWNER));
            assert_eq!(entry, Entry { name, sequence: 42, mode });
        }
    }

    #[test]
    fn entries_of_other_programs_are_parsed() {
        for (name, sequence, mode) in [
            ("_c_01234567-89ab-cdef-0011-223344556677-lock-0000000007", 7, Mode::Exclusive),
            ("_c_0123456789abcdef0011223344556677-lock-0000000007", 7, Mode::Exclusive),
            ("lock-0000000000", 0, Mode::Exclusive),
            ("0123456789abcdef0011223344556677__lock__0000000012", 12, Mode::Exclusive),
            ("0123456789abcdef0011223344556677__rlock__0000000012", 12, Mode::Shared),
            ("request-2000000000", 2_000_000_000, Mode::Exclusive),
        ] {
            let entry = Entry::parse(name.to_owned(), Layout::Lock).unwrap().expect(name);
            assert_eq!(entry.owner(), None);
            assert_eq!(entry, Entry { name: name.to_owned(), sequence, mode });
        }
        for name in [
            "",
            "7",
            "0000000007",
            "lock-7",
            "lock-00000000071",
            "a-0000000007",
            "x-lock-000000000%37",
            "é日本語",
        ] {
            assert_eq!(Entry::parse(name.to_owned(), Layout::Lock).unwrap(), None, "{name}");
        }
    }

    #[test]
    fn entries_of_incompatible_recipes_are_rejected() {
        for (name, layout, kind) in [
            ("_c_01234567-89ab-cdef-0011-223344556677-latch-0000000007", Layout::Lock, ErrorKind::NotALock),
            ("lock-0000000007", Layout::Latch, ErrorKind::NotALock),
            ("_c_01234567-89ab-cdef-0011-223344556677-__READ__0000000007", Layout::Lock, ErrorKind::NotALock),
            ("x__WRIT__0000000007", Layout::Lock, ErrorKind::NotALock),
            ("lock-2000000001", Layout::Lock, ErrorKind::Full),
            ("lock--2147483648", Layout::Lock, ErrorKind::Full),
            ("lock--000000005", Layout::Lock, ErrorKind::Full),
        ] {
            let error = Entry::parse(name.to_owned(), layout).unwrap_err();
            assert_eq!(error.kind(), kind, "{name}: {error}");
        }
    }

    #[test]
    fn golden_value() {
        let mut data = Content {
            host: "7@db::1".to_owned(),
            ttl: Duration::from_secs(30),
            raw_token: None,
            since_ms: None,
            value: b"a\n\0b".to_vec(),
        };
        assert_eq!(data.encode(Layout::Lock), b"t1:7@db::1:30000:0:0\na\n\0b");
        assert_eq!(Content::parse(&data.encode(Layout::Lock)).as_ref(), Some(&data));
        data.raw_token = Some(12);
        data.since_ms = Some(5);
        assert_eq!(data.encode(Layout::Lock), b"t1:7@db::1:30000:12:5\na\n\0b");
        assert_eq!(Content::parse(&data.encode(Layout::Lock)).as_ref(), Some(&data));
        assert_eq!(data.encode(Layout::Latch), data.value);
        data.value.clear();
        assert_eq!(data.encode(Layout::Latch), data.encode(Layout::Lock));
        for foreign in [&b""[..], b"10.0.0.1", b"t1:x\n", b"\xff\n"] {
            assert_eq!(Content::parse(foreign), None);
        }
    }

    #[test]
    fn a_queue_is_ordered_by_sequence_number() {
        let name = |at: u128| {
            format!("{}{at:010}", name_before_sequence(Owner::from_id(at), Mode::Exclusive, Layout::Lock))
        };
        // The server lists children in no particular order, and some of them may not be entries.
        let children = [2, 0, 1].map(name).into_iter().chain(["other".to_owned()]).collect();
        let queue = parse_queue(children, Layout::Lock).unwrap();
        let found = [0, 1, 2, 3].map(|at| index_of(&queue, &format!("/locks/k/{}", name(at))));
        assert_eq!(found, [Some(0), Some(1), Some(2), None]);
    }
}
