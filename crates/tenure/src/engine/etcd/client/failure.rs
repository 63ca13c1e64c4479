//! Why a call failed, whether it may have been executed, and what the user should do about it.
//!
//! gRPC's status codes are too coarse for etcd's rejections, so the server's message is classified too. That happens
//! once, in [`Failure::rejection`]. All other code depends on the [`Cause`], and never on the text of a message.

use std::fmt::Display;
use std::io;

use crate::base::error::{Error, ErrorKind};
use crate::engine_common::tls;

// gRPC status codes.
const CANCELLED: u16 = 1;
pub(super) const UNKNOWN: u16 = 2;
const INVALID_ARGUMENT: u16 = 3;
const DEADLINE_EXCEEDED: u16 = 4;
const NOT_FOUND: u16 = 5;
const PERMISSION_DENIED: u16 = 7;
const RESOURCE_EXHAUSTED: u16 = 8;
const FAILED_PRECONDITION: u16 = 9;
const OUT_OF_RANGE: u16 = 11;
const UNIMPLEMENTED: u16 = 12;
const UNAVAILABLE: u16 = 14;
const UNAUTHENTICATED: u16 = 16;

/// A request that is rejected with one of these codes was not executed.
const DEFINITE_CODES: [u16; 8] = [
    INVALID_ARGUMENT,
    NOT_FOUND,
    PERMISSION_DENIED,
    RESOURCE_EXHAUSTED,
    FAILED_PRECONDITION,
    OUT_OF_RANGE,
    UNIMPLEMENTED,
    UNAUTHENTICATED,
];

/// Substrings of the server's error messages, and the causes that they indicate.
const SERVER_MESSAGES: [(&str, Cause); 16] = [
    ("invalid auth token", Cause::LoginExpired),
    ("auth store is old", Cause::LoginExpired),
    ("user name is empty", Cause::LoginMissing),
    ("authentication is not enabled", Cause::LoginNotNeeded),
    ("authentication failed", Cause::WrongPassword),
    ("permission denied", Cause::PermissionMissing),
    ("space exceeded", Cause::StoreFull),
    ("lease not found", Cause::LeaseGone),
    ("has been compacted", Cause::Compacted),
    ("no leader", Cause::NotProposed),
    ("too many requests", Cause::NotProposed),
    ("proposal dropped", Cause::NotProposed),
    ("not a primary lessor", Cause::NotProposed),
    ("raft: stopped", Cause::ShuttingDown),
    ("not supported for learner", Cause::Learner),
    ("unsupported operations in txn request", Cause::UnsupportedTransaction),
];

#[derive(Clone, Debug)]
enum Cause {
    /// The connection failed or timed out.
    Transport,
    /// TLS failed in a way that retrying cannot fix.
    Tls(Error),
    /// The server closed the connection during the TLS handshake.
    TlsHangUp,
    /// The request was not sent, because the credentials provider or every member failed with this error.
    Described(Error),
    LoginExpired,
    LoginMissing,
    /// Authentication is disabled on the server.
    LoginNotNeeded,
    WrongPassword,
    PermissionMissing,
    StoreFull,
    LeaseGone,
    Compacted,
    /// The member did not pass the request on to the cluster. A retry may succeed.
    NotProposed,
    /// The member is a learner, which does not serve these requests.
    Learner,
    /// The member is stopping, and may have proposed the request before. It reports that with the code `UNKNOWN`.
    ShuttingDown,
    /// The server is kine, which accepts only the transactions that Kubernetes sends.
    UnsupportedTransaction,
    /// A rejection of which only the code is understood.
    Other,
}

/// A call that got no response, or was rejected.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    cause: Cause,
    /// The gRPC status, or `UNAVAILABLE` if the connection failed.
    code: u16,
    message: String,
    pub(crate) may_have_taken_effect: bool,
}

impl Failure {
    /// The connection failed before the request was sent.
    pub(crate) fn unsent(message: impl Into<String>) -> Failure {
        Failure {
            cause: Cause::Transport,
            code: UNAVAILABLE,
            message: message.into(),
            may_have_taken_effect: false,
        }
    }

    /// The request was sent, but no usable response arrived.
    pub(crate) fn unanswered(message: impl Into<String>) -> Failure {
        Failure { may_have_taken_effect: true, ..Failure::unsent(message) }
    }

    pub(crate) fn unreadable(detail: impl Display) -> Failure {
        Failure::unanswered(format!("the server's response cannot be read: {detail}"))
    }

    /// TLS failed permanently, before the request was sent.
    pub(crate) fn tls(error: Error) -> Failure {
        let message = error.what().to_owned();
        Failure { cause: Cause::Tls(error), ..Failure::unsent(message) }
    }

    /// The credentials provider failed, so the request was not sent.
    pub(crate) fn no_credentials(error: Error) -> Failure {
        let message = error.what().to_owned();
        Failure { cause: Cause::Described(error), ..Failure::unsent(message) }
    }

    pub(crate) fn from_tls_handshake(error: &io::Error) -> Failure {
        match (tls::refusal(error), error.kind()) {
            (Some(refusal), _) => Failure::tls(refusal),
            // Which of the two occurs depends on how much of the ClientHello the server had read.
            (None, io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) => Failure {
                cause: Cause::TlsHangUp,
                ..Failure::unsent("the server closed the connection during the TLS handshake")
            },
            (None, _) => Failure::unsent(error.to_string()),
        }
    }

    /// HTTP/2 failed before the request was sent.
    pub(crate) fn from_http2(error: &h2::Error) -> Failure {
        // h2 preserves only the text of a rustls error.
        let text = error.to_string();
        tls::refused(&text).map_or_else(|| Failure::unsent(text), Failure::tls)
    }

    /// A stream broke after its request was sent.
    pub(crate) fn broken_stream(error: h2::Error) -> Failure {
        // The server has not executed a stream that it refused.
        let may_have_taken_effect = error.reason() != Some(h2::Reason::REFUSED_STREAM);
        let failure =
            Failure::from_http2(&error).with_context("the connection failed before the response arrived");
        Failure { may_have_taken_effect, ..failure }
    }

    /// The server rejected the request with this status and message.
    pub(crate) fn rejection(code: u16, message: String) -> Failure {
        let known = SERVER_MESSAGES.into_iter().find(|(part, _)| message.contains(part));
        let cause = known.map_or(Cause::Other, |(_, cause)| cause);
        let may_have_taken_effect = match cause {
            // A store that becomes full during a transaction may have executed it.
            Cause::StoreFull => true,
            // etcd 3.4 gives the rejection of a learner the code `UNAVAILABLE`.
            Cause::NotProposed | Cause::Learner => false,
            _ => !DEFINITE_CODES.contains(&code),
        };
        Failure { cause, code, message, may_have_taken_effect }
    }

    /// Prepends `context` to the message.
    pub(crate) fn with_context(self, context: impl Display) -> Failure {
        Failure { message: format!("{context}: {}", self.message), ..self }
    }

    /// Rewords the error of an attempt to connect.
    pub(crate) fn reworded(self, change: impl FnOnce(Error) -> Error) -> Failure {
        let cause = if self.is_tls() { Cause::Tls } else { Cause::Described };
        let error = change(self.clone().into());
        Failure { message: error.what().to_owned(), cause: cause(error), ..self }
    }

    /// Marks the failure of a preparatory step, after which the caller's request was not sent.
    pub(crate) fn without_effect(self) -> Failure {
        Failure { may_have_taken_effect: false, ..self }
    }

    pub(crate) fn is_tls(&self) -> bool {
        matches!(self.cause, Cause::Tls(_))
    }

    pub(crate) fn is_from_learner(&self) -> bool {
        matches!(self.cause, Cause::Learner)
    }

    /// Whether a new login may help.
    pub(crate) fn is_stale_login(&self) -> bool {
        matches!(self.cause, Cause::LoginExpired | Cause::LoginMissing)
    }

    pub(crate) fn needs_no_login(&self) -> bool {
        matches!(self.cause, Cause::LoginNotNeeded)
    }

    /// Whether the user is logged in, but lacks a permission.
    pub(crate) fn is_denied(&self) -> bool {
        self.code == PERMISSION_DENIED
    }

    /// Whether the store is out of space, and rejects writes.
    pub(crate) fn is_full(&self) -> bool {
        matches!(self.cause, Cause::StoreFull)
    }

    /// Whether the request may still be executed after this failure.
    pub(crate) fn may_arrive_late(&self) -> bool {
        self.may_have_taken_effect && !self.is_full()
    }

    /// Whether a lease that the request names has expired or was revoked. The request then had no effect.
    pub(crate) fn is_lease_gone(&self) -> bool {
        matches!(self.cause, Cause::LeaseGone)
    }

    /// Whether the revision that a read asked for has been compacted.
    pub(crate) fn is_compacted(&self) -> bool {
        matches!(self.cause, Cause::Compacted)
    }

    /// Whether the failure may be specific to one member, so that another member may succeed.
    pub(crate) fn is_member_failure(&self) -> bool {
        self.code == UNAVAILABLE || matches!(self.cause, Cause::Learner | Cause::ShuttingDown)
    }

    fn kind_and_advice(&self) -> (ErrorKind, Option<&'static str>) {
        let (kind, advice) = match (&self.cause, self.code) {
            (Cause::PermissionMissing, PERMISSION_DENIED | UNAUTHENTICATED) => {
                (ErrorKind::Denied, "grant the user's role read and write on the keys under the prefix")
            }
            (Cause::WrongPassword, _) | (_, PERMISSION_DENIED | UNAUTHENTICATED) => {
                (ErrorKind::Denied, "check user and password")
            }
            (Cause::LoginMissing, _) => {
                (ErrorKind::Denied, "write user:password@ before the host in the URL")
            }
            (Cause::StoreFull, _) => (
                ErrorKind::Unavailable,
                "the store is full: compact and defragment it, then disarm its alarm",
            ),
            (Cause::NotProposed | Cause::Learner | Cause::ShuttingDown | Cause::Compacted, _)
            | (_, RESOURCE_EXHAUSTED | NOT_FOUND) => (ErrorKind::Unavailable, "try again shortly"),
            (Cause::UnsupportedTransaction, _) | (_, UNIMPLEMENTED) => (
                ErrorKind::Unsupported,
                "use etcd 3.4 or later; kine, which k3s uses, does not support the transactions that locks need",
            ),
            (Cause::TlsHangUp, _) => {
                (ErrorKind::Unavailable, "if the server does not speak TLS on this port, write etcd://")
            }
            (Cause::Transport, _) if !self.may_have_taken_effect => {
                (ErrorKind::Unavailable, "check the host and port, and that etcd is running")
            }
            (_, UNAVAILABLE | CANCELLED | DEADLINE_EXCEEDED) => {
                (ErrorKind::Unavailable, "check that the cluster is reachable and has a leader")
            }
            (_, INVALID_ARGUMENT) => return (ErrorKind::Invalid, None),
            _ => return (ErrorKind::Internal, None),
        };
        (kind, Some(advice))
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Error {
        let error = if let Cause::Tls(error) | Cause::Described(error) = failure.cause {
            error
        } else {
            let (kind, advice) = failure.kind_and_advice();
            let error = Error::new(kind, failure.message.escape_debug().to_string());
            match advice {
                Some(advice) => error.advice(advice),
                None => error,
            }
        };
        if failure.may_have_taken_effect { error.maybe() } else { error }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejections_have_a_kind_and_say_whether_they_are_definite() {
        for (code, message, kind, maybe) in [
            (16, "etcdserver: invalid auth token", ErrorKind::Denied, false),
            (7, "etcdserver: permission denied", ErrorKind::Denied, false),
            (3, "etcdserver: authentication failed, invalid user ID or password", ErrorKind::Denied, false),
            (3, "etcdserver: user name is empty", ErrorKind::Denied, false),
            (8, "etcdserver: mvcc: database space exceeded", ErrorKind::Unavailable, true),
            (2, "raft proposal dropped", ErrorKind::Unavailable, false),
            (2, "raft: stopped", ErrorKind::Unavailable, true),
            (9, "etcdserver: rpc not supported for learner", ErrorKind::Unavailable, false),
            (14, "etcdserver: rpc not supported for learner", ErrorKind::Unavailable, false),
            (8, "etcdserver: too many requests", ErrorKind::Unavailable, false),
            (5, "etcdserver: requested lease not found", ErrorKind::Unavailable, false),
            (11, "etcdserver: mvcc: required revision has been compacted", ErrorKind::Unavailable, false),
            (14, "etcdserver: no leader", ErrorKind::Unavailable, false),
            (14, "etcdserver: request timed out", ErrorKind::Unavailable, true),
            (3, "etcdserver: request is too large", ErrorKind::Invalid, false),
            (2, "something new", ErrorKind::Internal, true),
        ] {
            let error = Error::from(Failure::rejection(code, message.to_owned()));
            assert_eq!((error.kind(), error.may_have_taken_effect()), (kind, maybe), "{message}");
        }
    }

    #[test]
    fn the_rejections_of_kine_get_the_advice_about_kine() {
        for (code, message) in [
            (INVALID_ARGUMENT, "etcdserver: unsupported operations in txn request"),
            (UNIMPLEMENTED, "keysOnly is unsupported"),
        ] {
            let error = Error::from(Failure::rejection(code, message.to_owned()));
            assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
            assert!(error.to_string().contains("kine"), "{error}");
        }
    }

    #[test]
    fn the_text_of_a_connection_failure_does_not_decide_its_cause() {
        for (text, _) in SERVER_MESSAGES {
            let failure = Failure::unanswered(text);
            assert!(
                failure.may_arrive_late() && !failure.is_stale_login() && !failure.is_lease_gone(),
                "{text}"
            );
            assert_eq!(Error::from(failure).kind(), ErrorKind::Unavailable, "{text}");
        }
    }
}
