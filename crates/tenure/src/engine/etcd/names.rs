//! The stored format: the names and values of lock entries. Other versions of Tenure and Go programs read it, so it
//! must not change.
//!
//! Every holder and waiter has an entry in the directory `<prefix><key>/`. There are three forms:
//!
//! | form | name | value |
//! | --- | --- | --- |
//! | Go's `concurrency` package | `<lease>` | the holder's value |
//! | reusable | `<lease>.<number>.<mode>..<pid>@<host>` | `<owner>.<since>`, followed by `.<value>` if one is set later |
//! | unique | `<lease>.<owner>.<mode>.<since>.<pid>@<host>` | the holder's value |
//!
//! `<lease>` is the entry's first lease, and `<since>` is its creation time in Unix milliseconds, for display only.
//! Both are hexadecimal, and so is `<owner>`. In the reusable form, `<owner>.<since>` is called the *header*.
//!
//! Tenure uses the unique form for an entry that starts with a value, so that Go programs can read that value and
//! observe an election's leader. Otherwise it reuses names. etcd indexes every name that it has ever stored until its
//! history is compacted, and a range read pays for all of them, so unique names make a busy lock slower over time.
//!
//! A grant notification appends the entry's successors to its header: `<owner>.<since>;<successor>;<successor>…`.
//! Each successor is written as `<name without the directory>,<create revision in hex>,<owner>.<since>`.

use super::client::proto::KeyValue;
use crate::base::key::{Key, Owner};
use crate::contract::Mode;
use crate::engine_common::ordered::{format_mode, parse_mode};

/// The common prefix of all entries of a key, including the trailing slash.
pub(super) fn directory(prefix: &str, key: &Key) -> Vec<u8> {
    format!("{prefix}{key}/").into_bytes()
}

/// `<pid>@<host>`, the suffix of this process's entry names. It has a bounded length and contains no `/`, `,` or `;`.
pub(super) fn identity() -> String {
    const MAX_HOST_BYTES: usize = 64;
    let mut label = crate::base::process::plain_label();
    let host_start = label.find('@').map_or(0, |at| at + 1);
    label.truncate(host_start + MAX_HOST_BYTES);
    label
}

pub(super) fn reusable_name(
    directory: &[u8],
    lease: i64,
    number: u32,
    mode: Mode,
    identity: &str,
) -> Vec<u8> {
    let mode = format_mode(mode);
    [directory, format!("{lease:x}.{number}.{mode}..{identity}").as_bytes()].concat()
}

/// The start of the value of an entry with a reusable name.
pub(super) fn header(owner: Owner, since: u64) -> Vec<u8> {
    format!("{owner}.{since:x}").into_bytes()
}

pub(super) fn unique_name(
    directory: &[u8],
    lease: i64,
    owner: Owner,
    mode: Mode,
    since: u64,
    identity: &str,
) -> Vec<u8> {
    let mode = format_mode(mode);
    [directory, format!("{lease:x}.{owner}.{mode}.{since:x}.{identity}").as_bytes()].concat()
}

/// The exclusive end of the range of all names that start with `prefix`.
pub(super) fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end;
        }
    }
    // No greater name exists. In etcd, this range end means the end of the key space.
    vec![0]
}

/// Splits a name into its directory, including the trailing slash, and the rest.
pub(super) fn split(name: &[u8]) -> (&[u8], &[u8]) {
    name.split_at(name.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1))
}

/// `<directory><lease>.`, the common prefix of a client's entries that were created for one key on one lease.
pub(super) fn lease_prefix(name: &[u8]) -> &[u8] {
    let (directory, rest) = split(name);
    &name[..directory.len() + rest.iter().position(|byte| *byte == b'.').map_or(0, |dot| dot + 1)]
}

/// Parses the successors from the new `value` of the entry that has this `name` and `header`.
///
/// Returns `None` unless the value is a grant notification for that entry. A value that a holder has set is never
/// mistaken for one, whatever it contains.
pub(super) fn parse_grant_notification(name: &[u8], header: &[u8], value: &[u8]) -> Option<Vec<Entry>> {
    if header.is_empty() {
        return None;
    }
    let successors = value.strip_prefix(header)?.strip_prefix(b";")?;
    let (directory, _) = split(name);
    let parse_successor = |successor: &[u8]| {
        let mut fields = successor.splitn(3, |byte| *byte == b',');
        let key = [directory, fields.next()?].concat();
        let create_revision = i64::from_str_radix(std::str::from_utf8(fields.next()?).ok()?, 16).ok()?;
        let value = fields.next()?.to_vec();
        // The successor's lease is irrelevant here, but an entry must have one.
        Entry::parse(KeyValue { key, create_revision, mod_revision: create_revision, value, lease: 1 })
    };
    successors.split(|byte| *byte == b';').map(parse_successor).collect()
}

/// Whether a name has the form of a lock entry. Only its lease can show whether it is one.
pub(super) fn may_be_entry(name: &[u8]) -> bool {
    let first = split(name).1.split(|byte| *byte == b'.').next();
    let lease = first.and_then(|first| i64::from_str_radix(std::str::from_utf8(first).ok()?, 16).ok());
    let lease = lease.unwrap_or_default();
    Entry::parse(KeyValue { key: name.to_vec(), lease, ..KeyValue::default() }).is_some()
}

/// A holder or waiter of any client, as it is stored in etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) name: Vec<u8>,
    /// Whether Tenure created the entry, and not Go's `concurrency` package.
    is_from_tenure: bool,
    /// This is `None` if another program created the entry or overwrote its header.
    pub(super) owner: Option<Owner>,
    /// The creation time in Unix milliseconds, by the clock of the entry's client.
    pub(super) since: Option<u64>,
    pub(super) mode: Mode,
    pub(super) create_revision: i64,
    pub(super) mod_revision: i64,
    pub(super) lease: i64,
    /// The holder's value, without any header.
    pub(super) value: Vec<u8>,
}

impl Entry {
    /// Parses a stored key. Returns `None` if it is not a lock entry.
    pub(super) fn parse(stored: KeyValue) -> Option<Entry> {
        let KeyValue { key: name, create_revision, mod_revision, lease, value } = stored;
        let (directory, rest) = split(&name);
        // A key without a lease would never expire, so it cannot be a lock entry.
        if lease == 0 || directory.is_empty() {
            return None;
        }
        let mut fields = std::str::from_utf8(rest).ok()?.splitn(5, '.');
        let first_lease = fields.next()?;
        let Some(owner_or_number) = fields.next() else {
            let is_from_go = first_lease == format!("{lease:x}");
            return is_from_go.then_some(Entry {
                name,
                is_from_tenure: false,
                owner: None,
                since: None,
                mode: Mode::Exclusive,
                create_revision,
                mod_revision,
                lease,
                value,
            });
        };
        let mode = parse_mode(fields.next()?)?;
        let since = fields.next()?;
        let _identity = fields.next()?;
        let Content { owner, since, value } = if since.is_empty() {
            owner_or_number.parse::<u32>().ok()?;
            Content::parse(&value)
        } else {
            let owner = Some(owner_or_number.parse().ok()?);
            Content { owner, since: u64::from_str_radix(since, 16).ok(), value }
        };
        Some(Entry {
            name,
            is_from_tenure: true,
            owner,
            since,
            mode,
            create_revision,
            mod_revision,
            lease,
            value,
        })
    }

    /// Whether the entry takes part in successor notification, both as a receiver and as a sender.
    pub(super) fn uses_notifications(&self) -> bool {
        self.is_from_tenure && self.mode == Mode::Exclusive
    }

    /// The entry's header, provided that the entry has never been modified and has no holder's value.
    fn unmodified_header(&self) -> Option<Vec<u8>> {
        if !self.value.is_empty() || self.mod_revision != self.create_revision {
            return None;
        }
        Some(header(self.owner?, self.since?))
    }

    /// The value that tells this entry that it holds the lock, and lists its successors. Returns `None` if writing that
    /// value could overwrite other data in the entry.
    pub(super) fn grant_notification(&self, successors: &[Entry]) -> Option<Vec<u8>> {
        let mut notification = self.unmodified_header()?;
        for successor in successors {
            let Some(header) = successor.unmodified_header() else { break };
            let revision = format!(",{:x},", successor.create_revision);
            notification.extend([b";", split(&successor.name).1, revision.as_bytes(), &header].concat());
        }
        Some(notification)
    }

    /// The key of the lock that this entry belongs to.
    pub(super) fn key(&self, prefix: &str) -> Option<Key> {
        let directory = std::str::from_utf8(split(&self.name).0).ok()?;
        Key::new(directory.strip_suffix('/')?.strip_prefix(prefix)?).ok()
    }

    /// The `pid@host` of the process that created the entry, if that process uses Tenure.
    pub(super) fn host(&self) -> Option<&str> {
        std::str::from_utf8(split(&self.name).1).ok()?.splitn(5, '.').nth(4)
    }
}

/// The fields that an entry with a reusable name keeps in its value.
struct Content {
    owner: Option<Owner>,
    since: Option<u64>,
    value: Vec<u8>,
}

impl Content {
    fn parse(stored: &[u8]) -> Content {
        let mut fields = stored.splitn(3, |byte| *byte == b'.');
        let mut next_text = || std::str::from_utf8(fields.next()?).ok();
        let owner = next_text().and_then(|owner| owner.parse().ok());
        let since = next_text();
        let (since, value) = match since.and_then(|since| since.split_once(';')) {
            // What follows is the successor list of a grant notification, and not the holder's value.
            Some((since, _)) => (Some(since), Vec::new()),
            None => (since, fields.next().unwrap_or_default().to_vec()),
        };
        Content { owner, since: since.and_then(|since| u64::from_str_radix(since, 16).ok()), value }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(name: &str, lease: i64, value: &[u8]) -> Option<Entry> {
        let key = name.as_bytes().to_vec();
        Entry::parse(KeyValue {
            key,
            value: value.to_vec(),
            create_revision: 7,
            lease,
            ..KeyValue::default()
        })
    }

    const MODES: [(Mode, &str); 3] =
        [(Mode::Exclusive, "x"), (Mode::Shared, "s"), (Mode::Permits { take: 2, of: 10 }, "2of10")];

    #[test]
    fn golden_unique_names() {
        let key = Key::new("orders/42").unwrap();
        let owner = Owner::from_id(0xab);
        let directory = directory("app:", &key);
        assert_eq!(directory, b"app:orders/42/");
        assert_eq!(prefix_end(&directory), b"app:orders/420");
        let zeros = "0".repeat(30);
        for (mode, word) in MODES {
            let name = unique_name(&directory, 0x694d, owner, mode, 0x19af, "12@host.example");
            let golden = format!("app:orders/42/694d.{zeros}ab.{word}.19af.12@host.example");
            assert_eq!(String::from_utf8(name).unwrap(), golden);
            // The entry may have moved to another lease since it was named.
            let entry = parse(&golden, 5, b"mine.own").unwrap();
            let at = split(&entry.name).0.len();
            assert_eq!(
                (at, entry.is_from_tenure, entry.mode, entry.create_revision),
                (directory.len(), true, mode, 7)
            );
            assert_eq!(
                (entry.owner, entry.since, entry.host()),
                (Some(owner), Some(0x19af), Some("12@host.example"))
            );
            assert_eq!(entry.value, b"mine.own");
        }
    }

    #[test]
    fn golden_reusable_names() {
        let directory = b"app:orders/42/";
        let owner = Owner::from_id(0xab);
        let header = header(owner, 0x19af);
        assert_eq!(String::from_utf8(header.clone()).unwrap(), format!("{}ab.19af", "0".repeat(30)));
        for (mode, word) in MODES {
            let name = reusable_name(directory, 0x694d, 3, mode, "12@host.example");
            let golden = format!("app:orders/42/694d.3.{word}..12@host.example");
            assert_eq!(String::from_utf8(name).unwrap(), golden);
            for (content, owner, value) in [
                (header.clone(), Some(owner), &b""[..]),
                ([&header[..], b".later.on"].concat(), Some(owner), b"later.on"),
                // Another program has emptied the value.
                (Vec::new(), None, b""),
            ] {
                let entry = parse(&golden, 5, &content).unwrap();
                let at = split(&entry.name).0.len();
                assert_eq!((at, entry.is_from_tenure, entry.mode), (directory.len(), true, mode));
                assert_eq!((entry.owner, entry.since), (owner, owner.map(|_| 0x19af)));
                assert_eq!((entry.host(), &entry.value[..]), (Some("12@host.example"), value));
            }
        }
    }

    #[test]
    fn golden_grant_notifications() {
        let directory = b"app:orders/42/";
        let created = 7;
        let header_of = |owner| header(Owner::from_id(owner), 0x19af);
        let entry = |owner, content: Option<&[u8]>| {
            let header = content.map_or_else(|| header_of(owner), <[u8]>::to_vec);
            let key = reusable_name(directory, 0x694d, 3, Mode::Exclusive, "12@host.example");
            Entry::parse(KeyValue {
                key,
                create_revision: created,
                mod_revision: created,
                value: header,
                lease: 5,
            })
            .unwrap()
        };
        let next = entry(0xab, None);
        let after = [entry(0xac, None), entry(0xad, None)];
        let notification = next.grant_notification(&after).unwrap();
        let zeros = "0".repeat(30);
        let golden = format!(
            "{zeros}ab.19af;694d.3.x..12@host.example,7,{zeros}ac.19af;694d.3.x..12@host.example,7,{zeros}ad.19af"
        );
        assert_eq!(String::from_utf8(notification.clone()).unwrap(), golden);
        let listed = parse_grant_notification(&next.name, &header_of(0xab), &notification).unwrap();
        assert_eq!(listed, after.clone().map(|after| Entry { lease: 1, ..after }));
        // A reader still sees the owner.
        assert_eq!(entry(0, Some(&notification)), Entry { value: Vec::new(), ..next.clone() });
        assert_eq!(next.grant_notification(&[]).unwrap(), header_of(0xab), "no entry comes after it");
        // An entry that was rewritten may contain more.
        assert_eq!(Entry { mod_revision: 8, ..next.clone() }.grant_notification(&after), None);
        assert_eq!(Entry { value: b"mine".to_vec(), ..next }.grant_notification(&after), None);
        let name = &listed[0].name;
        let header = header_of(0xab);
        for (header, content) in [
            (&header, &header),
            // A notification for an earlier owner of the name.
            (&header_of(0xac), &notification),
            // A holder's value that was set later, and two that the entry started with.
            (&header, &[&header[..], b".", &notification[header.len()..]].concat()),
            (&Vec::new(), &notification),
            (&Vec::new(), &notification[header.len()..].to_vec()),
        ] {
            assert_eq!(
                parse_grant_notification(name, header, content),
                None,
                "{}",
                String::from_utf8_lossy(content)
            );
        }
    }

    #[test]
    fn go_entries_are_recognized_by_their_lease_and_other_keys_are_ignored() {
        let entry = parse("k/694d7e8a", 0x694d_7e8a, b"").unwrap();
        assert_eq!(
            (entry.is_from_tenure, entry.owner, entry.mode, entry.host()),
            (false, None, Mode::Exclusive, None)
        );
        let owner = "0".repeat(32);
        for (name, lease) in [
            ("k/694d7e8a", 5),
            ("k/694d7e8a", 0),
            ("k/port", 5),
            ("k/", 5),
            ("5", 5),
            ("k/5.12", 5),
            ("k/5.12.x", 5),
            ("k/5.12.x.", 5),
            ("k/5.-1.x..1@h", 5),
            ("k/5.1.y..1@h", 5),
            ("k/5.1.x..1@h", 0),
            (&format!("k/5.{owner}.x.1.1@h"), 0),
            (&format!("k/5.{owner}.y.1.1@h"), 5),
            (&format!("k/5.{owner}.x"), 5),
        ] {
            assert_eq!(parse(name, lease, b""), None, "{name}");
        }
    }

    #[test]
    fn a_prefix_range_covers_all_names_with_that_prefix() {
        assert_eq!(prefix_end(b"a\xff"), b"b");
        assert_eq!(prefix_end(b""), [0]);
    }

    #[test]
    fn entries_of_one_key_and_lease_share_a_prefix() {
        assert_eq!(lease_prefix(b"app:a.b/c/694d.00ab.x.19af.12@host.example"), b"app:a.b/c/694d.");
    }
}
