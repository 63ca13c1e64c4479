//! Connects to the store, from the first request that needs it until an attempt succeeds.
//!
//! The requests during the first attempt wait for it, because a short script has no second call. Later requests wait
//! only for as long as their own limits allow.
//!
//! # States
//!
//! | State | A request |
//! | --- | --- |
//! | Not started | Starts the task that connects |
//! | In an attempt | Waits for its outcome |
//! | After a failure | Starts the next attempt. After an outage, the task does so too, following [`RETRY_DELAY`]. |
//! | Connected | Gets the client |
//!
//! # Threads and cancellation
//!
//! Everything runs on the helper's one thread. A request that ends leaves its attempt running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tenure::{Builder, Error, ErrorKind, Result, Tenure};
use tokio::sync::{Mutex, Notify, OnceCell, watch};
use tokio::time;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How a request waits for a connection, once the first attempt has failed.
#[derive(Clone, Copy)]
pub(super) enum Patience {
    /// The request fails unless it has a connection within this wait for its lock. `None` has no limit, and zero
    /// allows the request timeout.
    Fail(Option<Duration>),
    /// The request has its own rule for outages, and needs a client to apply it. The value is its wait.
    Continue(Option<Duration>),
}

pub(super) struct Connector {
    builder: Builder,
    request_timeout: Duration,
    is_started: AtomicBool,
    /// The outcome of the last attempt.
    outcome: watch::Sender<Option<Result<Tenure>>>,
    /// Ends the pause after a failure.
    wanted: Notify,
    /// Requests leave in the order of their arrival, so that none overtakes another on its way to a lock.
    queue: Mutex<()>,
    /// A client that has started without its store, for [`Patience::Continue`].
    lazy: OnceCell<Tenure>,
}

impl Connector {
    pub(super) fn new(builder: Builder, request_timeout: Duration) -> Arc<Connector> {
        Arc::new(Connector {
            // Requests run on this thread, which never blocks. That saves two thread switches per request.
            builder: builder.current_runtime(),
            request_timeout,
            is_started: AtomicBool::new(false),
            outcome: watch::Sender::new(None),
            wanted: Notify::new(),
            queue: Mutex::new(()),
            lazy: OnceCell::new(),
        })
    }

    /// Returns the client if it is connected, and no request is still on its way out of the queue.
    pub(super) fn ready(&self) -> Option<Tenure> {
        self.connected().filter(|_| self.queue.try_lock().is_ok())
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = Tenure> {
        self.connected().into_iter().chain(self.lazy.get().cloned())
    }

    fn connected(&self) -> Option<Tenure> {
        self.outcome.borrow().as_ref()?.as_ref().ok().cloned()
    }

    /// Returns whether the last attempt has failed.
    pub(super) fn has_failed(&self) -> bool {
        matches!(*self.outcome.borrow(), Some(Err(_)))
    }

    pub(super) async fn client(self: &Arc<Self>, patience: Patience) -> Result<Tenure> {
        let (Patience::Fail(wait) | Patience::Continue(wait)) = patience;
        let wait = wait.map(|wait| if wait.is_zero() { self.request_timeout } else { wait });
        if let Patience::Fail(_) = patience {
            return self.connect(wait).await;
        }
        // That client's circuit breakers must not wait for another attempt to connect.
        if let Some(lazy) = self.lazy.get() {
            return Ok(lazy.clone());
        }
        // A store that has just returned answers within this time, and its lock need not be degraded.
        let limit = wait.map_or(self.request_timeout, |wait| wait.min(self.request_timeout));
        match self.connect(Some(limit)).await {
            Err(error) if error.is_unavailable() => {
                let open = || open(self.builder.clone().lazy_after(error));
                self.lazy.get_or_try_init(open).await.cloned()
            }
            connected => connected,
        }
    }

    /// Waits for the next attempt to end. After `limit`, the result is that of the last one.
    async fn connect(self: &Arc<Self>, limit: Option<Duration>) -> Result<Tenure> {
        if !self.is_started.swap(true, Ordering::Relaxed) {
            tokio::spawn(self.clone().keep_connecting());
        }
        let limit = limit.filter(|_| self.has_failed()).unwrap_or(Duration::MAX);
        let mut outcome = self.outcome.subscribe();
        self.wanted.notify_waiters();
        let waiting = async {
            let _turn = self.queue.lock().await;
            if self.connected().is_none() {
                // The sender is a field of `self`, so it cannot be gone.
                let _ = outcome.changed().await;
            }
        };
        let _ = time::timeout(limit, waiting).await;
        let last = self.outcome.borrow().clone();
        last.unwrap_or_else(|| Err(Error::new(ErrorKind::Internal, "no attempt to connect has ended")))
    }

    async fn keep_connecting(self: Arc<Self>) {
        loop {
            let outcome = open(self.builder.clone()).await;
            let failure = outcome.as_ref().err().map(Error::kind);
            let wanted = self.wanted.notified();
            self.outcome.send_replace(Some(outcome));
            let Some(kind) = failure else { return };
            let retry = async {
                time::sleep(RETRY_DELAY).await;
                // Repeating a wrong password could lock the account, and the lazy client keeps connecting by itself.
                if kind != ErrorKind::Unavailable || self.lazy.initialized() {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                () = wanted => {}
                () = retry => {}
            }
        }
    }
}

async fn open(builder: Builder) -> Result<Tenure> {
    builder.connect().await.map(Tenure::with_full_handoffs)
}
