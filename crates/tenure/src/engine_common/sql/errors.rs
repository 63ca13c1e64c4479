//! The errors that PostgreSQL and MySQL have in common.

use std::io;
use std::time::Duration;

use crate::base::error::{Error, ErrorKind};

/// The advice of a [`Diagnosis`] that has none.
pub(crate) const NO_ADVICE: &str = "";

/// What an error code of a server means for the caller.
pub(crate) struct Diagnosis {
    pub(crate) kind: ErrorKind,
    pub(crate) advice: &'static str,
    pub(crate) may_have_taken_effect: bool,
}

/// Describes a failure after which the request has definitely not taken effect.
pub(crate) fn definite(kind: ErrorKind, advice: &'static str) -> Diagnosis {
    Diagnosis { kind, advice, may_have_taken_effect: false }
}

/// Describes a failure after which the request may have taken effect.
pub(crate) fn uncertain(kind: ErrorKind, advice: &'static str) -> Diagnosis {
    Diagnosis { kind, advice, may_have_taken_effect: true }
}

/// Returns the error for a reply that cannot be decoded. The request may have taken effect.
pub(crate) fn bad_reply(what: &str) -> Error {
    Error::new(ErrorKind::Internal, format!("the database sent an unexpected reply: {}", single_line(what)))
        .maybe()
}

/// Replaces the control characters in a server's or a driver's message, so that it fits on one log line.
pub(crate) fn single_line(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect()
}

pub(crate) fn unavailable(what: impl Into<String>) -> Error {
    Error::new(ErrorKind::Unavailable, what)
}

pub(crate) fn connect_timed_out(timeout: Duration) -> Error {
    unavailable(format!("no connection within {timeout:?}")).advice("check that the server is reachable")
}

pub(crate) fn all_in_use(timeout: Duration) -> Error {
    unavailable(format!(
        "the request was queued for more than {timeout:?}, because no connection became free"
    ))
    .request_timeout()
    .advice("check that the server responds, and that no other session has locked Tenure's tables")
}

pub(crate) fn request_timed_out(timeout: Duration) -> Error {
    unavailable(format!("no reply within {timeout:?}"))
        .request_timeout()
        .advice("check that the server responds, and that no other session has locked Tenure's tables")
}

pub(crate) fn still_running() -> Error {
    unavailable(
        "the request was not sent, because the server is still running earlier ones that have timed out",
    )
    .advice("check that the synchronous replicas are available, and that the server is not overloaded")
}

/// Returns the error for a connection that broke or could not be established.
pub(crate) fn connection_failed(error: &io::Error) -> Error {
    let message = error.to_string();
    // The standard library reports a failed name lookup only in its message.
    if message.contains("lookup address") {
        return unavailable("the host name could not be resolved").advice("check the host name in the URL");
    }
    match error.kind() {
        io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => {
            unavailable("no server is listening at this address")
                .advice("check the host and port, and that the server is running")
        }
        _ => unavailable(format!("the connection to the server failed: {}", single_line(&message))).maybe(),
    }
}

pub(crate) fn version_row_missing() -> Error {
    Error::new(ErrorKind::Unsupported, "the table with the schema's version is empty")
        .advice("wait until a running restore has ended, and then run: tenure init URL")
        .schema_missing()
}

/// Returns the error for a server without TLS when the URL requires it.
pub(crate) fn tls_not_supported() -> Error {
    Error::new(ErrorKind::Denied, "the server does not support TLS")
        .advice("enable TLS on the server, or add sslmode=disable to the URL on a trusted network")
}
