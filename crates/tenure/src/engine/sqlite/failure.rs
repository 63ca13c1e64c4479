//! The failures of database operations, and their conversion into errors for the user.

use std::io;
use std::path::Path;

use rusqlite::ErrorCode;

use crate::base::error::{Error, ErrorKind, Result};

/// Why a step of a transaction failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// SQLite failed, so the whole transaction must be rolled back.
    Database(rusqlite::Error),
    /// The request was rejected. The transaction's earlier writes are valid and can be committed.
    Rejected(Error),
}

impl Failure {
    pub(super) fn explain(self, path: &Path) -> Error {
        match self {
            Failure::Database(error) => explain(error, path),
            Failure::Rejected(error) => error,
        }
    }
}

impl From<rusqlite::Error> for Failure {
    fn from(error: rusqlite::Error) -> Failure {
        Failure::Database(error)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::Rejected(error)
    }
}

/// The result of one step of a transaction.
pub(super) type Step<T> = Result<T, Failure>;

/// Returns whether another process holds the database's lock.
pub(super) fn is_busy(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked))
}

/// Converts a SQLite error on the file `path` into an error with a cause and a remedy. The request has not taken
/// effect, because a failed transaction is rolled back completely.
pub(super) fn explain(error: rusqlite::Error, path: &Path) -> Error {
    let file = path.display();
    let (kind, what, advice) = match error.sqlite_error_code() {
        Some(ErrorCode::DiskFull) => (
            ErrorKind::Unavailable,
            format!("the disk is full, and {file} could not be written"),
            "free some disk space",
        ),
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => (
            ErrorKind::Unavailable,
            format!("another process keeps {file} locked"),
            "look for a process that was stopped in the middle of a write",
        ),
        Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied) => (
            ErrorKind::Denied,
            format!("{file} or its directory cannot be written"),
            "give the user write access to both, or use another file",
        ),
        Some(ErrorCode::CannotOpen) => (
            ErrorKind::Denied,
            format!("{file} or one of its auxiliary files cannot be opened"),
            "give the user write access to the directory, or use another file",
        ),
        Some(ErrorCode::NotADatabase) => (
            ErrorKind::Invalid,
            format!("{file} is not a SQLite database and was not modified"),
            "use another file",
        ),
        Some(ErrorCode::DatabaseCorrupt) => (
            ErrorKind::Internal,
            format!("{file} is damaged"),
            "stop all of its clients and delete it together with its -wal and -shm files; tokens will keep increasing",
        ),
        Some(ErrorCode::SystemIoFailure) => (
            ErrorKind::Unavailable,
            format!("{file} could not be read or written ({})", extended(&error)),
            "check that the disk works and is not full; if the file was deleted or replaced, stop all of its clients \
             and delete it together with its -wal and -shm files",
        ),
        _ => (ErrorKind::Internal, format!("SQLite returned \"{error}\" for {file}"), "please report this"),
    };
    Error::new(kind, what).advice(advice).source_error(error)
}

/// Describes an error with SQLite's extended result code, which its message omits.
fn extended(error: &rusqlite::Error) -> String {
    error
        .sqlite_error()
        .map_or_else(|| error.to_string(), |inner| format!("SQLite code {}: {inner}", inner.extended_code))
}

/// Converts an I/O error into an error with a remedy. `what` is the start of the message, and the path follows it.
pub(super) fn explain_io(error: io::Error, what: &str, path: &Path) -> Error {
    let (kind, advice) = match error.kind() {
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            (ErrorKind::Denied, "give the user write access to the directory, or use another file")
        }
        io::ErrorKind::NotFound => (ErrorKind::Invalid, "create the directory first, or use another file"),
        io::ErrorKind::StorageFull => (ErrorKind::Unavailable, "free some disk space"),
        _ => (ErrorKind::Unavailable, "check the directory and its disk"),
    };
    Error::new(kind, format!("{what} {}: {error}", path.display())).advice(advice).source_error(error)
}
