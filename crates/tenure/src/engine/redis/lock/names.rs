//! The names of the Redis keys and channels that Tenure uses.

use super::slots::{SLOTS, crc16, number_in_slot, slot_of_parts, tag_of};
use super::value::hex;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::key::{Key, Owner};

/// A name as a sequence of parts, which a request can encode without joining them first.
pub(crate) type Parts<'a> = [&'a [u8]; 6];

pub(crate) const AUXILIARY_PREFIX: &str = "tenure:{";
const COUNTER: &str = "tenure:token";
const COUNTER_RUN: &str = "tenure:token:run";
const COUNTER_PROMOTION: &str = "tenure:{token}:promotion";
const START: &str = "tenure:{token}:start";
const VOTER: &str = "tenure:voter";
const CHANNEL_PREFIX: &str = "tenure:mail:";

/// Validates a prefix. An opening brace must begin a complete hash tag, because otherwise the slot of the auxiliary
/// keys could not be determined.
pub(crate) fn check_prefix(prefix: &str) -> Result<()> {
    if prefix.chars().any(char::is_control) || prefix.len() > 256 {
        return Err(Error::new(
            ErrorKind::Invalid,
            "the prefix must be at most 256 bytes long and must not contain control characters",
        ));
    }
    if prefix.contains('{') && tag_of(prefix).is_none() {
        let what =
            format!("the prefix \"{prefix}\" contains a brace that is not part of a complete hash tag");
        return Err(Error::new(ErrorKind::Invalid, what)
            .advice("remove the brace, or use a complete hash tag such as {app}"));
    }
    Ok(())
}

/// The Redis keys that belong to one lock.
///
/// The lock itself is `<prefix><key>`, so that programs that follow the `SET … NX PX` convention see the same lock.
/// The auxiliary keys are `<prefix>tenure:{tag}:…`, and are in the same cluster slot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Names<'a> {
    prefix: &'a str,
    key: &'a str,
    /// The hash tag of the auxiliary keys. It is the lock's own tag if it has one, or a number in the lock's slot if
    /// the lock's name cannot serve as a tag. `None` means that the lock's whole name is the tag.
    tag: Option<&'a str>,
}

impl<'a> Names<'a> {
    /// Maps a key to its names.
    ///
    /// # Errors
    /// `Invalid` if the key is reserved for Tenure's auxiliary data.
    pub(crate) fn new(prefix: &'a str, key: &'a Key) -> Result<Names<'a>> {
        let key = key.as_str();
        if key.starts_with("tenure:")
            && (key.starts_with(AUXILIARY_PREFIX) || key == COUNTER || key == COUNTER_RUN || key == VOTER)
        {
            let what = "this key is reserved for Tenure's own data";
            return Err(Error::new(ErrorKind::Invalid, what).advice("choose another key, or set a prefix"));
        }
        // Most names have no closing brace, so they have no tag and can serve as one.
        let tag = (prefix.contains('}') || key.contains('}')).then(|| {
            let own_tag = tag_of(prefix).or_else(|| tag_of(key));
            own_tag.unwrap_or_else(|| number_in_slot(slot_of_parts(prefix, key)))
        });
        Ok(Names { prefix, key, tag })
    }

    /// The lock itself.
    pub(crate) fn lock(&self) -> Parts<'a> {
        [self.prefix.as_bytes(), self.key.as_bytes(), b"", b"", b"", b""]
    }

    /// The wait queue: a sorted set of owners, in order of arrival.
    pub(crate) fn queue(&self) -> Parts<'a> {
        self.auxiliary(b"}:queue", b"}:queue:")
    }

    /// The details of the waiters: a hash indexed by owner.
    pub(crate) fn entries(&self) -> Parts<'a> {
        self.auxiliary(b"}:entries", b"}:entries:")
    }

    /// The shared holders: a sorted set of owners, in order of expiry.
    pub(crate) fn holders(&self) -> Parts<'a> {
        self.auxiliary(b"}:holders", b"}:holders:")
    }

    /// The details of the shared holders: a hash indexed by owner.
    pub(crate) fn holds(&self) -> Parts<'a> {
        self.auxiliary(b"}:holds", b"}:holds:")
    }

    /// The run record.
    pub(crate) fn note(&self) -> Parts<'a> {
        self.auxiliary(b"}:note", b"}:note:")
    }

    /// The state of the rate limit that has this name.
    pub(crate) fn rate(&self) -> Parts<'a> {
        self.auxiliary(b"}:rate", b"}:rate:")
    }

    /// The greatest ballot that a Redlock voter has seen for this lock.
    pub(crate) fn ballot(&self) -> Parts<'a> {
        self.auxiliary(b"}:ballot", b"}:ballot:")
    }

    /// The cluster slot of all these names.
    pub(crate) fn slot(&self) -> u16 {
        match self.tag {
            Some(tag) => crc16(0, tag.as_bytes()) % SLOTS,
            None => slot_of_parts(self.prefix, self.key),
        }
    }

    /// Returns the names for display, starting with the lock.
    pub(crate) fn all(&self) -> Vec<String> {
        let all = [self.lock(), self.queue(), self.entries(), self.holders(), self.holds(), self.note()];
        all.iter().map(|parts| String::from_utf8_lossy(&parts.concat()).into_owned()).collect()
    }

    fn auxiliary(&self, suffix: &'static [u8], suffix_before_name: &'static [u8]) -> Parts<'a> {
        let prefix = self.prefix.as_bytes();
        let key = self.key.as_bytes();
        match self.tag {
            None => [prefix, AUXILIARY_PREFIX.as_bytes(), prefix, key, suffix, b""],
            Some(tag) => {
                [prefix, AUXILIARY_PREFIX.as_bytes(), tag.as_bytes(), suffix_before_name, prefix, key]
            }
        }
    }
}

/// The token counter. There is one per server and prefix.
pub(crate) fn counter(prefix: &str) -> Vec<u8> {
    [prefix.as_bytes(), COUNTER.as_bytes()].concat()
}

/// The token counter of one cluster slot: a hash indexed by [replication id](repl_id_name).
pub(crate) fn slot_counter(prefix: &str, slot: u16) -> Vec<u8> {
    name_in_slot(prefix, slot, "token")
}

/// A name whose suffix passes the replication id to a script. Nothing is stored under it.
pub(crate) fn repl_id_name(slot_counter: &[u8], repl_id: u64) -> Vec<u8> {
    [slot_counter, b":", &hex::<16>(repl_id.into())].concat()
}

/// The channel for one client's waiters in a slot.
pub(crate) fn slot_channel(prefix: &str, slot: u16, client: Owner) -> Vec<u8> {
    name_in_slot(prefix, slot, &format!("mail:{client}"))
}

/// The text that precedes the name of a Redlock lock in the name of its reservation.
pub(crate) fn reservation_prefix(prefix: &str) -> String {
    format!("{prefix}tenure:{{turn}}:reserved:")
}

/// A name under which nothing is stored, for checks of permissions.
pub(crate) fn unused(prefix: &str) -> Vec<u8> {
    format!("{prefix}tenure:{{probe}}:probe-unused").into_bytes()
}

/// The slot of the names that the permission probe uses.
pub(crate) fn slot_of_probe(prefix: &str) -> u16 {
    crc16(0, tag_of(prefix).unwrap_or("probe").as_bytes()) % SLOTS
}

/// Builds an auxiliary name in `slot`. If the prefix has a hash tag, that tag determines the slot, so callers pass
/// only that slot.
fn name_in_slot(prefix: &str, slot: u16, what: &str) -> Vec<u8> {
    format!("{prefix}{AUXILIARY_PREFIX}{}}}:{what}", number_in_slot(slot)).into_bytes()
}

/// The key that stores the run id of the server that last raised the counter.
pub(crate) fn counter_run(prefix: &str) -> Vec<u8> {
    [prefix.as_bytes(), COUNTER_RUN.as_bytes()].concat()
}

/// The key that stores the replication id of the last promotion after which the counter was raised.
pub(crate) fn counter_promotion(prefix: &str) -> Vec<u8> {
    [prefix.as_bytes(), COUNTER_PROMOTION.as_bytes()].concat()
}

/// The key that stores since when the server has served as a primary.
pub(crate) fn start(prefix: &str) -> Vec<u8> {
    [prefix.as_bytes(), START.as_bytes()].concat()
}

/// Like [`start`], for the cluster node whose first slot is `slot`.
pub(crate) fn slot_start(prefix: &str, slot: u16) -> Vec<u8> {
    name_in_slot(prefix, slot, "start")
}

/// The key that stores a Redlock voter's own state.
pub(crate) fn voter(prefix: &str) -> Vec<u8> {
    [prefix.as_bytes(), VOTER.as_bytes()].concat()
}

/// The channel on which one client receives wakeups.
pub(crate) fn channel(prefix: &str, client: Owner) -> Vec<u8> {
    format!("{prefix}{CHANNEL_PREFIX}{client}").into_bytes()
}

/// Returns the key of the lock that has this name.
pub(crate) fn key_of(name: &[u8], prefix: &str) -> Option<Key> {
    Key::new(std::str::from_utf8(name).ok()?.strip_prefix(prefix)?).ok()
}

/// Returns the key whose run record has this name.
pub(crate) fn key_of_record(name: &[u8], prefix: &str) -> Option<Key> {
    let tagged = std::str::from_utf8(name).ok()?.strip_prefix(prefix)?.strip_prefix(AUXILIARY_PREFIX)?;
    let (tag, rest) = tagged.split_once('}')?;
    let lock = if rest == ":note" { tag } else { rest.strip_prefix(":note:")? };
    key_of(lock.as_bytes(), prefix)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn joined(parts: Parts<'_>) -> String {
        String::from_utf8(parts.concat()).unwrap()
    }

    /// Computes the slot of a whole name, as a cluster node does.
    fn slot(name: &str) -> u16 {
        crc16(0, tag_of(name).unwrap_or(name).as_bytes()) % SLOTS
    }

    #[test]
    fn golden_names() {
        let names = |prefix, key: &str| {
            let key = Key::new(key).unwrap();
            Names::new(prefix, &key).unwrap().all()
        };
        assert_eq!(
            names("", "orders/42"),
            [
                "orders/42",
                "tenure:{orders/42}:queue",
                "tenure:{orders/42}:entries",
                "tenure:{orders/42}:holders",
                "tenure:{orders/42}:holds",
                "tenure:{orders/42}:note"
            ]
        );
        assert_eq!(names("app:", "a")[..2], ["app:a", "app:tenure:{app:a}:queue"]);
        assert_eq!(names("", "a{x}b")[..2], ["a{x}b", "tenure:{x}:queue:a{x}b"]);
        assert_eq!(names("", "a{x}b")[3..5], ["tenure:{x}:holders:a{x}b", "tenure:{x}:holds:a{x}b"]);
        assert_eq!(names("{p}", "a{x}b")[..2], ["{p}a{x}b", "{p}tenure:{p}:queue:{p}a{x}b"]);
        assert_eq!(names("", "a}b")[..2], ["a}b", "tenure:{20658}:queue:a}b"]);
        assert_eq!(counter("app:"), b"app:tenure:token");
        assert_eq!(counter_run(""), b"tenure:token:run");
        assert_eq!(counter_promotion("app:"), b"app:tenure:{token}:promotion");
        assert_eq!(channel("app:", Owner::from_id(1)), b"app:tenure:mail:00000000000000000000000000000001");
    }

    #[test]
    fn golden_names_of_a_cluster() {
        let key = Key::new("orders/42").unwrap();
        let slot = Names::new("app:", &key).unwrap().slot();
        // `redis-cli CLUSTER KEYSLOT app:orders/42`
        assert_eq!(slot, 12454);
        assert_eq!(slot_counter("app:", slot), b"app:tenure:{48425}:token");
        assert_eq!(
            repl_id_name(&slot_counter("app:", slot), 0xab),
            b"app:tenure:{48425}:token:00000000000000ab"
        );
        assert_eq!(
            slot_channel("app:", slot, Owner::from_id(1)),
            b"app:tenure:{48425}:mail:00000000000000000000000000000001"
        );
    }

    #[test]
    fn keys_that_are_helpers_are_refused() {
        for name in
            ["tenure:token", "tenure:token:run", "tenure:{a}:queue", "tenure:{a}:holders", "tenure:{a}:holds"]
        {
            let error = Names::new("", &Key::new(name).unwrap()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Invalid);
        }
        assert!(Names::new("", &Key::new("tenure:tokens").unwrap()).is_ok());
        assert!(check_prefix("a{b:").is_err());
        assert!(check_prefix("{}").is_err());
        assert!(check_prefix("a}b").is_ok());
        assert!(check_prefix("{app}:").is_ok());
    }

    proptest! {
        #[test]
        fn helpers_share_the_slot_of_the_lock(prefix in "([a}:]{0,3}|\\{[ab]{1,2}\\}[a{}]{0,3})", key in "[ab{}:é]{1,12}") {
            prop_assume!(check_prefix(&prefix).is_ok());
            let key = Key::new(&key).unwrap();
            if let Ok(names) = Names::new(&prefix, &key) {
                let lock = slot(&joined(names.lock()));
                let client = Owner::from_id(1);
                let mut all = names.all();
                prop_assert_eq!(names.slot(), lock);
                for auxiliary in [slot_counter(&prefix, lock), repl_id_name(&slot_counter(&prefix, lock), 1), slot_channel(&prefix, lock, client)] {
                    all.push(String::from_utf8(auxiliary).unwrap());
                }
                for auxiliary in all {
                    prop_assert_eq!(slot(&auxiliary), lock);
                }
            }
        }

        #[test]
        fn two_keys_never_share_a_helper(a in "[a{}:q]{1,10}", b in "[a{}:q]{1,10}") {
            prop_assume!(a != b);
            let (a, b) = (Key::new(&a).unwrap(), Key::new(&b).unwrap());
            if let (Ok(a), Ok(b)) = (Names::new("", &a), Names::new("", &b)) {
                prop_assert!(a.all().iter().all(|name| !b.all().contains(name)));
            }
        }
    }
}
