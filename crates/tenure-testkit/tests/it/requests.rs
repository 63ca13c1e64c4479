//! Requests to an engine without the core, by owners that the test numbers.

use std::task::{Context, Poll, Waker};
use std::time::Duration;

use tenure::engine::{
    AcquireRequest, Busy, Engine, Grant, Mode, Owner, Released, RenewRequest, Renewed, Woken,
};
use tenure::{Error, Key};

use crate::support::{busy_of, grant_of, in_time};

/// A TTL that does not end during a test.
pub(crate) const TTL: Duration = Duration::from_secs(3600);

pub(crate) fn key(name: &str) -> Key {
    Key::new(name).unwrap()
}

/// Returns an acquire request that joins the queue.
pub(crate) fn acquire_request(name: &str, owner: u128, mode: Mode) -> AcquireRequest {
    AcquireRequest::new(key(name), Owner::from_id(owner), mode, TTL).with_value("v").with_join(true)
}

/// Returns an acquire request that does not wait.
pub(crate) fn attempt(name: &str, owner: u128, mode: Mode) -> AcquireRequest {
    acquire_request(name, owner, mode).with_join(false)
}

/// Each request panics unless it has the outcome that its name says.
pub(crate) trait Requests: Engine {
    async fn granted(&self, request: &AcquireRequest) -> Grant {
        grant_of(self.acquire(request).await)
    }

    /// Keep the result: a waiter that cannot be notified is skipped.
    async fn busy(&self, request: &AcquireRequest) -> Busy {
        busy_of(self.acquire(request).await)
    }

    async fn fails(&self, request: &AcquireRequest) -> Error {
        self.acquire(request).await.unwrap_err()
    }

    /// Returns the remaining TTL.
    async fn kept(&self, request: &AcquireRequest) -> Duration {
        match self.renew(&RenewRequest::new(&[request.lock_entry()])).await.remove(0) {
            Renewed::Kept(ttl) => ttl,
            other => panic!("{} should hold: {other:?}", request.owner),
        }
    }

    async fn waiting(&self, request: &AcquireRequest) -> Busy {
        match self.renew(&RenewRequest::new(&[request.lock_entry()])).await.remove(0) {
            Renewed::Waiting(busy) => busy,
            other => panic!("{} should wait: {other:?}", request.owner),
        }
    }

    /// Asserts that neither a renewal nor a release finds the lock entry.
    async fn gone(&self, request: &AcquireRequest) {
        let renewed = self.renew(&RenewRequest::new(&[request.lock_entry()])).await;
        assert!(matches!(renewed[..], [Renewed::Lost]), "{} should be gone: {renewed:?}", request.owner);
        assert_eq!(self.release(&request.lock_entry()).await.unwrap(), Released::WasLost);
    }

    async fn released(&self, request: &AcquireRequest) {
        assert_eq!(
            self.release(&request.lock_entry()).await.unwrap(),
            Released::Released,
            "{}",
            request.owner
        );
    }
}

impl<E: Engine + ?Sized> Requests for E {}

/// Waits for the notification of a handoff.
pub(crate) async fn pushed(busy: Busy) -> Grant {
    match in_time(busy.wake).await {
        Woken::Granted(grant) => grant,
        Woken::Ask => panic!("told to ask, not that it holds the key"),
    }
}

pub(crate) fn poll_once<F: Future + Unpin>(future: &mut F) -> Poll<F::Output> {
    std::pin::Pin::new(future).poll(&mut Context::from_waker(Waker::noop()))
}
