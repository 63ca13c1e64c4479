//! Why a request failed, whether it may have taken effect, and what the user should do about it.

use super::proto::code;
use crate::base::error::{Error, ErrorKind};

pub(crate) const TRY_AGAIN: &str = "try again shortly";

/// Why a request was not executed, or may not have been.
#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The server rejected the operation at `index`, so the transaction changed nothing.
    Rejected { index: usize, code: i32 },
    /// The connection failed or timed out, or only a part of the request was executed. The error says whether the
    /// request may have taken effect.
    Broken(Error),
    /// The session has ended, and takes no more requests.
    SessionEnded,
}

impl Failure {
    /// Whether the server rejected the request with this code.
    pub(crate) fn is(&self, expected: i32) -> bool {
        matches!(self, Failure::Rejected { code, .. } if *code == expected)
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        match failure {
            Failure::Rejected { code, .. } => rejection(code),
            Failure::Broken(error) => error,
            Failure::SessionEnded => {
                Error::new(ErrorKind::Unavailable, "the session has expired").advice(TRY_AGAIN)
            }
        }
    }
}

/// The error for a request that the server rejected with `code`. The request changed nothing.
pub(crate) fn rejection(code: i32) -> Error {
    let (kind, what, advice) = match code {
        code::NO_AUTH | code::AUTH_FAILED => (
            ErrorKind::Denied,
            "the user has no access to the path of the URL or of the key",
            "log in as another user (user:password@ before the host), or grant this user the permissions cdrwa there",
        ),
        code::AUTH_SCHEME_REQUIRED => (
            ErrorKind::Denied,
            "the server requires another authentication scheme (enforce.auth.schemes)",
            "write user:password@ before the host for digest, or cert= and key= for x509; SASL is not supported",
        ),
        code::EPHEMERAL_ON_LOCAL_SESSION => (
            ErrorKind::Unsupported,
            "the servers use local sessions (localSessionsEnabled), which cannot hold locks",
            "set localSessionsUpgradingEnabled=true on the servers",
        ),
        code::INVALID_ACL => {
            (ErrorKind::Denied, "acl=creator requires an authenticated user", "check the login")
        }
        code::NO_CHILDREN_FOR_EPHEMERALS => {
            (ErrorKind::NotALock, "a path above the lock is an ephemeral node", "use another key")
        }
        code::BAD_ARGUMENTS => (
            ErrorKind::Invalid,
            "the server does not allow this path, or this kind of node",
            "use another key; ClickHouse Keeper is not supported",
        ),
        code::UNIMPLEMENTED => {
            (ErrorKind::Unsupported, "the server is too old", "use ZooKeeper 3.6 or later")
        }
        code::QUOTA_EXCEEDED => {
            let error = Error::new(ErrorKind::Full, "a quota on the server is exceeded");
            return error.quota_exceeded().advice("raise the quota, or delete nodes");
        }
        code::NOT_READ_ONLY => {
            (ErrorKind::Unavailable, "the server has no quorum and is read-only", TRY_AGAIN)
        }
        // The leader also returns this code when a follower forwards a transaction of a local session.
        code::SESSION_EXPIRED => (
            ErrorKind::Unavailable,
            "the session has expired, or the leader does not know it",
            "try again shortly; with localSessionsEnabled, set localSessionsUpgradingEnabled=true",
        ),
        code::SESSION_MOVED => (ErrorKind::Unavailable, "the session has moved to another server", TRY_AGAIN),
        code::THROTTLED => {
            (ErrorKind::Unavailable, "the server is overloaded and throttled the request", TRY_AGAIN)
        }
        _ => {
            let what = format!("the server rejected the request with error code {code}");
            return Error::new(ErrorKind::Internal, what);
        }
    };
    Error::new(kind, what).advice(advice)
}

/// The error for a reply that cannot be parsed, or that does not match its request.
pub(crate) fn malformed_reply() -> Error {
    Error::new(ErrorKind::Internal, "the server's reply does not follow the ZooKeeper protocol").maybe()
}

/// The error for a request that was in flight when its connection failed.
pub(crate) fn connection_lost(cause: &str) -> Error {
    let what = format!("the connection failed before the reply arrived: {cause}");
    Error::new(ErrorKind::Unavailable, what).maybe().advice(TRY_AGAIN)
}

pub(crate) fn no_reply() -> Error {
    Error::new(ErrorKind::Unavailable, "the server did not answer in time").advice(TRY_AGAIN)
}
