//! Converts a server's error replies and unexpected replies into errors.

use std::error::Error as _;
use std::fmt;

use super::resp::Value;
use crate::base::error::{Error, ErrorKind};

/// Returns the error for replies of an unexpected shape.
pub(super) fn unexpected(replies: &[Value]) -> Error {
    // Replies may contain other holders' values, so only their shape is reported.
    let shape: Vec<&str> = replies
        .iter()
        .map(|reply| match reply {
            Value::Nil => "nil",
            Value::Ok => "OK",
            Value::Int(_) => "number",
            Value::Text(_) => "text",
            Value::List(_) => "list",
            Value::Error(_) => "error",
            Value::Push(_) => "push",
        })
        .collect();
    Error::new(ErrorKind::Internal, format!("the server sent an unexpected reply: {}", shape.join(", ")))
        .maybe()
}

/// Why a server cannot serve a key now, and where or when to retry. It is attached to an error as its source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RetryHint {
    /// Another node has the slot. An empty host means the host of the replying node.
    Moved { host: String, port: u16 },
    /// The slot is migrating to this node, and the replying node has none of the request's keys.
    Ask { host: String, port: u16 },
    /// The slot is migrating, and the replying node lacks some of the request's keys.
    TryAgain,
    /// The server is loading its data.
    Loading,
    /// The connection was lost or a failover is in progress, so a retry may succeed shortly.
    NodeUnavailable,
}

impl fmt::Display for RetryHint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RetryHint::Moved { host, port } => write!(f, "{host}:{port} has the slot"),
            RetryHint::Ask { host, port } => write!(f, "the slot is migrating to {host}:{port}"),
            RetryHint::TryAgain => f.write_str("the slot is migrating"),
            RetryHint::Loading => f.write_str("the server is loading its data"),
            RetryHint::NodeUnavailable => f.write_str("another node may have the slot soon"),
        }
    }
}

impl std::error::Error for RetryHint {}

impl RetryHint {
    /// Returns the hint that is attached to an error, if any.
    pub(super) fn cause_of(error: &Error) -> Option<&RetryHint> {
        error.source()?.downcast_ref()
    }

    fn read(text: &str) -> Option<RetryHint> {
        let (code, rest) = text.split_once(' ')?;
        let address = || {
            let (host, port) = rest.split_once(' ')?.1.rsplit_once(':')?;
            Some((host.to_owned(), port.trim().parse::<u16>().ok()?))
        };
        match code {
            "MOVED" => address().map(|(host, port)| RetryHint::Moved { host, port }),
            "ASK" => address().map(|(host, port)| RetryHint::Ask { host, port }),
            "TRYAGAIN" => Some(RetryHint::TryAgain),
            "LOADING" => Some(RetryHint::Loading),
            "CLUSTERDOWN" | "MASTERDOWN" | "READONLY" => Some(RetryHint::NodeUnavailable),
            _ => None,
        }
    }
}

/// Converts an error reply. A rejected request had no effect, unless it was interrupted or failed for an unknown
/// reason.
pub(super) fn server_error(text: &str) -> Error {
    let error = classify(text);
    match RetryHint::read(text) {
        Some(hint) => error.source_error(hint),
        None => error,
    }
}

fn classify(text: &str) -> Error {
    if text.starts_with("UNBLOCKED") {
        let what = "the server interrupted the request because it is becoming a replica";
        return Error::new(ErrorKind::Unavailable, what).maybe().advice("try again shortly");
    }
    if let Some((_, command)) = text.split_once("unknown command ") {
        // Servers up to 6.2 quote the command with backticks.
        let command = command.split(['\'', '`']).nth(1).unwrap_or_default().escape_debug();
        return Error::new(
            ErrorKind::Unsupported,
            format!("the server does not support the command {command}"),
        )
        .advice("Tenure needs this command: enable it (see rename-command in the server's configuration)");
    }
    if text.contains("DB index") {
        return Error::new(ErrorKind::Invalid, "the server has no database with that number")
            .advice("use a smaller number; by default, a server has databases 0 to 15");
    }
    let recognized = text.split(|c: char| !c.is_ascii_uppercase()).find_map(classify_code);
    let is_acl_error = ["can't run this command", "can't access", "can't publish", "ACL failure in script"]
        .iter()
        .any(|phrase| text.contains(phrase));
    let (kind, advice) = match recognized {
        Some(found) => found,
        None if is_acl_error => (ErrorKind::Denied, ADVICE_GRANT_PERMISSIONS),
        None => {
            return Error::new(
                ErrorKind::Internal,
                format!("the server rejected the request: {}", text.escape_debug()),
            )
            .maybe();
        }
    };
    let error = Error::new(kind, format!("the server rejected the request: {}", text.escape_debug()));
    if advice.is_empty() { error } else { error.advice(advice) }
}

const ADVICE_GRANT_PERMISSIONS: &str =
    "grant the user the missing permission with ACL SETUSER; ACL LOG shows what was denied";

/// Returns the kind and the advice for a Redis error code.
fn classify_code(code: &str) -> Option<(ErrorKind, &'static str)> {
    Some(match code {
        "NOAUTH" | "WRONGPASS" => (ErrorKind::Denied, "check the user and password"),
        "NOPERM" => (ErrorKind::Denied, ADVICE_GRANT_PERMISSIONS),
        "DENIED" => (ErrorKind::Denied, "the server is in protected mode: set a password or bind an address"),
        "LOADING" | "BUSY" | "MASTERDOWN" | "CLUSTERDOWN" | "TRYAGAIN" | "UNKILLABLE" => {
            (ErrorKind::Unavailable, "try again shortly")
        }
        "MISCONF" => (ErrorKind::Unavailable, "the server cannot save its data: see its log"),
        "OOM" => (ErrorKind::Unavailable, "the server is out of memory"),
        "READONLY" => (ErrorKind::Unavailable, "this is a replica: connect to the primary"),
        "NOREPLICAS" => (ErrorKind::Unavailable, "the server has too few replicas to accept writes"),
        "WRONGTYPE" => (ErrorKind::NotALock, "the key was left unchanged"),
        "MOVED" | "ASK" => (ErrorKind::Unsupported, "this is a cluster node: connect with redis+cluster://"),
        "CROSSSLOT" => (
            ErrorKind::Unsupported,
            "the keys are in several shards: connect with redis+cluster://, or, behind a proxy, add prefix={app} to the URL",
        ),
        _ => return None,
    })
}

/// Whether the server has become a replica since the socket was opened.
pub(super) fn is_demoted(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.contains("READONLY"))
}

/// Whether the server rejected a command because it is out of memory.
pub(super) fn is_out_of_memory(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with("OOM "))
}

/// Whether an error reply says that the command does not exist. Older versions of Envoy call it unsupported.
pub(super) fn is_unknown_command(text: &str) -> bool {
    text.contains("unknown command") || text.contains("unsupported command")
}

/// Whether the server has no script with the requested hash, so that nothing was run.
pub(super) fn is_no_script(reply: &Value) -> bool {
    matches!(reply, Value::Error(text) if text.starts_with("NOSCRIPT"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_have_a_kind_and_are_definite() {
        for (text, kind) in [
            ("WRONGPASS invalid username-password pair or user is disabled.", ErrorKind::Denied),
            ("NOPERM this user has no permissions to run the 'set' command", ErrorKind::Denied),
            (
                "ERR The user executing the script can't run this command or subcommand script",
                ErrorKind::Denied,
            ),
            ("OOM command not allowed when used memory > 'maxmemory'.", ErrorKind::Unavailable),
            (
                "ERR Error running script (call to f_ab): @user_script:8: @user_script: 8: -OOM command not allowed",
                ErrorKind::Unavailable,
            ),
            ("MISCONF Redis is configured to save RDB snapshots", ErrorKind::Unavailable),
            ("READONLY You can't write against a read only replica.", ErrorKind::Unavailable),
        ] {
            let error = server_error(text);
            assert_eq!(error.kind(), kind, "{text}");
            assert!(!error.may_have_taken_effect(), "{text}");
        }
        let error = server_error("MOVED 3999 ::1:6381");
        assert_eq!(
            RetryHint::cause_of(&error),
            Some(&RetryHint::Moved { host: "::1".to_owned(), port: 6381 })
        );
        let error = server_error("TRYAGAIN Multiple keys request during rehashing of slot");
        assert_eq!(RetryHint::cause_of(&error), Some(&RetryHint::TryAgain));
        assert_eq!(RetryHint::cause_of(&server_error("OOM command not allowed")), None);
        let unknown = server_error("ERR something new");
        assert_eq!(unknown.kind(), ErrorKind::Internal);
        assert!(unknown.may_have_taken_effect());
    }
}
