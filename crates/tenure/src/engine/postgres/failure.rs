//! Classifies the errors of the PostgreSQL server, of poolers and of the driver.

use std::error::Error as _;
use std::fmt;
use std::io;

use tokio_postgres::error::{DbError, SqlState};

use super::schema::key_of_upsert;
use crate::base::error::{Error, ErrorKind};
use crate::engine_common::sql::errors::{
    Diagnosis, NO_ADVICE, connection_failed, definite, single_line, tls_not_supported, unavailable, uncertain,
};
use crate::engine_common::tls;

const TRY_AGAIN: &str = "try again shortly";
const GRANT_ADVICE: &str = "ask the schema's owner for these permissions: GRANT USAGE ON SCHEMA <schema> TO <user>; \
    GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA <schema> TO <user>; \
    GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA <schema> TO <user>; \
    GRANT USAGE, SELECT, UPDATE ON ALL SEQUENCES IN SCHEMA <schema> TO <user>; \
    the schema is tenure by default, and tenure init needs CREATE on the database";
const TLS_ADVICE: &str = "the server may require TLS: add sslmode=verify-full to the URL, and ca=PATH for a private certificate authority";
const INIT_ADVICE: &str = "run: tenure init URL";
/// Row-level security without a policy hides every row from all roles but the table's owner.
pub(super) const EMPTY_META_ADVICE: &str = "if row-level security is enabled on Tenure's tables, disable it; \
    otherwise wait until a running restore has ended, and then run: tenure init URL";
/// The codes for a missing schema, table, function or column.
const MISSING_OBJECT: [&str; 4] = ["3F000", "42P01", "42883", "42703"];
/// The codes with which `on conflict` rejects columns whose unique key is missing or deferrable.
const UNUSABLE_CONFLICT_TARGET: [&str; 2] = ["42P10", "55000"];

/// The codes for a serialization failure, a deadlock and a lock timeout.
pub(super) const CONFLICT: [&str; 3] = ["40001", "40P01", "55P03"];

/// Converts an error of the driver.
///
/// If the server rejected a request, its transaction was rolled back and nothing took effect. A closed connection is
/// different, because the server may have closed it after the commit.
pub(super) fn failure(error: tokio_postgres::Error) -> Error {
    if let Some(db_error) = error.as_db_error() {
        return server_error(db_error);
    }
    if let Some(tls_error) = tls::refusal(&error) {
        return tls_error;
    }
    let io_error = error.source().and_then(|source| source.downcast_ref::<io::Error>());
    let text = error.source().map_or_else(|| error.to_string(), |source| format!("{error}: {source}"));
    match io_error {
        Some(io) => connection_failed(io),
        None if error.is_closed() => unavailable("the server closed the connection").maybe(),
        // The driver reports the following conditions only in its message.
        None if text.contains("does not support TLS") => tls_not_supported(),
        None if text.contains("password missing") => {
            Error::new(ErrorKind::Denied, "the server requires a password")
                .advice("write postgres://user:password@host/database")
        }
        None if text.contains("unexpected message from server") => {
            unavailable("the server does not speak the PostgreSQL protocol")
                .advice("check the host and port")
                .maybe()
        }
        None => unavailable(single_line(&text)).maybe(),
    }
}

/// Converts an error of the login. The server applies the URL's settings then, so an invalid value comes from the URL.
pub(super) fn login_failure(error: tokio_postgres::Error) -> Error {
    if let Some(db_error) = error.as_db_error()
        && *db_error.code() == SqlState::INVALID_PARAMETER_VALUE
    {
        let what = format!(
            "the server rejected a setting of the session: {} (22023)",
            single_line(db_error.message())
        );
        return Error::new(ErrorKind::Invalid, what).advice("check role= and options= in the URL");
    }
    failure(error)
}

fn server_error(db_error: &DbError) -> Error {
    let code = db_error.code();
    if UNUSABLE_CONFLICT_TARGET.contains(&code.code())
        && let Some(key) = db_error.where_().and_then(key_of_upsert)
    {
        let what = format!("the unique key of {} is missing ({})", key.name(), code.code());
        return Error::new(ErrorKind::Unsupported, what).advice(INIT_ADVICE).schema_missing();
    }
    let what =
        format!("the server rejected the request: {} ({})", single_line(db_error.message()), code.code());
    // A published table rejects the update of an existing row before any check of its key.
    if *code == SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE && db_error.message().contains("replica identity")
    {
        let advice = format!("the table's primary key may be missing; {INIT_ADVICE}");
        return Error::new(ErrorKind::Unsupported, what).advice(advice).schema_missing();
    }
    let diagnosis = match db_error.message() {
        // The schema's functions raise this error.
        "the table meta is empty" => definite(ErrorKind::Unsupported, EMPTY_META_ADVICE),
        text if text.contains("no encryption") => definite(ErrorKind::Denied, TLS_ADVICE),
        text if text.contains("client certificate") => {
            definite(ErrorKind::Denied, "add cert=PATH and key=PATH to the URL")
        }
        text if *code == SqlState::PROTOCOL_VIOLATION => {
            diagnose_pooler_error(text).unwrap_or_else(|| diagnose(code))
        }
        _ => diagnose(code),
    };
    let mut error = Error::new(diagnosis.kind, what);
    if *code == SqlState::READ_ONLY_SQL_TRANSACTION {
        error = error.source_error(ReadOnly);
    }
    if *code == SqlState::TOO_MANY_CONNECTIONS {
        error = error.at_connection_limit();
    }
    if [SqlState::LOCK_NOT_AVAILABLE, SqlState::QUERY_CANCELED].contains(code) {
        error = error.request_timeout();
    }
    if CONFLICT.contains(&code.code()) {
        error = error.inconclusive();
    }
    if MISSING_OBJECT.contains(&code.code()) {
        error = error.schema_missing();
    }
    if diagnosis.advice != NO_ADVICE {
        error = error.advice(diagnosis.advice);
    } else if let Some(hint) = db_error.hint() {
        error = error.advice(hint);
    }
    if diagnosis.may_have_taken_effect { error.maybe() } else { error }
}

/// Classifies an error of PgBouncer. It uses one code for all of its own errors, so only the message distinguishes a
/// rejected login from an outage.
fn diagnose_pooler_error(message: &str) -> Option<Diagnosis> {
    let has = |words: &[&str]| words.iter().any(|word| message.contains(word));
    if has(&["authentication failed", "no such user", "login rejected"]) {
        Some(definite(
            ErrorKind::Denied,
            "check the user and password, both in the URL and in the pooler's settings",
        ))
    } else if has(&["SSL required"]) {
        Some(definite(ErrorKind::Denied, TLS_ADVICE))
    } else if has(&["no such database"]) {
        Some(definite(
            ErrorKind::Unsupported,
            "add the database to the pooler's settings, or use another database",
        ))
    } else {
        None
    }
}

/// The source attached to an error with which a read-only server rejected a request.
#[derive(Debug)]
struct ReadOnly;

impl fmt::Display for ReadOnly {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the server is read-only")
    }
}

impl std::error::Error for ReadOnly {}

/// Returns whether the error shows that the server was demoted. Only a new connection can then reach the primary.
pub(super) fn is_read_only(error: &Error) -> bool {
    error.source().is_some_and(|source| source.is::<ReadOnly>())
}

/// Classifies an SQLSTATE.
fn diagnose(code: &SqlState) -> Diagnosis {
    use ErrorKind::{Denied, Internal, Unavailable, Unsupported};
    match code.code() {
        "28000" | "28P01" => definite(Denied, "check the user, the password and pg_hba.conf"),
        "42501" => definite(Denied, GRANT_ADVICE),
        "3D000" => definite(Unsupported, "create the database, or use another one"),
        code if MISSING_OBJECT.contains(&code) => definite(Unsupported, INIT_ADVICE),
        code if CONFLICT.contains(&code) => {
            definite(Unavailable, "the lock was not acquired, and nothing was changed")
        }
        "22P05" => definite(Internal, "use only characters that the database's encoding has"),
        "25006" => definite(Unavailable, "this server does not accept writes: connect to the primary"),
        "53100" => definite(Unavailable, "the server's disk is full"),
        "53200" => {
            definite(Unavailable, "the server is out of memory, or max_locks_per_transaction is too low")
        }
        "53300" => definite(Unavailable, "the server is at its connection limit: check max_connections"),
        "57014" => uncertain(Unavailable, "the server or another session cancelled the request"),
        "57P03" => definite(Unavailable, TRY_AGAIN),
        "57P01" | "57P02" | "57P04" | "57P05" | "25P03" => uncertain(Unavailable, TRY_AGAIN),
        // Tenure's own functions raise these errors, and their hint is the advice.
        "P0001" | "0A000" => definite(Unsupported, NO_ADVICE),
        other => match &other[..2.min(other.len())] {
            "08" => uncertain(Unavailable, TRY_AGAIN),
            "53" | "58" => uncertain(Unavailable, "check the server's log"),
            _ => uncertain(Internal, NO_ADVICE),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_errors_have_a_kind_and_report_whether_they_are_definite() {
        for (code, kind, maybe) in [
            ("28P01", ErrorKind::Denied, false),
            ("42501", ErrorKind::Denied, false),
            ("42883", ErrorKind::Unsupported, false),
            ("40P01", ErrorKind::Unavailable, false),
            ("53100", ErrorKind::Unavailable, false),
            ("57P01", ErrorKind::Unavailable, true),
            ("08006", ErrorKind::Unavailable, true),
            ("XX000", ErrorKind::Internal, true),
            ("", ErrorKind::Internal, true),
        ] {
            let found = diagnose(&SqlState::from_code(code));
            assert_eq!((found.kind, found.may_have_taken_effect), (kind, maybe), "{code}");
        }
    }
}
