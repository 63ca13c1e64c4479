//! Steps and assertions that need no harness. The kit's own tests include this file, too.

use std::time::Duration;

use tenure::engine::{Answer, Busy, Grant};
use tenure::{Error, ErrorKind, Lease, Lock, Token};
use tokio::task::{JoinError, JoinHandle};

use super::HANG;

/// Panics if `work` does not finish within `limit`.
pub(crate) async fn within<T>(limit: Duration, what: &str, work: impl Future<Output = T>) -> T {
    tokio::time::timeout(limit, work).await.unwrap_or_else(|_| panic!("{what} did not come within {limit:?}"))
}

/// Returns the grant, and panics on any other reply.
#[track_caller]
pub(crate) fn grant_of(reply: tenure::Result<Answer>) -> Grant {
    match reply {
        Ok(Answer::Granted(grant)) => grant,
        other => panic!("should have been granted: {other:?}"),
    }
}

/// Returns the reply for a busy key, and panics on any other reply.
#[track_caller]
pub(crate) fn busy_of(reply: tenure::Result<Answer>) -> Busy {
    match reply {
        Ok(Answer::Busy(busy)) => busy,
        other => panic!("should have been busy: {other:?}"),
    }
}

/// Asserts the kind of an error, and that its message contains `text`.
#[track_caller]
pub(crate) fn assert_error(error: &Error, kind: ErrorKind, text: &str) {
    assert!(error.kind() == kind && error.to_string().contains(text), "not {kind:?}, {text:?}: {error}");
}

/// Like [`assert_error`], but also asserts that the request had no effect.
#[track_caller]
pub(crate) fn assert_refused(error: &Error, kind: ErrorKind, text: &str) {
    assert_error(error, kind, text);
    assert!(!error.may_have_taken_effect(), "{error}");
}

/// Asserts that a lease's token is above the last one, which it then replaces.
#[track_caller]
pub(crate) fn grows(last: &mut Option<Token>, lease: &Lease) {
    assert!(Some(lease.token()) > *last, "{} after {last:?}", lease.token());
    *last = Some(lease.token());
}

/// Starts a task that acquires the lock, and panics if that fails.
pub(crate) fn acquiring(lock: Lock) -> JoinHandle<Lease> {
    tokio::spawn(async move { lock.acquire().await.expect("acquired") })
}

/// Returns the results of `acquire` and of `try_acquire`.
pub(crate) async fn tries(lock: Lock) -> Vec<tenure::Result<()>> {
    vec![lock.acquire().await.map(drop), lock.try_acquire().await.map(drop)]
}

/// Releases a lease, and returns that of the waiter, whose token must be larger.
pub(crate) async fn pass_on(lease: Lease, waiting: impl Future<Output = Result<Lease, JoinError>>) -> Lease {
    let token = lease.token();
    let _ = within(HANG, "the release", lease.release()).await.expect("released");
    let next = within(HANG, "the lock", waiting).await.expect("no panic");
    assert!(next.token() > token, "{} after {token}", next.token());
    next
}

pub(crate) async fn release_all(leases: impl IntoIterator<Item = Lease>) {
    for lease in leases {
        let _ = within(HANG, "the release", lease.release()).await.expect("released");
    }
}
