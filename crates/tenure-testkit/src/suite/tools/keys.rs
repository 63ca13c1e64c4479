//! The keys and TTLs that cases use.

use std::time::Duration;

use rand::RngExt;
use tenure::engine::cas::cell_name;
use tenure::{Guarantees, Key};

use crate::harness::Harness;

/// A TTL that does not expire during a case.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(3600);

/// A TTL that expires soon, but is long enough for a busy machine to renew it.
pub(crate) const SHORT_TTL: Duration = Duration::from_secs(3);

/// Returns [`SHORT_TTL`], or the engine's minimum TTL if that is longer.
pub(crate) fn short_ttl(h: &dyn Harness) -> Duration {
    at_least_min_ttl(&h.guarantees(), SHORT_TTL)
}

/// Returns `ttl`, or the minimum TTL if that is longer.
pub(crate) fn at_least_min_ttl(guarantees: &Guarantees, ttl: Duration) -> Duration {
    ttl.max(guarantees.shortest_term)
}

/// Returns a key that no other case uses.
pub(crate) fn key(name: &str) -> Key {
    Key::new(format!("suite-{:016x}/{name}", rand::rng().random::<u64>())).expect("a valid key")
}

/// Returns the text by which the store's names and messages refer to a key.
pub(crate) fn stored_name(h: &dyn Harness, key: &Key) -> String {
    if h.is_cas() { cell_name(key.as_str()) } else { key.as_str().to_owned() }
}
