//! What the database's errors mean to a guard.

use crate::error::{Error, ErrorKind};
use crate::fence::FenceError;

/// What happened, by the code that the database gives.
enum Case {
    Aborted,
    Contended,
    Missing,
    Denied,
    ReadOnly,
}

fn case(code: &str, message: &str) -> Option<Case> {
    Some(match code {
        "25P02" => Case::Aborted,
        // Serialisation failure, deadlock, lock timeout; the same of MySQL; busy and locked of SQLite.
        "40001" | "40P01" | "55P03" | "1205" | "1213" | "1020" | "5" | "6" | "261" | "262" | "517" => {
            Case::Contended
        }
        "42P01" | "3F000" | "1146" | "1049" => Case::Missing,
        "1" if message.contains("no such table") || message.contains("unknown database") => Case::Missing,
        "42501" | "1142" | "1143" | "1044" => Case::Denied,
        "25006" | "1290" | "1792" | "1836" | "8" | "264" | "1032" => Case::ReadOnly,
        _ => return None,
    })
}

/// Explains a database error. Whatever it was, nothing is stored: the transaction has not committed.
pub(super) fn failure(operation: &'static str, table: &str, error: sqlx::Error) -> FenceError {
    let code = error.as_database_error().and_then(code_of);
    let message = error.as_database_error().map_or(String::new(), |error| error.message().to_owned());
    let advised = |kind, what: String, advice: &str| Error::new(kind, what).advice(advice);
    let failure = match code.and_then(|code| case(&code, &message)) {
        Some(Case::Aborted) => advised(
            ErrorKind::Invalid,
            "the transaction was aborted by an earlier error".to_owned(),
            "roll back and begin again; look for the error before this one",
        ),
        Some(Case::Contended) => advised(
            ErrorKind::Unavailable,
            format!("the transaction conflicted with another: {message}"),
            "roll back and run the whole transaction again",
        ),
        Some(Case::Missing) => advised(
            ErrorKind::Invalid,
            format!("there is no table {table}: {message}"),
            "run: tenure init URL --only fence, or Fence::create once",
        ),
        Some(Case::Denied) => advised(
            ErrorKind::Denied,
            format!("a right on {table} is missing: {message}"),
            "a guard needs usage on the schema, and select, insert and update on the table",
        ),
        Some(Case::ReadOnly) => advised(
            ErrorKind::Denied,
            format!("the database is read-only: {message}"),
            "connect to the primary, not to a replica",
        ),
        None if message.is_empty() => {
            advised(ErrorKind::Unavailable, error.to_string(), "roll back; the mark was not raised")
        }
        None => advised(
            ErrorKind::Internal,
            format!("the database answered: {message}"),
            "roll back; the mark was not raised",
        ),
    };
    let contended = is_contention(&error);
    let failure = failure.operation(operation).source_error(error);
    if contended { FenceError::Contended(failure) } else { FenceError::Store(failure) }
}

/// Whether the transaction conflicted with another one, and may simply be run again.
pub(crate) fn is_contention(error: &sqlx::Error) -> bool {
    let Some(error) = error.as_database_error() else { return false };
    matches!(code_of(error).and_then(|code| case(&code, error.message())), Some(Case::Contended))
}

/// The SQLSTATE, or the number where that says more.
fn code_of(error: &dyn sqlx::error::DatabaseError) -> Option<String> {
    #[cfg(feature = "sqlx-mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        return Some(error.number().to_string());
    }
    error.code().map(std::borrow::Cow::into_owned)
}
