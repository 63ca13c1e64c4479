//! Cancellation sweeps. A sweep repeats a request, and drops it slightly later each time.
//!
//! The steps are much shorter than a round trip, so the cancellations hit every stage of the request. The
//! caller then checks that nothing is left in the store.

use std::future::Future;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tenure::{Error, ErrorKind, Lock};
use tenure_lab::patience::HANG;
use tokio::task::JoinSet;

use super::clients::within;
use super::keys::LONG_TTL;

/// The time after the start of a request that a sweep covers.
const SWEEP_DURATION: Duration = Duration::from_millis(5);

/// The interval between two cancellation times of one worker.
const STEP: Duration = Duration::from_micros(10);

/// After this many cancellations in a row, a worker lets one request finish.
///
/// A dropped request is still carried out and then released, and the requests for one key take turns. On a store that
/// is slower than the sweep, all later cancellations would otherwise hit requests that merely wait in that backlog.
const MAX_BACKLOG: usize = 50;

/// The number of concurrent workers. Their cancellation times are staggered within a step.
pub(crate) const WORKERS: u32 = 6;

/// Starts a request. Dropping its output releases what was acquired.
pub(crate) type Request = Box<dyn Fn() -> BoxFuture<'static, Box<dyn Send>> + Send + Sync>;

/// Makes a new future for each attempt, and retries while the store is overloaded.
pub(crate) fn request<S, T, F>(subject: S, begin: fn(S) -> F) -> Request
where
    S: Clone + Send + Sync + 'static,
    T: Send + 'static,
    F: Future<Output = tenure::Result<T>> + Send + 'static,
{
    Box::new(move || {
        let subject = subject.clone();
        Box::pin(async move {
            loop {
                match begin(subject.clone()).await {
                    Ok(granted) => return Box::new(granted) as Box<dyn Send>,
                    Err(error) => assert!(is_overload(&error), "{error}"),
                }
            }
        })
    })
}

/// Returns whether earlier cancelled requests keep the store so busy that it rejects new ones, or replies
/// late.
fn is_overload(error: &Error) -> bool {
    const OVERLOAD_MESSAGES: [&str; 4] = [
        "was queued for more than",    // The batcher of the SQL engines.
        "did not reply in time",       // PostgreSQL session locks.
        "did not answer in time",      // etcd and ZooKeeper.
        "could not be written within", // SQLite.
    ];
    let message = error.to_string();
    error.kind() == ErrorKind::Unavailable && OVERLOAD_MESSAGES.iter().any(|part| message.contains(part))
}

pub(crate) fn request_for(lock: Lock) -> Request {
    request(lock.ttl(LONG_TTL), |lock| async move { lock.acquire().await })
}

/// Sweeps each request on a dedicated worker. Asserts that there were hundreds of attempts per request, and
/// that both cancellations and grants occurred.
pub(crate) async fn sweep(requests: Vec<Request>) {
    let mut workers = JoinSet::new();
    let min_attempts = 400 * requests.len();
    for (number, request) in (0..).zip(requests) {
        workers.spawn_blocking(move || sweep_from(STEP / WORKERS * number, &request));
    }
    let outcomes = workers.join_all().await.concat();
    assert!(outcomes.len() >= min_attempts, "only {} requests", outcomes.len());
    assert!(outcomes.contains(&false), "none was cancelled");
    assert!(outcomes.contains(&true), "none was granted");
}

/// Repeats a request, and drops it a step later each time. Returns for each attempt whether it had been granted.
fn sweep_from(mut delay: Duration, request: &Request) -> Vec<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
    let mut outcomes = Vec::new();
    let mut backlog = 0;
    while delay < SWEEP_DURATION || (!outcomes.contains(&true) && delay < HANG) {
        // Another thread polls the request, so that this thread can cancel it at any time.
        outcomes.push(std::thread::scope(|scope| {
            let (cancel, dropped) = tokio::sync::oneshot::channel::<()>();
            let polling = scope.spawn(|| {
                runtime.block_on(async {
                    tokio::select! {
                        biased;
                        _ = dropped => None,
                        held = request() => Some(held),
                    }
                })
            });
            std::thread::sleep(delay);
            drop(cancel);
            polling.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).is_some()
        }));
        backlog = if outcomes.last() == Some(&true) { 0 } else { backlog + 1 };
        if backlog == MAX_BACKLOG {
            drop(runtime.block_on(within(HANG, "the grant behind the dropped requests", request())));
            backlog = 0;
        }
        // A store that is slower than the sweep needs time to carry out the dropped requests first.
        delay += if delay < SWEEP_DURATION { STEP } else { delay };
    }
    outcomes
}
