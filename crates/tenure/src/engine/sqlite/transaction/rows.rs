//! Converts between the engine's values and the columns of its tables.

use std::time::Duration;

use rusqlite::Row;
use rusqlite::types::Type;

use super::{ClientId, Entry};
use crate::base::key::{Key, Owner};
use crate::contract::Mode;

pub(super) type Sql<T> = rusqlite::Result<T>;

pub(super) fn keys(names: impl IntoIterator<Item = String>) -> Vec<Key> {
    names.into_iter().filter_map(|name| Key::new(name).ok()).collect()
}

/// Converts a duration to nanoseconds, the unit that the rows use.
pub(super) fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

pub(super) fn duration(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

pub(super) fn owner_bytes(owner: Owner) -> [u8; 16] {
    owner.id().to_be_bytes()
}

/// Encodes a mode as the columns `mode`, `take` and `total`.
pub(super) fn mode_numbers(mode: Mode) -> (i64, i64, i64) {
    match mode {
        Mode::Exclusive => (0, 0, 0),
        Mode::Shared => (1, 0, 0),
        Mode::Permits { take, of } => (2, i64::from(take), i64::from(of)),
    }
}

/// Returns the column `take`, which is zero for a lock.
pub(super) fn permits_of(mode: Mode) -> i64 {
    mode_numbers(mode).1
}

pub(super) fn number(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn invalid_column(column: usize) -> rusqlite::Error {
    rusqlite::Error::InvalidColumnType(column, "a value Tenure does not write".to_owned(), Type::Blob)
}

pub(super) fn id(row: &Row<'_>, column: usize) -> Sql<u128> {
    row.get::<_, [u8; 16]>(column).map(u128::from_be_bytes)
}

pub(super) fn count(row: &Row<'_>, column: usize) -> Sql<u64> {
    u64::try_from(row.get::<_, i64>(column)?).map_err(|_| invalid_column(column))
}

pub(super) fn length(row: &Row<'_>) -> Sql<usize> {
    usize::try_from(count(row, 0)?).map_err(|_| invalid_column(0))
}

/// Reads the columns `owner`, `mode`, `take`, `total`, `client`, the expiry and `host`, in that order.
pub(super) fn entry(row: &Row<'_>) -> Sql<Entry> {
    let mode = match row.get::<_, u32>(1)? {
        0 => Mode::Exclusive,
        1 => Mode::Shared,
        2 => Mode::Permits { take: row.get(2)?, of: row.get(3)? },
        _ => return Err(invalid_column(1)),
    };
    let owner = Owner::from_id(id(row, 0)?);
    let client = ClientId(id(row, 4)?);
    Ok(Entry { owner, mode, client, until: row.get(5)?, host: row.get(6)? })
}
