//! The total of a semaphore.

use crate::base::error::{Error, ErrorKind};

/// The largest number of permits that every store can represent. PostgreSQL stores this in place of a larger one.
pub(crate) const PORTABLE_PERMITS: u32 = i32::MAX.unsigned_abs();

pub(crate) fn other_total(stored: u32, given: u32) -> Error {
    let what = format!(
        "the key has a total of {stored} permits, not {given}; all clients of a key must use the same total"
    );
    Error::new(ErrorKind::Invalid, what).mode_conflict().advice(
        "to change the total, use a new key, and acquire both keys until every client uses the new one",
    )
}
