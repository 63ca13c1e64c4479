//! Sets up holders, waiters and competing tasks through the public API.

use std::fmt::Debug;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tenure::engine::{Released, Wakes};
use tenure::{Error, ErrorKind, Key, Lease, Lock, Tenure};
use tenure_lab::patience::HANG;
use tokio::task::{JoinHandle, JoinSet};

use super::clients::within;
use super::keys::LONG_TTL;
use super::polling::{eventually, settle};

/// Acquires a free key with a TTL so short that a stall can outlast it. It retries if the grant arrives too
/// late.
pub(crate) async fn acquire_with_short_ttl(lock: Lock, ttl: Duration) -> Lease {
    let lock = lock.ttl(ttl);
    loop {
        let start = Instant::now();
        match lock.acquire().await {
            Ok(lease) => return lease,
            Err(error) => {
                assert!(error.kind() == ErrorKind::Unavailable && start.elapsed() > ttl / 2, "{error}");
            }
        }
    }
}

/// Waits until the key has `count` waiters. If the store has no queue, it only waits briefly.
pub(crate) async fn wait_until_queued(tenure: &Tenure, key: &Key, count: usize) {
    if tenure.guarantees().fifo {
        wait_for_waiter_count(tenure, key, count).await;
    }
    // The store has written the entry; its reply may still be in flight.
    settle().await;
}

pub(crate) async fn wait_for_waiter_count(tenure: &Tenure, key: &Key, count: usize) {
    let waiting = || async { tenure.inspect(key).await.expect("a view").waiters.len() };
    eventually(HANG, "the waiters", count, waiting).await;
}

/// Acquires `held`, and starts a task that waits for `awaited`. Returns once that task is waiting.
pub(crate) async fn holder_and_waiter(
    observer: &Tenure,
    held: Lock,
    awaited: Lock,
) -> (Lease, JoinHandle<Lease>) {
    let lease = held.acquire().await.expect("acquired");
    let awaited = Arc::new(awaited);
    let lock = awaited.clone();
    let waiting = tokio::spawn(async move { lock.acquire().await.expect("acquired") });
    wait_until_queued(observer, lease.key(), 1).await;
    if observer.guarantees().fifo {
        // A connection that breaks before the reply has arrived fails the acquire.
        eventually(HANG, "the waiter knows its position", true, || async { awaited.ahead().is_some() }).await;
    } else if observer.guarantees().wakes == Wakes::Poll {
        // A second task shares the waiter's requests, and can name the holder only after the store has answered one.
        let wait = || awaited.acquire_within(Duration::from_millis(50));
        let is_answered = || async { wait().await.is_err_and(|error| error.what().contains("held by")) };
        eventually(HANG, "the waiter has had a reply", true, is_answered).await;
    }
    (lease, waiting)
}

/// Returns the error of a wait for a key that is held. A wait in which the store did not reply is an outage, not a
/// timeout, so the wait is doubled until the store replies within it.
pub(crate) async fn expect_timeout<T: Debug, F>(mut acquire_within: impl FnMut(Duration) -> F) -> Error
where
    F: Future<Output = tenure::Result<T>>,
{
    let mut wait = Duration::from_secs(1);
    loop {
        let start = Instant::now();
        let error =
            within(wait + HANG, "the end of the wait", acquire_within(wait)).await.expect_err("it is held");
        assert!(start.elapsed() >= wait, "after {:?}: {error}", start.elapsed());
        if error.is_timed_out() {
            return error;
        }
        assert!(error.kind() == ErrorKind::Unavailable && wait < HANG, "{error}");
        wait *= 2;
    }
}

/// Tasks that acquire and release their locks until they are stopped.
pub(crate) struct Competitors {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Competitors {
    /// Starts one task per lock. Every request must succeed.
    pub(crate) fn start(locks: impl IntoIterator<Item = Lock>) -> Competitors {
        Competitors::tolerating(|_| false, locks)
    }

    /// Starts tasks that continue after a tolerated error. They panic on any other error, and on a lost
    /// lease.
    pub(crate) fn tolerating(
        is_tolerated: fn(&Error) -> bool,
        locks: impl IntoIterator<Item = Lock>,
    ) -> Competitors {
        let stop = Arc::new(AtomicBool::new(false));
        let mut tasks = JoinSet::new();
        for lock in locks {
            let lock = lock.ttl(LONG_TTL);
            let stop = stop.clone();
            tasks.spawn(async move {
                while !stop.load(Ordering::SeqCst) {
                    let acquired = lock.acquire().await;
                    // An error can be immediate, so the loop must yield after an error too.
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    match async { acquired?.release().await }.await {
                        Ok(released) => assert_eq!(released, Released::Released),
                        Err(error) => assert!(is_tolerated(&error), "{error}"),
                    }
                }
            });
        }
        Competitors { stop, tasks }
    }

    /// Tells the tasks to end after their current lock/unlock cycle.
    pub(crate) fn stop(self) -> JoinSet<()> {
        self.stop.store(true, Ordering::SeqCst);
        self.tasks
    }
}
