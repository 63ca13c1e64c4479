//! The named numbers in the SQL routines, where they are written as `@NAME@`.
//!
//! Neither dialect can share a constant between routines, and a variable would cost time in every call. The names are
//! therefore replaced when the script is built. Released clients depend on the values, so they never change.

use super::codec::{MAX_QUEUE_LENGTH, renewal_verdict, row_kind, verdict};

const SHARED: &[(&str, i64)] = &[
    // The kinds of request, and the modes.
    ("ACQUIRE", 1),
    ("RELEASE", 2),
    ("EXCLUSIVE", 1),
    ("SHARED", 2),
    ("PERMITS", 3),
    // The replies.
    ("GRANTED", verdict::GRANTED),
    ("ALREADY_HELD", verdict::ALREADY_HELD),
    ("BUSY", verdict::BUSY),
    ("RELEASED", verdict::RELEASED),
    ("NOTHING_TO_RELEASE", verdict::NOTHING_TO_RELEASE),
    ("RETRY_ALONE", verdict::RETRY_ALONE),
    ("MODE_CONFLICT", verdict::MODE_CONFLICT),
    ("QUEUE_FULL", verdict::QUEUE_FULL),
    ("TOKENS_EXHAUSTED", verdict::TOKENS_EXHAUSTED),
    ("HOLDS", renewal_verdict::HOLDS),
    ("WAITS", renewal_verdict::WAITS),
    ("LOST", renewal_verdict::LOST),
    ("ROW_LOCKED", renewal_verdict::ROW_LOCKED),
    ("HOLDER", row_kind::HOLDER),
    ("WAITER", row_kind::WAITER),
    ("RUN_RECORD", row_kind::RUN_RECORD),
    // An exclusive holder takes this whole capacity, and a reader takes one unit.
    ("LOCK_CAPACITY", 1 << 40),
    // A later time would leave too few tokens. In microseconds, this is the year 2112.
    ("CLOCK_LIMIT", 1 << 52),
    ("MAX_TOKEN", (1 << 53) - 2),
    ("MAX_QUEUE_LENGTH", MAX_QUEUE_LENGTH as i64),
    // Every waiter repeatedly asks for its position, so no more entries than these are counted for it.
    ("MAX_COUNTED_WAITERS", 32),
    // The longest queue refresh interval, in microseconds.
    ("MAX_REFRESH_INTERVAL", 1_000_000),
];

/// Replaces the shared constants and an engine's `own` with their values. Each name stays as a comment, for those who
/// read the installed routines.
pub(crate) fn expand_constants(template: &str, own: &[(&str, i64)]) -> String {
    let constants = || SHARED.iter().chain(own);
    let mut script = String::new();
    let mut rest = template;
    while let Some((before, after)) = rest.split_once('@') {
        script.push_str(before);
        let (word, after_word) = after.split_once('@').unwrap_or_default();
        if let Some((name, value)) = constants().find(|(name, _)| *name == word) {
            script.push_str(&format!("{value} /* {name} */"));
            rest = after_word;
        } else {
            script.push('@');
            rest = after;
        }
    }
    script + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_names_are_replaced() {
        let script = expand_constants("@SCHEMA@.f(@BUSY@, @@read_only, @OWN@) @BUSY", &[("OWN", 7)]);
        assert_eq!(script, "@SCHEMA@.f(3 /* BUSY */, @@read_only, 7 /* OWN */) @BUSY");
    }
}
