//! Classifies the errors of the MySQL server and of the driver.

use sqlx::mysql::MySqlDatabaseError;

use super::writable::{self, GUARD_FAILED};
use crate::base::error::{Error, ErrorKind};
use crate::engine_common::sql::errors::{
    Diagnosis, NO_ADVICE, connection_failed, definite, single_line, tls_not_supported, unavailable, uncertain,
};
use crate::engine_common::tls;

pub(super) const ACCESS_DENIED: u16 = 1045;
pub(super) const NO_SUCH_ROUTINE: u16 = 1305;
/// The errors for a missing table, a missing procedure, and a procedure with other arguments.
const MISSING_OBJECT: [u16; 3] = [1146, NO_SUCH_ROUTINE, 1318];

const GRANT_ADVICE: &str = "ask the database's owner to run: GRANT EXECUTE ON <database>.* TO <user>; \
    tenure init also needs the permissions CREATE, CREATE VIEW, CREATE ROUTINE, ALTER ROUTINE, DROP, SELECT, INSERT, \
    UPDATE and DELETE";
const INIT_ADVICE: &str = "run: tenure init URL";
const BLOCKED_HOST_ADVICE: &str = "ask the server's administrator to flush the host cache (mysqladmin flush-hosts) \
    and to raise max_connect_errors";
const FULL_DISK_ADVICE: &str = "the server's disk is full or failing: check the server's log";

/// Returns the number of an error that the server sent.
pub(super) fn number(error: &sqlx::Error) -> Option<u16> {
    error.as_database_error()?.try_downcast_ref::<MySqlDatabaseError>().map(MySqlDatabaseError::number)
}

/// Returns whether the error is a lock timeout, a deadlock or a concurrent insert of the same name.
pub(super) fn is_conflict(error: &sqlx::Error) -> bool {
    matches!(number(error), Some(1205 | 1213 | 1062 | 1020))
}

/// Returns whether the connection can be reused after this error.
///
/// After any other error, the connection may have ended or may lead to a server that is out of service. It may also be
/// inside an open transaction, because a procedure cannot catch a fatal error such as a full table and roll back.
pub(super) fn keeps_connection(error: &sqlx::Error) -> bool {
    is_conflict(error) || number(error) == Some(NO_SUCH_ROUTINE)
}

/// Converts an error of the driver. If the server rejected a request, its transaction is rolled back, at the latest
/// when the connection closes.
pub(super) fn failure(error: &sqlx::Error) -> Error {
    match error {
        sqlx::Error::Database(db_error) => match db_error.try_downcast_ref::<MySqlDatabaseError>() {
            Some(db_error) => server_error(db_error.number(), db_error.message()),
            None => unexpected_reply(db_error.message()),
        },
        sqlx::Error::Io(error) => match error.get_ref().and_then(|cause| cause.downcast_ref::<Error>()) {
            Some(ours) => ours.clone(),
            None => tls::refusal(error).unwrap_or_else(|| connection_failed(error)),
        },
        // The driver reports this condition only in its message.
        sqlx::Error::Tls(cause) if cause.to_string().contains("does not support TLS") => tls_not_supported(),
        sqlx::Error::Tls(cause) => tls::refusal(&**cause)
            .unwrap_or_else(|| unavailable(format!("TLS failed: {}", single_line(&cause.to_string())))),
        // The driver reports an unsupported authentication plugin only in its message.
        sqlx::Error::Protocol(what) if what.contains("cleartext_plugin") => Error::new(
            ErrorKind::Denied,
            "the user's authentication plugin asks for the password in clear text",
        )
        .advice("add allowCleartextPasswords=true and sslmode=verify-full to the URL, without verify=no"),
        sqlx::Error::Protocol(what) if what.contains("authentication plugin") => Error::new(
            ErrorKind::Denied,
            format!("the user's authentication plugin is not supported: {}", single_line(what)),
        )
        .advice("log in as a user who is identified by mysql_native_password or caching_sha2_password"),
        sqlx::Error::Protocol(what) => unexpected_reply(what),
        // The driver's message is not passed on, because it could contain secret settings.
        sqlx::Error::Configuration(what) if what.to_string().contains("RSA") => {
            let what = "the server accepts this user's password only over TLS (caching_sha2_password)";
            Error::new(ErrorKind::Denied, what)
                .advice(
                "add sslmode=verify-full and ca=PATH to the URL, or verify=no on a trusted network; if the server or \
                 its proxy has no TLS, use its Unix socket with socket=PATH")
        }
        sqlx::Error::Configuration(_) => {
            Error::new(ErrorKind::Invalid, "the connection settings are invalid")
        }
        other => unexpected_reply(&other.to_string()),
    }
}

fn server_error(number: u16, message: &str) -> Error {
    if number == GUARD_FAILED {
        return writable::read_only();
    }
    let what = format!("the server rejected the request: {} ({number})", single_line(message));
    // MariaDB reports an enforced storage engine with the number of a read-only server.
    let diagnosis = if message.contains("NO_ENGINE_SUBSTITUTION") {
        definite(
            ErrorKind::Unsupported,
            "the tables must use InnoDB: unset the server's enforce_storage_engine",
        )
    } else {
        diagnose(number)
    };
    let mut error = Error::new(diagnosis.kind, what);
    if diagnosis.advice != NO_ADVICE {
        error = error.advice(diagnosis.advice);
    }
    if [1205, 1969, 3024].contains(&number) {
        error = error.request_timeout();
    }
    if [1040, 1203, 1226].contains(&number) {
        error = error.at_connection_limit();
    }
    if MISSING_OBJECT.contains(&number) {
        error = error.schema_missing();
    }
    if diagnosis.may_have_taken_effect { error.maybe() } else { error }
}

/// Classifies an error number of the server.
fn diagnose(number: u16) -> Diagnosis {
    use ErrorKind::{Denied, Internal, Unavailable, Unsupported};
    match number {
        1044 => definite(
            Denied,
            "create the database, or give the user permissions on it: GRANT EXECUTE ON <database>.* TO <user>",
        ),
        ACCESS_DENIED | 1698 | 1251 => definite(
            Denied,
            "check the user and password; if the server requires TLS, add sslmode=verify-full to the URL, and \
             cert=PATH if it requires a client certificate",
        ),
        3159 => definite(
            Denied,
            "add sslmode=verify-full to the URL, and ca=PATH for a private certificate authority",
        ),
        1142 | 1143 | 1227 | 1370 | 1410 => definite(Denied, GRANT_ADVICE),
        1049 => definite(Unsupported, "create the database, or use another one"),
        number if MISSING_OBJECT.contains(&number) => definite(Unsupported, INIT_ADVICE),
        1449 => definite(
            Denied,
            "the procedures are outdated, because their definer is missing; run: tenure init URL",
        ),
        1130 | 1820 | 1862 | 3118 | 3955 | 4151 => {
            definite(Denied, "the account is locked, has expired, or may not connect from this host")
        }
        // The schema's own version check raises this error.
        1644 => definite(Unsupported, NO_ADVICE),
        1665 => definite(Unsupported, "set the server's binlog_format to ROW or MIXED"),
        // A Galera node is not ready, the server is in offline mode, or it has left its replication group.
        1047 | 3032 | 3100 => {
            uncertain(Unavailable, "this server is out of service: try again shortly, or connect to another")
        }
        // ProxySQL has no server for the request.
        9001 | 9002 => uncertain(Unavailable, "the proxy cannot reach the server: try again shortly"),
        1969 | 3024 => uncertain(Unavailable, "the server's statement timeout ended the request"),
        1205 | 1213 | 1062 | 1020 => {
            definite(Unavailable, "the lock was not acquired, and nothing was changed")
        }
        1290 | 1792 | 1836 | 1874 => {
            definite(Unavailable, "this server does not accept writes: connect to the primary")
        }
        3 | 6 | 28 | 1021 | 1114 | 1026 => definite(Unavailable, FULL_DISK_ADVICE),
        // These errors can also occur during the commit.
        14 | 1030 | 1180 | 1598 => uncertain(Unavailable, FULL_DISK_ADVICE),
        1040 | 1203 | 1226 => {
            definite(Unavailable, "the server is at its connection limit: check max_connections")
        }
        // The server sends this in place of its greeting. Logins that time out during a stall count as errors.
        1129 => definite(Unavailable, BLOCKED_HOST_ADVICE),
        1037 | 1038 | 1041 => definite(Unavailable, "the server is out of memory"),
        // The server ended the connection, possibly after the commit.
        1053 | 1077 | 1927 | 1317 | 4031 | 1152 | 1159 | 1161 => uncertain(Unavailable, "try again shortly"),
        _ => uncertain(Internal, NO_ADVICE),
    }
}

fn unexpected_reply(what: &str) -> Error {
    Error::new(ErrorKind::Internal, format!("the server's reply could not be decoded: {}", single_line(what)))
        .maybe()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_errors_have_a_kind_and_report_whether_they_are_definite() {
        for (number, kind, maybe) in [
            (1045, ErrorKind::Denied, false),
            (1370, ErrorKind::Denied, false),
            (1305, ErrorKind::Unsupported, false),
            (1213, ErrorKind::Unavailable, false),
            (1290, ErrorKind::Unavailable, false),
            (1129, ErrorKind::Unavailable, false),
            (1927, ErrorKind::Unavailable, true),
            (1047, ErrorKind::Unavailable, true),
            (3032, ErrorKind::Unavailable, true),
            (1030, ErrorKind::Unavailable, true),
            (9999, ErrorKind::Internal, true),
        ] {
            let error = server_error(number, "words");
            assert_eq!((error.kind(), error.may_have_taken_effect()), (kind, maybe), "{number}");
        }
    }
}
