//! Cancel safety (R3): an acquire that is dropped at any moment leaves nothing behind.
//!
//! The cases cancel by the number of polls, by elapsed time, and by shutting down the runtime. They use a
//! long TTL, so that an expiry cannot hide an abandoned lock.

use std::time::Duration;

use tenure::engine::Released;
use tenure::{Error, ErrorKind, Key, Tenure};
use tenure_lab::patience::{HANG, rounds};

use super::tools::assertions::{assert_free, assert_no_leftovers, assert_stays_empty};
use super::tools::cancellation::{Request, WORKERS, request_for, sweep};
use super::tools::clients::within;
use super::tools::keys::{LONG_TTL, key};
use super::tools::polling::{eventually, poll_once};
use super::tools::requests::{acquire_free, waiting_request};
use super::tools::scenarios::Competitors;
use crate::harness::Harness;

cases! { cancel:

/// A release does not overtake the cancelled acquire request that it undoes, so nothing is left in the store.
async fn r3_a_release_does_not_overtake_a_cancelled_acquire(h) {
    let engine = h.engine().await;
    let key = key("overtake");
    for round in 0..rounds(300) {
        let acquire = waiting_request(&key, LONG_TTL);
        {
            let mut request = engine.acquire(&acquire);
            for _ in 0..round % 3 {
                if poll_once(request.as_mut()).await {
                    break;
                }
            }
            if round % 5 == 0 {
                tokio::time::sleep(Duration::from_micros(100)).await;
            }
        }
        let _ = engine.release(&acquire.lock_entry()).await.expect("a reply");
        if round % 20 == 0 {
            assert_free(h, &key).await;
        }
    }
    assert_stays_empty(h).await;
}

/// A release is executed even if its future is dropped.
async fn r3_a_dropped_release_is_carried_out(h) {
    let engine = h.engine().await;
    let tenure = h.tenure().await;
    let key = key("dropped-release");
    for _ in 0..rounds(50) {
        let entry = acquire_free(&*engine, &key, LONG_TTL).await;
        let mut request = engine.release(&entry);
        poll_once(request.as_mut()).await;
        drop(request);
        eventually(HANG, "the dropped release", Vec::<String>::new(), || h.truth(&key)).await;

        let lease = h.lock(&tenure, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
        let mut release = Box::pin(lease.release());
        poll_once(release.as_mut()).await;
        drop(release);
        eventually(HANG, "the dropped release", Vec::<String>::new(), || h.truth(&key)).await;
    }
    assert_no_leftovers(h).await;
}

/// A runtime that shuts down drops its tasks: their requests in flight are undone, and the client serves other
/// runtimes.
async fn r3_an_acquire_in_a_runtime_that_ends(h) {
    let tenure = h.tenure().await;
    let key = key("ended-runtime");
    for steps in 0..rounds(30) {
        let lock = h.lock(&tenure, &key).ttl(LONG_TTL);
        let ends = tokio::task::spawn_blocking(move || {
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
            runtime.spawn(async move { lock.acquire().await });
            runtime.block_on(async {
                for _ in 0..=steps {
                    tokio::task::yield_now().await;
                }
            });
        });
        ends.await.expect("no panic");
        eventually(HANG, "the cancelled acquire", Vec::<String>::new(), || h.truth(&key)).await;
    }
    let lease = h.lock(&tenure, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
    assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    assert_no_leftovers(h).await;
}

/// An acquire leaves nothing behind, however often it was polled before it is dropped.
async fn r3_an_acquire_dropped_at_each_poll(h) {
    let tenure = h.tenure().await;
    let other = h.tenure().await;
    let key = key("polls");
    for contended in [false, true] {
        for polls in 0..12 {
            let held = if contended {
                Some(h.lock(&other, &key).ttl(LONG_TTL).acquire().await.expect("acquired"))
            } else {
                None
            };
            let lock = h.lock(&tenure, &key).ttl(LONG_TTL);
            let mut acquire = Box::pin(lock.acquire());
            for _ in 0..polls {
                if poll_once(acquire.as_mut()).await {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            drop(acquire);
            if let Some(lease) = held {
                assert_eq!(lease.release().await.expect("a reply"), Released::Released);
            }
            eventually(HANG, "the dropped acquire", Vec::<String>::new(), || h.truth(&key)).await;
        }
    }
    assert_stays_empty(h).await;
}

/// Thousands of acquires of free keys are cancelled after 0 to 5 ms, and leave nothing behind.
async fn r3_cancellation_sweep_free(h) needs [Processors] {
    let tenure = h.tenure().await;
    sweep(locks(h, &tenure, &worker_keys())).await;
    assert_stays_empty(h).await;
    tenure.close().await.expect("closed");
    assert_stays_empty(h).await;
}

/// Another client keeps acquiring and releasing the keys, so the cancellations hit requests, waits and
/// handoffs.
async fn r3_cancellation_sweep_contended(h) needs [Processors] {
    let tenure = h.tenure().await;
    let other = h.tenure().await;
    let keys = worker_keys();
    // The sweep may overload the store, so a competitor's request may time out.
    let is_outage = |error: &Error| error.kind() == ErrorKind::Unavailable;
    let competitors = Competitors::tolerating(is_outage, keys.iter().map(|key| h.lock(&other, key)));
    sweep(locks(h, &tenure, &keys)).await;
    let competitors = competitors.stop();
    // This check comes first because it names an abandoned lock, behind which a competitor would just hang.
    assert_no_leftovers(h).await;
    competitors.join_all().await;
    assert_stays_empty(h).await;
    tenure.close().await.expect("closed");
    other.close().await.expect("closed");
    assert_stays_empty(h).await;
}

/// Many waits time out, some just as the lock is released.
async fn waits_that_time_out_leave_nothing(h) {
    let tenure = h.tenure().await;
    let other = h.tenure().await;
    let key = key("timeouts");
    let competitors = Competitors::start([h.lock(&other, &key)]);
    let mut waits = tokio::task::JoinSet::new();
    for number in 0..rounds(400) {
        let lock = h.lock(&tenure, &key).ttl(LONG_TTL);
        waits.spawn(async move {
            match lock.acquire_within(Duration::from_millis(1 + number % 20)).await {
                Ok(lease) => drop(lease),
                // Some of these waits are shorter than a round trip.
                Err(error) if error.kind() == ErrorKind::Unavailable => {}
                Err(error) => assert!(error.is_timed_out(), "{error}"),
            }
        });
        if number % 16 == 0 {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        // On a slow store, later waits would otherwise time out in the backlog, and never meet a release.
        if number % 100 == 99 {
            let request = request_for(h.lock(&tenure, &key));
            drop(within(HANG, "the grant behind the expired waits", request()).await);
        }
    }
    waits.join_all().await;
    competitors.stop().join_all().await;
    // The acquire requests for one key are sent in sequence (R16), and each of them must be undone.
    assert_no_leftovers(h).await;
    assert_stays_empty(h).await;
}

}

fn locks(h: &dyn Harness, tenure: &Tenure, keys: &[Key]) -> Vec<Request> {
    keys.iter().map(|key| request_for(h.lock(tenure, key))).collect()
}

/// Returns one key for each worker of a sweep.
fn worker_keys() -> Vec<Key> {
    (0..WORKERS).map(|worker| key(&format!("worker-{worker}"))).collect()
}
