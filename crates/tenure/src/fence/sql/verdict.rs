//! The rule and the errors that the fence for sqlx shares with the fence for any driver.

use crate::base::error::{Error, ErrorKind};
use crate::fence::{FenceError, Mark, Stamp};

pub(super) const ENTER: &str = "fence enter";

/// Judges a stamp by a stored row, which has the engine, realm and key of a lock, and a mark. Returns the mark that
/// admits the holder.
pub(super) fn admit([engine, realm, key]: [&str; 3], mark: Mark, stamp: &Stamp) -> Result<Mark, FenceError> {
    if [engine, realm, key] != lock_of(stamp) {
        return Err(FenceError::mismatch(engine, Some(realm), key, stamp));
    }
    mark.enter(stamp.mode(), stamp.token())
}

/// Returns the engine, realm and key of a stamp's lock, as they are stored.
pub(super) fn lock_of(stamp: &Stamp) -> [&str; 3] {
    [stamp.engine(), stamp.realm().unwrap_or_default(), stamp.key().as_str()]
}

pub(super) fn no_transaction() -> Error {
    Error::new(
        ErrorKind::Invalid,
        "there is no open transaction, so the high-water mark would be committed before the write",
    )
    .operation(ENTER)
}

/// The error for a table whose names are not unique. Its kind is that of a missing table.
pub(super) fn missing_key(table: &str) -> Error {
    Error::new(ErrorKind::Invalid, format!("the table {table} lacks its unique key on (name)"))
        .operation(ENTER)
        .advice("roll back; unless a restore is running, get the repair from: tenure init URL --only fence")
}

pub(super) fn unconfirmed() -> Error {
    Error::new(ErrorKind::Internal, "the database did not confirm that the high-water mark was raised")
        .operation(ENTER)
        .advice("roll back, and check whether a proxy rewrites statements or replies")
}
