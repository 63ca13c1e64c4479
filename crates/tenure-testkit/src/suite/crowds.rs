//! A crowd on one key costs nobody a lease or a queue position: a renewal gets its turn (R27), and waiters cost linear
//! work (R28).
//!
//! On MySQL, a renewal gets its turn only if the row's queue takes less than 1 s, which other tests could prevent.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tenure::{Key, Lease, Lock, Tenure};
use tenure_lab::patience::HANG;
use tokio::task::JoinSet;

use super::tools::assertions::assert_held;
use super::tools::clients::{pass_on, release_all, within};
use super::tools::keys::{LONG_TTL, key, short_ttl};
use super::tools::polling::eventually;
use super::tools::requests::{acquire_free, join_queue};
use super::tools::runner::{end_after_timeout, omit};
use super::tools::scenarios::{acquire_with_short_ttl, holder_and_waiter, wait_for_waiter_count};
use crate::harness::Harness;

const CLIENTS: usize = 16;
const CALLERS: usize = 1000;
const READS_THE_QUEUE: &str = "the store reads a key's holders only together with its waiters";
/// Longer than a queue entry lasts without a refresh.
const BEYOND_ENTRY_TTL: Duration = Duration::from_secs(5);
const SHORT_WAIT: Duration = Duration::from_millis(20);

cases! { crowds:

/// Every request of the other clients finds the key busy.
async fn r27_a_mutex_is_renewed_on_a_saturated_key(h) needs [Processors] alone on ["mysql"] {
    assert_renewed_among_rivals(h, |tenure, key| tenure.mutex(key)).await;
}

/// Every request of the other clients is granted.
async fn r27_a_read_lock_is_renewed_on_a_saturated_key(h) needs [Processors, Shared] alone on ["mysql"] {
    assert_renewed_among_rivals(h, |tenure, key| tenure.rw_lock(key).read_lock()).await;
}

/// Some requests of the other clients are granted, and others wait.
async fn r27_a_permit_is_renewed_on_a_saturated_key(h) needs [Processors, Permits] alone on ["mysql"] {
    assert_renewed_among_rivals(h, |tenure, key| tenure.semaphore(key, 8).permits(1)).await;
}

/// The other clients repeat a try, and none of them is granted before the writer that waits.
async fn r27_the_first_waiter_keeps_its_position_on_a_saturated_key(h) needs [Processors, Queue] {
    let key = key("saturated");
    let holder = h.tenure().await;
    let waiter = h.tenure().await;
    let clients = join_all((0..CLIENTS).map(|_| h.tenure())).await;
    let writer = |tenure: &Tenure| tenure.mutex(&key).ttl(LONG_TTL);
    let (lease, waiting) = holder_and_waiter(&holder, writer(&holder), writer(&waiter)).await;
    let mut rivals = JoinSet::new();
    for client in &clients {
        let lock = if h.guarantees().shared { client.rw_lock(&key).read_lock() } else { client.mutex(&key) };
        rivals.spawn(try_until_granted(lock.ttl(LONG_TTL)));
    }
    tokio::time::sleep(BEYOND_ENTRY_TTL).await;
    let next = tokio::select! {
        next = pass_on(lease, waiting) => next,
        rival = rivals.join_next() => panic!("a later request overtook the first waiter: {rival:?}"),
    };
    rivals.shutdown().await;
    release_all([next]).await;
}

/// The request that waiters and observers repeat shows the holder, and does not list the queue.
async fn r28_the_holders_are_read_without_the_queue(h) needs [Queue] {
    let engine = h.engine().await;
    let key = key("observed");
    let holder = acquire_free(&*engine, &key, LONG_TTL).await;
    let _waiter = join_queue(&*engine, &key, LONG_TTL).await;
    let view = engine.inspect_holders(&key).await.expect("a view");
    assert_eq!(view.holders.iter().map(|held| held.owner).collect::<Vec<_>>(), [Some(holder.owner)]);
    if !view.waiters.is_empty() {
        omit(READS_THE_QUEUE);
    }
}

/// The callers wait in the queue of one running job, and each of them polls its record.
async fn r28_the_callers_of_a_job_cost_no_other_client_its_lease(h) needs [Processors, Notes, Queue] {
    let tenure = h.tenure().await;
    let job_key = key("job");
    let job = tenure.once(&job_key).tick("1").retry_failed(true).ttl(LONG_TTL);
    let run = job.begin().await.expect("a reply").into_run().expect("it has not run yet");
    let mut callers = JoinSet::new();
    let mut call = || {
        let job = job.clone();
        callers.spawn(async move { job.begin().await.map(|begun| begun.into_run().is_ok()) });
    };
    call();
    wait_for_waiter_count(&tenure, &job_key, 1).await;
    if !tenure.engine().inspect_holders(&job_key).await.expect("a view").waiters.is_empty() {
        return omit(READS_THE_QUEUE);
    }

    let other = h.tenure().await;
    let lease = acquire_with_short_ttl(other.mutex(key("unrelated")), short_ttl(h)).await;
    (1..CALLERS).for_each(|_| call());
    tokio::time::sleep(short_ttl(h) * 2).await;
    assert_held(&lease).await;
    let _ = run.succeed().await.expect("recorded");
    for has_run in within(HANG, "the callers", callers.join_all()).await {
        assert!(!has_run.unwrap_or_else(|error| end_after_timeout(&error)), "the job ran twice");
    }
}

}

/// Holds a lock for longer than its TTL, while separate clients request the same lock as fast as they can.
async fn assert_renewed_among_rivals(h: &dyn Harness, lock: fn(&Tenure, &Key) -> Lock) {
    let key = key("saturated");
    let tenure = h.tenure().await;
    let clients = join_all((0..CLIENTS).map(|_| h.tenure())).await;
    let ttl = short_ttl(h);
    let lease = acquire_with_short_ttl(lock(&tenure, &key), ttl).await;
    let stop = Arc::new(AtomicBool::new(false));
    let answers = Arc::new(AtomicU64::new(0));
    let mut rivals = JoinSet::new();
    for (index, client) in clients.iter().enumerate() {
        let wait = if index % 2 == 0 { Duration::ZERO } else { SHORT_WAIT };
        rivals.spawn(compete(lock(client, &key).ttl(LONG_TTL), wait, stop.clone(), answers.clone()));
    }
    let are_answered = || std::future::ready(answers.load(Ordering::Relaxed) >= CLIENTS as u64);
    eventually(HANG, "the rivals get answers", true, are_answered).await;
    tokio::time::sleep(ttl * 3 / 2).await;
    stop.store(true, Ordering::Relaxed);
    assert_held(&lease).await;
    let _ = lease.release().await.expect("released");
    within(HANG, "the end of the rivals", rivals.join_all()).await;
}

async fn try_until_granted(lock: Lock) -> Lease {
    loop {
        match lock.try_acquire().await {
            Ok(Some(lease)) => return lease,
            Ok(None) => {}
            Err(error) => assert!(error.is_unavailable(), "{error}"),
        }
        // The memory engine answers without yielding.
        tokio::task::yield_now().await;
    }
}

/// Acquires and releases a lock until `stop` is set, and counts the store's answers.
///
/// A request outlives a wait that has failed. A single attempt follows such a wait, because it ends only with a reply.
/// The rivals would otherwise send at a fixed rate, which overloads any server that is slow enough.
async fn compete(lock: Lock, wait: Duration, stop: Arc<AtomicBool>, answers: Arc<AtomicU64>) {
    let mut next_wait = wait;
    while !stop.load(Ordering::Relaxed) {
        let cycle = async { lock.acquire_within(next_wait).await?.release().await }.await;
        next_wait = if cycle.is_err() && !next_wait.is_zero() { Duration::ZERO } else { wait };
        match cycle {
            // Only the holder is promised a turn.
            Err(error) if !error.is_timed_out() => assert!(error.is_unavailable(), "{error}"),
            _ => drop(answers.fetch_add(1, Ordering::Relaxed)),
        }
        // The memory engine answers without yielding.
        tokio::task::yield_now().await;
    }
}
