//! Classification of the database errors that a fence encounters.

use super::{CREATE, RESET};
use crate::base::error::{Error, ErrorKind};
use crate::fence::FenceError;
use crate::fence::sql::verdict::{ENTER, missing_key};

/// The codes for serialization failures, deadlocks and lock timeouts on PostgreSQL and MySQL, followed by SQLite's
/// codes for a busy or locked database.
const CONTENTION: [&str; 11] =
    ["40001", "40P01", "55P03", "1205", "1213", "1020", "5", "6", "261", "262", "517"];

/// The codes for a full disk, exhausted memory or a server that is out of service, on PostgreSQL, MySQL and SQLite.
const OUTAGE: [&str; 16] = [
    "53100", "53200", "57P01", "57P03", "58030", "1021", "1030", "1041", "1047", "1053", "1114", "1180",
    "1927", "3032", "13", "778",
];

/// Converts a database error into a fence error with a cause and a remedy.
pub(super) fn failure(operation: &'static str, table: &str, error: sqlx::Error) -> FenceError {
    if is_key_missing(&error) {
        return missing_key(table).source_error(error).into();
    }
    let code = error.as_database_error().and_then(code_of).unwrap_or_default();
    let message = error.as_database_error().map_or("", |error| error.message()).to_owned();
    classify(operation, table, &code, &message, error)
}

/// Like [`failure`], for any driver. `code` and `message` are the server's, and are empty if it has not replied.
pub(super) fn classify(
    operation: &'static str,
    table: &str,
    code: &str,
    message: &str,
    error: impl std::error::Error + Send + Sync + 'static,
) -> FenceError {
    let contended = CONTENTION.contains(&code);
    let is_missing = match code {
        "42P01" | "3F000" | "1146" | "1049" => true,
        code => code == "1" && (message.contains("no such table") || message.contains("unknown database")),
    };
    // These codes mean a missing column, or a type or index with the table's name.
    let is_foreign = match code {
        "42703" | "42710" | "42809" | "1054" => true,
        code => {
            code == "1" && (message.contains("no such column") || message.contains("has no column named"))
        }
    };
    let default_advice =
        if operation == ENTER { "the high-water mark was not raised, so roll back" } else { "try again" };
    let (kind, what, advice) = match code {
        "25P02" => (
            ErrorKind::Invalid,
            "the transaction was aborted by an earlier error".to_owned(),
            "roll back, fix the earlier error and start a new transaction",
        ),
        "42501" | "1142" | "1143" | "1044" => (
            ErrorKind::Denied,
            format!("a permission on {table} is missing: {message}"),
            if operation == RESET {
                "a reset needs usage on the schema, and select and delete on the table"
            } else {
                "a fence needs usage on the schema, and select, insert and update on the table"
            },
        ),
        "1290" if message.contains("NO_ENGINE_SUBSTITUTION") => (
            ErrorKind::Unsupported,
            format!("the table {table} must use InnoDB: {message}"),
            "unset the server's enforce_storage_engine",
        ),
        "25006" | "1290" | "1792" | "1836" | "8" | "264" | "1032" => (
            ErrorKind::Denied,
            format!("the database is read-only: {message}"),
            "connect to the primary, not to a replica",
        ),
        _ if contended => (
            ErrorKind::Unavailable,
            format!("the transaction conflicted with another transaction: {message}"),
            "roll back and run the whole transaction again",
        ),
        _ if is_missing => (
            ErrorKind::Invalid,
            format!("the table {table} does not exist: {message}"),
            "create it with Fence::create, or run: tenure init URL --only fence",
        ),
        _ if is_foreign => (
            ErrorKind::Unsupported,
            format!("{table} exists, but is not Tenure's table of high-water marks: {message}"),
            "rename it, or keep the marks in another schema or database",
        ),
        code if OUTAGE.contains(&code) => (
            ErrorKind::Unavailable,
            format!("the database is full or out of service: {message}"),
            default_advice,
        ),
        _ if message.is_empty() => (ErrorKind::Unavailable, error.to_string(), default_advice),
        _ => (ErrorKind::Internal, format!("the database returned an error: {message}"), default_advice),
    };
    let was_rejected =
        contended || matches!(kind, ErrorKind::Invalid | ErrorKind::Denied | ErrorKind::Unsupported);
    // Outside a transaction, `create` and `reset` commit automatically, so they may have taken effect despite the
    // error.
    let is_outcome_unknown = [CREATE, RESET].contains(&operation) && !was_rejected;
    let failure = Error::new(kind, what).advice(advice).operation(operation).source_error(error);
    let failure = if is_outcome_unknown { failure.maybe() } else { failure };
    if contended { FenceError::Contended(failure) } else { FenceError::Store(failure) }
}

/// Returns whether `on conflict` found no usable index. Only the message tells on SQLite, and for a deferrable key.
pub(super) fn is_key_missing(error: &sqlx::Error) -> bool {
    error.as_database_error().is_some_and(|error| match code_of(error).as_deref() {
        Some("42P10") => true,
        Some("55000" | "1") => error.message().contains("ON CONFLICT"),
        _ => false,
    })
}

/// Returns whether the transaction conflicted with another one and can be retried.
pub(crate) fn is_contention(error: &sqlx::Error) -> bool {
    error.as_database_error().and_then(code_of).is_some_and(|code| CONTENTION.contains(&code.as_str()))
}

/// Returns the driver's error code. On MySQL this is the error number, which is more specific than the SQLSTATE.
fn code_of(error: &dyn sqlx::error::DatabaseError) -> Option<String> {
    #[cfg(feature = "sqlx-mysql")]
    if let Some(error) = error.try_downcast_ref::<sqlx::mysql::MySqlDatabaseError>() {
        return Some(error.number().to_string());
    }
    error.code().map(std::borrow::Cow::into_owned)
}
