//! Optimistic locking: write a row back only if no other writer has changed it since it was read.
//!
//! This needs one extra column and no lock. It suits rows whose writers rarely conflict, if the work between the read
//! and the write can be repeated. If conflicts are frequent, or if the work is long or has side effects, use a
//! [`Lock`](crate::Lock).
//!
//! The column is `version bigint not null default 0`, and each write increments it in the database. It must be a
//! counter rather than a timestamp, because two writes can have the same timestamp.
//!
//! Every writer must increment the version, including manual updates. Otherwise other writers do not detect
//! the change. Keep side effects out of a retried closure or make them idempotent, because they happen once
//! per attempt.
//!
//! # Versions or locks
//!
//! | | Versions | A lock | A lock with fencing |
//! | --- | --- | --- | --- |
//! | Requires | A column | A lock store | A lock store and a high-water mark |
//! | With two concurrent writers, the second | Repeats its work | Waits | Waits |
//! | Side effects, such as mail or payments | Can be repeated | Happen once, unless a holder is stale | Happen once, if their target checks the token |
//! | A paused writer | Is rejected | Overwrites newer data | Is rejected |
//! | A crash | Blocks nobody | Blocks others for one TTL | Blocks others for one TTL |
//!
//! A version check rejects a writer that has read an outdated row. It does not know who holds a lock, which is what a
//! [`fence`](crate::fence) checks. One transaction can use both.
//!
//! # Examples
//! The crate's examples `tick_scheduler` and `transfer` are complete programs. This one needs sqlx 0.9 and
//! the feature `sqlx-sqlite`.
//!
//! ```
//! use sqlx::SqlitePool;
//! use tenure::version::{self, VersionError, Versioned, Written as _};
//!
//! async fn deposit(pool: &SqlitePool, id: i64, amount: i64) -> Result<i64, VersionError> {
//!     version::retry(&version::POLICY, async || {
//!         // Read the row again in each attempt. A stale version can never succeed.
//!         let read = "select balance, version from accounts where id = ?";
//!         // The value is a tuple, or any type that derives `sqlx::FromRow`.
//!         let account: Versioned<(i64,)> = sqlx::query_as(read).bind(id).fetch_one(pool).await?;
//!
//!         let balance = account.value.0 + amount;
//!         let write = "update accounts set balance = ?, version = version + 1 where id = ? and version = ?";
//!         let write = sqlx::query(write).bind(balance).bind(id).bind(account.version);
//!         write.execute(pool).await?.written()?; // No matching row means `VersionError::Conflict`.
//!         Ok(balance)
//!     })
//!     .await
//! }
//! # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let one = sqlx::sqlite::SqlitePoolOptions::new().max_connections(1);
//! # let pool = one.connect("sqlite::memory:").await?;
//! # let table = "create table accounts (id integer primary key, balance, version not null default 0)";
//! # sqlx::query(table).execute(&pool).await?;
//! # sqlx::query("insert into accounts (id, balance) values (7, 5)").execute(&pool).await?;
//! # assert_eq!(deposit(&pool, 7, 10).await?, 15);
//! # Ok(()) }
//! ```

use std::error::Error as StdError;
use std::fmt;
use std::time::Duration;

use sqlx::{ColumnIndex, Decode, FromRow, Row, Type};

use crate::base::background::Background;
use crate::policy::Retry;

/// A retry policy for version conflicts. It makes ten attempts, with a delay that starts at 5 ms and doubles up to 200
/// ms, and full jitter.
pub const POLICY: Retry =
    Retry::new(10, Duration::from_millis(5)).factor(2).cap(Duration::from_millis(200)).jitter(100);

/// A value, and the version of the row that it was read from.
///
/// Read it with `sqlx::query_as`. The query must select a `bigint` column named `version`.
#[doc(alias = "OptimisticLock")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Versioned<T> {
    /// The value that was read.
    pub value: T,
    /// The row's version. Bind it to the condition `version = ?` of the update.
    pub version: i64,
}

impl<T> Versioned<T> {
    /// Transforms the value and keeps the version.
    pub fn map<U>(self, change: impl FnOnce(T) -> U) -> Versioned<U> {
        Versioned { value: change(self.value), version: self.version }
    }
}

impl<'r, R, T> FromRow<'r, R> for Versioned<T>
where
    R: Row,
    T: FromRow<'r, R>,
    &'static str: ColumnIndex<R>,
    i64: Decode<'r, R::Database> + Type<R::Database>,
{
    fn from_row(row: &'r R) -> sqlx::Result<Self> {
        Ok(Versioned { value: T::from_row(row)?, version: row.try_get("version")? })
    }
}

/// The reason why a versioned write failed.
#[derive(Debug)]
#[non_exhaustive]
pub enum VersionError {
    /// The row was changed or removed after it was read. Nothing was written, so read it again.
    Conflict,
    /// The statement wrote more than one row, because its condition does not identify a single one. Roll the
    /// transaction back.
    TooMany(
        /// The number of rows that were written.
        u64,
    ),
    /// The database returned an error.
    Database(sqlx::Error),
}

impl fmt::Display for VersionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            VersionError::Conflict => f.write_str(
                "the row was changed or removed since it was read; nothing was written; read it again",
            ),
            VersionError::TooMany(rows) => write!(
                f,
                "{rows} rows were written instead of one; roll back, and let the statement name the row by \
                 its key and its version"
            ),
            VersionError::Database(error) => write!(f, "the database failed: {error}"),
        }
    }
}

impl StdError for VersionError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match self {
            VersionError::Database(error) => Some(error),
            _ => None,
        }
    }
}

impl From<sqlx::Error> for VersionError {
    fn from(error: sqlx::Error) -> VersionError {
        VersionError::Database(error)
    }
}

/// The result of a statement that writes one version of one row.
pub trait Written {
    /// Checks that the statement matched exactly one row.
    ///
    /// # Errors
    /// [`Conflict`](VersionError::Conflict) if it matched none, and [`TooMany`](VersionError::TooMany) if it matched
    /// several.
    fn written(&self) -> Result<(), VersionError>;
}

/// Like [`Written::written`], for a plain number of rows.
///
/// # Errors
/// As for [`Written::written`].
pub fn written(rows: u64) -> Result<(), VersionError> {
    match rows {
        0 => Err(VersionError::Conflict),
        1 => Ok(()),
        many => Err(VersionError::TooMany(many)),
    }
}

#[cfg(feature = "sqlx-postgres")]
impl Written for sqlx::postgres::PgQueryResult {
    fn written(&self) -> Result<(), VersionError> {
        written(self.rows_affected())
    }
}

#[cfg(feature = "sqlx-mysql")]
impl Written for sqlx::mysql::MySqlQueryResult {
    // MySQL may count only the rows that changed. Incrementing the version changes every row that matches.
    fn written(&self) -> Result<(), VersionError> {
        written(self.rows_affected())
    }
}

#[cfg(feature = "sqlx-sqlite")]
impl Written for sqlx::sqlite::SqliteQueryResult {
    fn written(&self) -> Result<(), VersionError> {
        written(self.rows_affected())
    }
}

/// An error that can tell whether a retry may succeed.
///
/// For your own error type, one line implements it: `matches!(self, MyError::Version(e) if e.is_conflict())`.
pub trait IsConflict {
    /// Returns whether the attempt conflicted with another writer, so that reading again and retrying may succeed.
    fn is_conflict(&self) -> bool;
}

impl IsConflict for VersionError {
    fn is_conflict(&self) -> bool {
        match self {
            VersionError::Conflict => true,
            VersionError::TooMany(_) => false,
            VersionError::Database(error) => error.is_conflict(),
        }
    }
}

/// Deadlocks, serialization failures, lock timeouts and a busy SQLite file are conflicts.
impl IsConflict for sqlx::Error {
    fn is_conflict(&self) -> bool {
        crate::fence::sql::is_contention(self)
    }
}

/// Contention with another transaction is a conflict. A rejected fencing token is not.
impl IsConflict for crate::fence::FenceError {
    fn is_conflict(&self) -> bool {
        self.is_contended()
    }
}

impl IsConflict for Box<dyn StdError + Send + Sync> {
    fn is_conflict(&self) -> bool {
        self.downcast_ref().is_some_and(VersionError::is_conflict)
            || self.downcast_ref().is_some_and(sqlx::Error::is_conflict)
            || self.downcast_ref().is_some_and(crate::fence::FenceError::is_conflict)
    }
}

/// Runs `attempt` until it ends without a conflict or the policy is exhausted, and returns its last result. Any other
/// error is returned immediately.
///
/// Each attempt must read the row again, and must roll back its transaction when it fails. Dropping an sqlx transaction
/// does that. An attempt cannot borrow anything mutably, so give it a pool rather than a connection.
///
/// `policy` sets the delays between attempts, and [`POLICY`] is a good default. A policy that is out of bounds is
/// clamped to them. Call this function in a Tokio runtime with time enabled.
///
/// # Errors
/// The error of the last attempt.
///
/// # Cancel safety
/// Dropping the future drops the attempt in progress.
pub async fn retry<T, E: IsConflict, F: Future<Output = Result<T, E>>>(
    policy: &Retry,
    attempt: impl FnMut() -> F,
) -> Result<T, E> {
    retry_with(policy, &Background::for_pauses(), attempt).await
}

/// Like [`retry`], but takes the clock and the random numbers from `background`. This is meant for tests.
///
/// # Errors
/// As for [`retry`].
///
/// # Cancel safety
/// As for [`retry`].
pub async fn retry_with<T, E: IsConflict, F: Future<Output = Result<T, E>>>(
    policy: &Retry,
    background: &Background,
    mut attempt: impl FnMut() -> F,
) -> Result<T, E> {
    let mut tries = policy.begin_within_bounds();
    loop {
        match attempt().await {
            Err(error) if error.is_conflict() => {
                if !tries.wait_for_next(background).await {
                    return Err(error);
                }
            }
            done => return done,
        }
    }
}
