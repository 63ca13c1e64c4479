//! The stored format of run records. Other versions of Tenure read it, so it must not change.
//!
//! The record of a key is named `<prefix>tenure.run.<key>`, with `%` and `/` in the key written as `%25` and `%2F`.
//!
//! - The name starts with the prefix, so a role that is limited to the prefix may use it.
//! - It has no `/` after the prefix, so it is not in the directory of any lock. A Go program would otherwise take the
//!   record for a holder that never leaves.
//! - `run` is neither an owner nor a number, so no version of Tenure takes the name for that of a lock entry.
//!
//! The value is `<date>\n<record>`. The date is in Unix milliseconds by the cluster's clock. It starts with `~` if it
//! is approximate, and is `-` if the writer had no clock.

use std::time::Duration;

use super::clock::{RESOLUTION, Reading};
use crate::base::key::Key;
use crate::contract::Record;

/// The common start of the names of all records.
pub(super) fn names_start(prefix: &str) -> String {
    format!("{prefix}tenure.run.")
}

pub(super) fn name(prefix: &str, key: &Key) -> String {
    names_start_with(prefix, key.as_str())
}

/// The common start of the names of the records whose keys start with a text.
pub(super) fn names_start_with(prefix: &str, text: &str) -> String {
    names_start(prefix) + &text.replace('%', "%25").replace('/', "%2F")
}

/// The key whose record has this name, if there is one.
pub(super) fn key_of(prefix: &str, stored_name: &[u8]) -> Option<Key> {
    let escaped = std::str::from_utf8(stored_name).ok()?.strip_prefix(&names_start(prefix))?;
    let key = Key::new(escaped.replace("%2F", "/").replace("%25", "%")).ok()?;
    (name(prefix, &key).as_bytes() == stored_name).then_some(key)
}

/// A record, and the time at which it was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DatedRecord {
    pub(super) date: Option<Reading>,
    pub(super) record: Record,
}

impl DatedRecord {
    pub(super) fn encode(&self) -> Vec<u8> {
        let date = match self.date {
            Some(Reading { unix, is_precise: true }) => format!("{}\n", unix.as_millis()),
            Some(Reading { unix, is_precise: false }) => format!("~{}\n", unix.as_millis()),
            None => "-\n".to_owned(),
        };
        [date.as_bytes(), &self.record.0].concat()
    }

    /// Returns `None` if Tenure did not write the value.
    pub(super) fn decode(value: &[u8]) -> Option<DatedRecord> {
        let end_of_date = value.iter().position(|byte| *byte == b'\n')?;
        let date = match std::str::from_utf8(&value[..end_of_date]).ok()? {
            "-" => None,
            date => {
                let approximate = date.strip_prefix('~');
                let unix = Duration::from_millis(approximate.unwrap_or(date).parse().ok()?);
                Some(Reading { unix, is_precise: approximate.is_none() })
            }
        };
        Some(DatedRecord { date, record: Record(value[end_of_date + 1..].to_vec()) })
    }

    /// The record's age. It is zero if the writer or the reader had no clock.
    pub(super) fn age(&self, now: Option<Reading>) -> Duration {
        let (Some(date), Some(now)) = (self.date, now) else { return Duration::ZERO };
        // Zero is reserved for an unknown age. The date may be ahead, for example after the clock was set back.
        let age = now.unix.saturating_sub(date.unix).max(Duration::from_millis(1));
        // An approximate reading must not make a record expire early.
        if self.record.is_expired(age) && !(date.is_precise && now.is_precise) {
            return age.saturating_sub(RESOLUTION).max(Duration::from_millis(1));
        }
        age
    }
}

#[cfg(test)]
mod tests {
    use super::super::client::proto::KeyValue;
    use super::super::names::{Entry, may_be_entry};
    use super::*;

    fn reading(millis: u64, is_precise: bool) -> Option<Reading> {
        Some(Reading { unix: Duration::from_millis(millis), is_precise })
    }

    #[test]
    fn golden_names() {
        for (key, golden) in [
            ("nightly", "app/tenure.run.nightly"),
            ("jobs/nightly/", "app/tenure.run.jobs%2Fnightly%2F"),
            ("jobs%2Fnightly%", "app/tenure.run.jobs%252Fnightly%25"),
            ("x..1@host", "app/tenure.run.x..1@host"),
        ] {
            let key = Key::new(key).unwrap();
            assert_eq!(name("app/", &key), golden);
            assert_eq!(key_of("app/", golden.as_bytes()), Some(key));
            let stored = KeyValue { key: golden.into(), lease: 5, ..KeyValue::default() };
            assert!(!may_be_entry(&stored.key) && Entry::parse(stored).is_none(), "{golden}");
        }
        for other in ["app/tenure.run.", "app/tenure.run.a/5.0.x..1@h", "app/tenure.run.%41", "tenure.run.a"]
        {
            assert_eq!(key_of("app/", other.as_bytes()), None, "{other}");
        }
    }

    #[test]
    fn golden_values() {
        for (date, golden) in [
            (reading(1_798_300_048_123, true), "1798300048123\nrun1\ndone"),
            (reading(1_798_300_048_500, false), "~1798300048500\nrun1\ndone"),
            (None, "-\nrun1\ndone"),
        ] {
            let dated = DatedRecord { date, record: Record(b"run1\ndone".to_vec()) };
            assert_eq!(dated.encode(), golden.as_bytes());
            assert_eq!(DatedRecord::decode(golden.as_bytes()), Some(dated));
        }
        for foreign in ["", "17", "\n", "today\nrun1", "~\nrun1"] {
            assert_eq!(DatedRecord::decode(foreign.as_bytes()), None, "{foreign}");
        }
    }

    #[test]
    fn only_an_unknown_age_is_zero() {
        let dated = |date| DatedRecord { date, record: Record(Vec::new()) };
        assert_eq!(dated(reading(5000, true)).age(reading(7500, false)), Duration::from_millis(2500));
        assert_eq!(dated(reading(5000, true)).age(reading(1000, true)), Duration::from_millis(1));
        assert_eq!(dated(reading(5000, true)).age(None), Duration::ZERO);
        assert_eq!(dated(None).age(reading(7500, true)), Duration::ZERO);
    }
}
