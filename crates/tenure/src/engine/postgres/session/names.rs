//! Maps keys to advisory lock IDs. The mapping is a wire format: every version of Tenure, and every program that
//! inspects locks, must compute the same ID.

use sha2::{Digest, Sha256};

use crate::base::key::Key;
use crate::engine::postgres::Options;

/// The domain label that starts the hashed text. A different mapping would need a different label.
const LABEL: &str = "tenure/postgres/session/1";

/// Returns the lock ID of a key, which is the first 64 bits of the SHA-256 hash of the label, schema, prefix and key.
/// The parts are separated by a zero byte, which none of them can contain.
pub(super) fn lock(options: &Options, key: &Key) -> i64 {
    let mut hash = Sha256::new();
    for part in [LABEL, &options.schema, &options.prefix] {
        hash.update(part);
        hash.update([0]);
    }
    hash.update(key.as_str());
    let digest: [u8; 32] = hash.finalize().into();
    let mut first = [0; 8];
    first.copy_from_slice(&digest[..8]);
    i64::from_be_bytes(first)
}

/// Lists where a key may be stored: first its advisory lock, as `pg_locks` shows it, and then its rows.
pub(super) fn physical(options: &Options, key: &Key) -> Vec<String> {
    let lock = lock(options, key);
    let row = options.row(key);
    let (classid, objid) = halves(lock);
    let mut names =
        vec![format!("advisory lock {lock} (classid {classid}, objid {objid}, objsubid 1) of {row}")];
    let tables = ["@.session_holds", "@.session_places", "@.session_notes"];
    names.extend(tables.map(|table| format!("{} {row}", options.sql(table))));
    names
}

/// Splits a lock ID into the `classid` and `objid` that `pg_locks` shows.
fn halves(lock: i64) -> (u32, u32) {
    let bytes = lock.to_be_bytes();
    let half = |at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    (half(0), half(4))
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFIXED: i64 = -1_716_013_402_353_437_684;

    fn options(schema: &str, prefix: &str) -> Options {
        Options::from_config(tokio_postgres::Config::new()).schema(schema).unwrap().prefix(prefix).unwrap()
    }

    fn lock(schema: &str, prefix: &str, key: &str) -> i64 {
        super::lock(&options(schema, prefix), &Key::new(key).unwrap())
    }

    /// The values were computed independently, as in `printf 'tenure/postgres/session/1\0tenure\0\0orders/42' |
    /// sha256sum`.
    #[test]
    fn r9_golden_numbers() {
        assert_eq!(lock("tenure", "", "orders/42"), 4_713_057_731_070_541_498);
        assert_eq!(lock("tenure", "", "a"), -9_196_978_024_606_039_758);
        assert_eq!(lock("tenure", "", "日本語"), -154_857_040_697_137_358);
        assert_eq!(lock("tenure", "app:", "orders/42"), PREFIXED);
        assert_eq!(lock("other", "", "orders/42"), 2_991_442_251_566_507_683);
        assert_eq!(lock("tenure", "", &"x".repeat(1024)), -5_529_167_693_676_666_386);
    }

    #[test]
    fn r9_parts_do_not_run_into_each_other() {
        assert_ne!(lock("tenure", "a", "b"), lock("tenure", "", "ab"));
        assert_ne!(lock("tenurea", "", "b"), lock("tenure", "a", "b"));
    }

    #[test]
    fn a_lock_is_shown_as_the_server_shows_it() {
        assert_eq!(halves(0x0123_4567_89ab_cdef), (0x0123_4567, 0x89ab_cdef));
        assert_eq!(halves(-1), (u32::MAX, u32::MAX));
        let key = Key::new("orders/42").unwrap();
        let physical = physical(&options("tenure", "app:"), &key);
        let (classid, objid) = halves(PREFIXED);
        assert_eq!(
            physical[0],
            format!(
                "advisory lock {PREFIXED} (classid {classid}, objid {objid}, objsubid 1) of app:orders/42"
            )
        );
    }
}
