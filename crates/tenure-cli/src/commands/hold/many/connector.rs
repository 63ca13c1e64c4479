//! Connects to the store, from the first request that needs it until an attempt succeeds.
//!
//! The requests during the first attempt wait for it, because a short script has no second call. If the store is
//! unavailable, connecting continues in the background, and requests then wait only within their own limits.
//!
//! # States
//!
//! | State | A request | Next state |
//! | --- | --- | --- |
//! | Idle | Starts an attempt | Connecting |
//! | Connecting | Waits for the outcome | Connected, retrying after an outage, or idle after another failure |
//! | Retrying | Asks for a new attempt, and waits within its limit | Connected, or idle after the last of the [`RETRY_DELAYS`] or another kind of failure |
//! | Connected | Gets the client | |
//!
//! # Threads and cancellation
//!
//! Everything runs on the helper's one thread. A request that ends leaves its attempt running.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tenure::{Builder, Error, ErrorKind, Result, Tenure};
use tokio::sync::{Mutex, OnceCell, watch};
use tokio::time;

/// The delays before the attempts that no request has asked for. They end, because a server may block a host or an
/// account that keeps failing to log in.
const RETRY_DELAYS: [Duration; 4] =
    [Duration::from_secs(1), Duration::from_secs(2), Duration::from_secs(4), Duration::from_secs(8)];

/// How a request waits for a connection while the connector is retrying.
#[derive(Clone, Copy)]
pub(super) enum Patience {
    /// The request fails unless it has a connection within this wait for its lock. `None` has no limit, and zero
    /// allows the request timeout.
    Fail(Option<Duration>),
    /// The request has its own rule for outages, and needs a client to apply it. The value is its wait.
    Continue(Option<Duration>),
}

/// An attempt that has ended. Attempts are numbered from 1.
struct Attempt {
    number: u64,
    outcome: Result<Tenure>,
}

pub(super) struct Connector {
    builder: Builder,
    request_timeout: Duration,
    is_retrying: AtomicBool,
    /// The number of the last attempt that has begun.
    begun: AtomicU64,
    /// The number of the attempt that the latest request has asked for. It never decreases.
    wanted: watch::Sender<u64>,
    ended: watch::Sender<Option<Attempt>>,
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
            is_retrying: AtomicBool::new(false),
            begun: AtomicU64::new(0),
            wanted: watch::Sender::new(0),
            ended: watch::Sender::new(None),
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
        self.ended.borrow().as_ref()?.outcome.as_ref().ok().cloned()
    }

    pub(super) fn is_retrying(&self) -> bool {
        self.is_retrying.load(Ordering::Relaxed)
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

    /// Waits for an attempt to end. After `limit`, the result is that of the last one.
    async fn connect(self: &Arc<Self>, limit: Option<Duration>) -> Result<Tenure> {
        let (last_outdated, limit) = if self.is_retrying() {
            // The store may have returned since the current attempt began.
            (self.begun.load(Ordering::Relaxed), limit)
        } else {
            (self.ended.borrow().as_ref().map_or(0, |attempt| attempt.number), None)
        };
        if self.wanted.send_replace(last_outdated + 1) == 0 {
            tokio::spawn(self.clone().keep_connecting());
        }
        let is_decisive = |attempt: &Attempt| attempt.number > last_outdated || attempt.outcome.is_ok();
        let waiting = async {
            let _turn = self.queue.lock().await;
            // The sender is a field of `self`, so it cannot be gone.
            let _ = self.ended.subscribe().wait_for(|ended| ended.as_ref().is_some_and(is_decisive)).await;
        };
        let _ = time::timeout(limit.unwrap_or(Duration::MAX), waiting).await;
        let last = self.ended.borrow().as_ref().map(|attempt| attempt.outcome.clone());
        last.unwrap_or_else(|| Err(Error::new(ErrorKind::Internal, "no attempt to connect has ended")))
    }

    async fn keep_connecting(self: Arc<Self>) {
        let mut wanted = self.wanted.subscribe();
        let mut delays = RETRY_DELAYS.iter();
        for number in 1.. {
            self.begun.store(number, Ordering::Relaxed);
            let outcome = open(self.builder.clone()).await;
            let failure = outcome.as_ref().err().map(Error::kind);
            // Repeating a wrong password could lock the account.
            let is_outage = failure == Some(ErrorKind::Unavailable);
            self.is_retrying.store(is_outage, Ordering::Relaxed);
            self.ended.send_replace(Some(Attempt { number, outcome }));
            if failure.is_none() {
                return;
            }
            let delay = delays.next().filter(|_| is_outage);
            tokio::select! {
                biased;
                _ = wanted.wait_for(|wanted| *wanted > number) => delays = RETRY_DELAYS.iter(),
                () = self.pause(delay.copied()) => {}
            }
        }
    }

    /// Without a delay, the connector becomes idle.
    async fn pause(&self, delay: Option<Duration>) {
        self.is_retrying.store(delay.is_some(), Ordering::Relaxed);
        time::sleep(delay.unwrap_or(Duration::MAX)).await;
    }
}

async fn open(builder: Builder) -> Result<Tenure> {
    builder.connect().await.map(Tenure::with_full_handoffs)
}
