//! The errors of the database layer, and the classification of the drivers' errors.

use std::io;

use sqlx::mysql::MySqlDatabaseError;

use crate::sale::Name;

/// Why a database operation failed.
#[derive(Debug, thiserror::Error)]
pub enum DatabaseError {
    /// Too few units of the item are left. Nothing was changed.
    #[error("{0} is sold out")]
    SoldOut(Name),
    /// The buyer has a live order in this sale. Holds the order's number.
    #[error("the buyer already has the order {0}")]
    AlreadyBought(String),
    /// Another request of this buyer has used the same fencing token or a higher one.
    #[error("the fencing token is stale")]
    Stale,
    /// The sale, item or order does not exist.
    #[error("the sale, item or order does not exist")]
    Unknown,
    /// The idempotency key was used for a different request. Nothing was changed.
    #[error("the idempotency key was used for a different request")]
    Reused,
    /// The sale has orders that are paid or can still be paid. Nothing was changed.
    #[error("the sale has orders that are paid or can still be paid")]
    InUse,
    /// The sale is not open by the database's clock.
    #[error("the sale is not open")]
    Closed,
    /// Other transactions kept the same rows locked, or changed them too often.
    #[error("the operation conflicted with other transactions too often")]
    Contended,
    /// The database is unreachable, or rejects the login.
    #[error("the database at {place} cannot be opened: {error}")]
    Unopened {
        /// The host and port, or the file.
        place: String,
        /// The cause.
        error: sqlx::Error,
    },
    /// The database timed out or returned an error. The operation may have taken effect.
    #[error("the database failed: {0}")]
    Failed(#[from] sqlx::Error),
}

impl DatabaseError {
    /// Whether the error is transient: the database is unreachable, starting, stopping or out of connections, it has
    /// blocked this host, or another transaction holds a lock.
    #[must_use]
    pub fn is_away(&self) -> bool {
        let (DatabaseError::Unopened { error, .. } | DatabaseError::Failed(error)) = self else {
            return false;
        };
        let code = error.as_database_error().and_then(|error| error.code());
        matches!(error, sqlx::Error::Io(_) | sqlx::Error::PoolTimedOut)
            || matches!(code.as_deref(), Some("57P01" | "57P03" | "53300" | "08004"))
            // MySQL rejects a blocked host in place of its greeting, without a SQLSTATE.
            || mysql_number(error) == Some(1129)
            || is_lock_timeout(error)
    }

    /// Whether the operation gave up waiting for another transaction's lock.
    #[must_use]
    pub fn is_lock_timeout(&self) -> bool {
        matches!(self, DatabaseError::Failed(error) if is_lock_timeout(error))
    }

    /// Whether the database rejected one order of a batch because of that order's own values.
    pub(crate) fn concerns_one_order(&self) -> bool {
        matches!(self, DatabaseError::Failed(error) if may_concern_one_row(error))
    }

    /// Whether a constraint or a trigger has rejected an order, and will reject each of its retries too.
    pub(crate) fn is_forbidden_order(&self) -> bool {
        let DatabaseError::Failed(sqlx::Error::Database(error)) = self else { return false };
        // The SQLSTATE classes of violated constraints and of raised exceptions, and SQLite's code for a trigger.
        let is_by_rule = |code: &str| match code.len() {
            5 => ["23", "45", "P0"].iter().any(|class| code.starts_with(class)),
            _ => code == "1811",
        };
        error.is_check_violation() || error.code().is_some_and(|code| is_by_rule(&code))
    }

    /// Returns a `Failed` with the same message, for each order of a batch. The driver's errors cannot be cloned.
    pub(super) fn duplicate(&self) -> DatabaseError {
        let message = match self {
            DatabaseError::Failed(error) => error.to_string(),
            other => other.to_string(),
        };
        if self.is_away() {
            DatabaseError::Failed(io::Error::other(message).into())
        } else {
            DatabaseError::Failed(sqlx::Error::InvalidArgument(message))
        }
    }
}

pub(super) fn timed_out() -> sqlx::Error {
    sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, "the request timed out"))
}

pub(super) fn has_code(error: &sqlx::Error, codes: &[&str]) -> bool {
    let code = error.as_database_error().and_then(|error| error.code());
    code.is_some_and(|code| codes.contains(&&*code))
}

fn mysql_number(error: &sqlx::Error) -> Option<u16> {
    Some(error.as_database_error()?.try_downcast_ref::<MySqlDatabaseError>()?.number())
}

/// Returns whether MySQL has no index of the name in a hint.
pub(super) fn is_index_missing(error: &sqlx::Error) -> bool {
    mysql_number(error) == Some(1176)
}

pub(super) fn is_unique_violation(error: &sqlx::Error) -> bool {
    error.as_database_error().is_some_and(|error| error.is_unique_violation())
}

/// Whether an `on conflict` found no usable unique index. Only the message tells on SQLite, and for a deferrable key.
pub(super) fn is_conflict_target_missing(error: &sqlx::Error) -> bool {
    let names_the_clause =
        error.as_database_error().is_some_and(|error| error.message().contains("ON CONFLICT"));
    has_code(error, &["42P10"]) || (names_the_clause && has_code(error, &["55000", "1"]))
}

/// Whether the statement gave up waiting for a row that another transaction has locked.
pub(super) fn is_lock_timeout(error: &sqlx::Error) -> bool {
    has_code(error, &["55P03"]) || mysql_number(error) == Some(1205)
}

/// Whether the database aborted the transaction because of another one, so that a retry can succeed.
pub(super) fn is_conflict(error: &sqlx::Error) -> bool {
    // A serialization failure, a deadlock, and SQLite's three codes for a busy file.
    has_code(error, &["40001", "40P01", "5", "261", "517"])
        // A row that changed since the snapshot, and a deadlock.
        || matches!(mysql_number(error), Some(1020 | 1213))
        || is_lock_timeout(error)
}

/// Whether the error can be caused by the values of one row, such as a violated constraint or an error from a trigger.
pub(super) fn may_concern_one_row(error: &sqlx::Error) -> bool {
    // The SQLSTATE classes of the connection, a read-only server, the schema, exhausted resources and a shutdown.
    const SERVER_WIDE: [&str; 7] = ["08", "25", "42", "53", "57", "58", "HY"];
    let Some(code) = error.as_database_error().and_then(|error| error.code()) else { return false };
    !SERVER_WIDE.iter().any(|class| code.len() == 5 && code.starts_with(class))
}
