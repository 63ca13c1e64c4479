//! What a lock does during an outage or under overload, on the paused clock.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use metrics_util::debugging::{DebugValue, Snapshotter};
use tenure::engine::memory::Memory;
use tenure::fence::{FenceError, Guard, Mark, MemoryGuard, Stamp};
use tenure::{ErrorKind, LossCause, Outage, Policy, Released, Retry, Tenure};
use tokio::time::Instant;

use crate::support::{
    LIMIT, Lossy, assert_error, assert_unused, client, holders, ms, recorded, settle, waiters,
};

const SECOND: Duration = Duration::from_secs(1);

/// Opens for ten seconds after five consecutive failures.
const BREAKER: Policy = Policy::new().breaker(5, Duration::from_secs(10));

/// A client over a connection that can fail, that connection, another client of the same store, and the store.
fn clients() -> (Tenure, Arc<Lossy>, Tenure, Memory) {
    let (other, memory) = client();
    let (tenure, connection) = Lossy::client(&memory, 7);
    (tenure, connection, other, memory)
}

/// Tokio's timers round up to whole milliseconds.
fn about(span: Duration, expected: Duration) -> bool {
    (expected..expected + ms(20)).contains(&span)
}

/// Each task tries a different key. Returns how many attempts were rejected without a request.
async fn refused(tenure: &Tenure, policy: Policy, tasks: usize) -> usize {
    let attempts = (0..tasks).map(|task| {
        let lock = tenure.mutex(format!("k/{task}")).policy(policy);
        async move {
            match lock.try_acquire().await {
                Ok(lease) => {
                    let _ = lease.expect("the key is uncontended").release().await.unwrap();
                }
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
                    return usize::from(!error.may_have_taken_effect());
                }
            }
            0
        }
    });
    join_all(attempts).await.into_iter().sum()
}

#[tokio::test(start_paused = true)]
async fn the_breaker_opens_admits_three_probes_and_closes() {
    let (tenure, connection, _other, memory) = clients();
    connection.set_dead(true);
    assert_eq!(refused(&tenure, BREAKER, 5).await, 0);
    assert_eq!(connection.claims(), 5);
    let begun = Instant::now();
    assert_eq!(refused(&tenure, BREAKER, 50).await, 50);
    assert!(about(begun.elapsed(), ms(0)), "refused at once: {:?}", begun.elapsed());
    // Other locks are not affected: another class, another policy, no policy.
    for lock in [
        tenure.mutex("a").policy(BREAKER).class("other"),
        tenure.mutex("b").policy(BREAKER.max_waiters(9)),
        tenure.mutex("c"),
    ] {
        assert!(lock.try_acquire().await.unwrap_err().may_have_taken_effect());
    }
    assert_eq!(connection.claims(), 3);

    tokio::time::sleep(10 * SECOND).await;
    assert_eq!(refused(&tenure, BREAKER, 50).await, 47, "half open");
    assert_eq!(connection.claims(), 3);
    assert_eq!(refused(&tenure, BREAKER, 50).await, 50, "open again");

    connection.set_dead(false);
    tokio::time::sleep(10 * SECOND).await;
    assert!(refused(&tenure, BREAKER, 50).await <= 47);
    assert_eq!(refused(&tenure, BREAKER, 50).await, 0, "closed");
    tokio::time::sleep(60 * SECOND).await;
    for task in 0..50 {
        assert_eq!(holders(&memory, &format!("k/{task}")).await, 0, "left behind");
    }
}

#[tokio::test(start_paused = true)]
async fn a_busy_reply_does_not_open_the_breaker() {
    let (tenure, _connection, other, _memory) = clients();
    let lock = tenure.mutex("k").policy(Policy::new().breaker(1, SECOND));
    let lease = other.mutex("k").acquire().await.unwrap();
    for _ in 0..20 {
        assert!(lock.try_acquire().await.unwrap().is_none());
        assert!(lock.acquire_within(ms(10)).await.unwrap_err().is_timed_out());
    }
    let _ = lease.release().await.unwrap();
    let _ = lock.acquire().await.unwrap().release().await.unwrap();
}

/// Probes that got a reply and now wait in a queue do not block later probes.
#[tokio::test(start_paused = true)]
async fn a_queued_request_frees_its_probe_slot() {
    let (tenure, connection, other, memory) = clients();
    let policy = Policy::new().breaker(1, SECOND);
    // One acquire request is lost and opens the breaker. Queue entries are refreshed meanwhile.
    let opens = || async {
        connection.set_dead(true);
        let (refused, ()) = tokio::join!(refused(&tenure, policy, 1), async {
            tokio::time::sleep(ms(10)).await;
            connection.set_dead(false);
        });
        assert_eq!(refused, 0);
        tokio::time::sleep(SECOND).await;
    };
    let mut held = Vec::new();
    for round in 0..3 {
        opens().await;
        let key = format!("held/{round}");
        held.push(other.mutex(&key).acquire().await.unwrap());
        let lock = tenure.mutex(&key).policy(policy);
        tokio::spawn(async move { lock.acquire().await.map(drop) });
        settle().await;
        assert_eq!(waiters(&memory, &key).await, 1);
    }
    opens().await;
    assert_eq!(refused(&tenure, policy, 1).await, 0, "it may find out");
}

/// An acquire request outlives its attempt, and reports its outcome to the breaker.
#[tokio::test(start_paused = true)]
async fn short_waits_open_the_breaker_too() {
    let (tenure, connection, _other, _memory) = clients();
    connection.set_dead(true);
    for attempt in 0..5 {
        let lock = tenure.mutex(format!("k/{attempt}")).policy(BREAKER);
        assert!(lock.acquire_within(ms(50)).await.unwrap_err().is_timed_out());
    }
    tokio::time::sleep(LIMIT).await;
    assert_eq!(refused(&tenure, BREAKER, 9).await, 9);
}

#[tokio::test(start_paused = true)]
async fn the_wait_policy_outlasts_an_outage() {
    let (tenure, connection, _other, memory) = clients();
    let lock = tenure.mutex("k").policy(BREAKER.outage(Outage::Wait(30 * SECOND)));
    connection.set_dead(true);
    let begun = Instant::now();
    let tasks = [0, 1, 2].map(|task| {
        let lock = lock.clone();
        tokio::spawn(async move {
            let lease = lock.acquire().await.unwrap();
            assert!(lease.is_held() && !lease.is_degraded());
            tokio::time::sleep(ms(1)).await;
            let token = lease.token();
            let _ = lease.release().await.unwrap();
            (token, task)
        })
    });
    tokio::time::sleep(20 * SECOND).await;
    connection.set_dead(false);
    let order = try_join_all(tasks).await.unwrap();
    assert!(order.is_sorted(), "in the order in which they came: {order:?}");
    assert!(begun.elapsed() < 32 * SECOND, "{:?}", begun.elapsed());
    assert_unused(&memory, &["k"]).await;
}

#[tokio::test(start_paused = true)]
async fn the_wait_policy_fails_exactly_at_its_limit() {
    let (tenure, connection, _other, memory) = clients();
    let lock = tenure.mutex("k").policy(Policy::new().outage(Outage::Wait(5 * SECOND)));
    connection.set_dead(true);
    let waits = |after: Duration| {
        let lock = lock.clone();
        async move {
            tokio::time::sleep(after).await;
            let begun = Instant::now();
            let error = lock.acquire().await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
            begun.elapsed()
        }
    };
    let (first, later) = tokio::join!(waits(ms(0)), waits(4 * SECOND));
    assert!(about(first, LIMIT + 5 * SECOND), "{first:?}");
    // The later waiter's limit starts with the first failure after it joined.
    assert!(later > 5 * SECOND && later < 8 * SECOND, "{later:?}");
    // A try does not wait; the caller's own limit applies as well.
    let begun = Instant::now();
    let free = tenure.mutex("free").policy(Policy::new().outage(Outage::Wait(5 * SECOND)));
    assert_eq!(free.try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(about(begun.elapsed(), LIMIT), "{:?}", begun.elapsed());
    let error = lock.acquire_within(4 * SECOND).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "did not answer");
    connection.set_dead(false);
    tokio::time::sleep(60 * SECOND).await;
    assert_unused(&memory, &["k"]).await;
}

/// After a reply in between, the next outage has its own limit.
#[tokio::test(start_paused = true)]
async fn each_outage_is_timed_separately() {
    let (tenure, connection, other, _memory) = clients();
    let lease = other.mutex("k").ttl(Duration::from_secs(600)).acquire().await.unwrap();
    let lock = tenure.mutex("k").policy(Policy::new().outage(Outage::Wait(20 * SECOND)));
    let waiting = tokio::spawn(async move { lock.acquire().await });
    for _ in 0..5 {
        connection.set_dead(true);
        tokio::time::sleep(15 * SECOND).await;
        connection.set_dead(false);
        tokio::time::sleep(10 * SECOND).await;
        assert!(!waiting.is_finished());
    }
    let _ = lease.release().await.unwrap();
    let _ = waiting.await.unwrap().unwrap().release().await.unwrap();
}

fn count(snapshotter: &Snapshotter, name: &str, label: &str) -> u64 {
    let found =
        snapshotter.snapshot().into_vec().into_iter().find(|(key, ..)| {
            key.key().name() == name && key.key().labels().any(|found| found.value() == label)
        });
    match found {
        Some((_, _, _, DebugValue::Counter(count))) => count,
        other => panic!("no counter {name} with {label}: {other:?}"),
    }
}

/// A degraded lease is counted and visible, has a token that every fence rejects, and sends no request.
#[test]
fn a_degraded_lease_is_visible_and_counted() {
    let snapshotter = recorded(degraded());
    assert_eq!(count(&snapshotter, "tenure_acquires_total", "degraded"), 4);
}

async fn degraded() {
    let (tenure, connection, other, memory) = clients();
    let policy = Policy::new().outage(Outage::RunWithoutLock(60 * SECOND));
    let lock = tenure.mutex("k").policy(policy);
    let holder = other.mutex("k").acquire().await.unwrap();
    assert!(lock.try_acquire().await.unwrap().is_none(), "only an outage leads to it");
    assert!(lock.acquire_within(ms(10)).await.unwrap_err().is_timed_out());

    connection.set_dead(true);
    let lease = lock.acquire().await.unwrap();
    assert!(holder.is_held(), "they work side by side");
    assert!(lease.is_degraded() && !lease.is_held());
    assert_eq!((lease.token().get(), lease.token().raw(), lease.remaining()), (0, 0, Duration::ZERO));
    assert!(format!("{lease:?}").contains("degraded: true"));
    let refused = MemoryGuard::default().enter("account/7", &Stamp::from(&lease)).await;
    assert!(matches!(refused, Err(FenceError::Degraded { .. })), "{refused:?}");
    assert!(Mark::default().enter(lease.mode(), lease.token()).is_err());
    // Work runs under a degraded lease, also re-entered.
    assert_eq!(lease.run(async { 7 }).await.unwrap(), 7);
    assert_eq!(lease.reenter().unwrap().release().await.unwrap(), Released::WasLost);
    assert_eq!(lease.extend(SECOND).await.unwrap_err().kind(), ErrorKind::Lost);
    connection.claims();
    let begun = Instant::now();
    assert_eq!(lease.release().await.unwrap(), Released::WasLost);
    assert!(about(begun.elapsed(), ms(0)), "nothing is asked at its end");
    assert_eq!(connection.claims(), 0);

    // A degraded lease expires.
    let lease = lock.try_acquire().await.unwrap().unwrap();
    let begun = Instant::now();
    let error = lease.run(std::future::pending::<()>()).await.unwrap_err();
    assert!(error.is_lost() && error.to_string().contains("without the lock"), "{error}");
    assert!(begun.elapsed() > 55 * SECOND && begun.elapsed() <= 60 * SECOND, "{:?}", begun.elapsed());
    assert!(lease.reenter().is_err());
    drop(lease);
    drop(lock.acquire_retrying(&Retry::new(2, ms(100))).await.unwrap());

    // Closing notifies its holder too.
    let lease = lock.acquire().await.unwrap();
    let told = tokio::spawn(async move { lease.lost().await });
    settle().await;
    connection.set_dead(false);
    tenure.close().await.unwrap();
    assert_eq!(told.await.unwrap(), LossCause::Closed);
    assert_eq!(lock.acquire().await.unwrap_err().kind(), ErrorKind::Closed);
    assert!(holder.is_held());
    let _ = holder.release().await.unwrap();
    tokio::time::sleep(60 * SECOND).await;
    assert_unused(&memory, &["k"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_lock_set_cannot_be_degraded() {
    let (tenure, ..) = clients();
    let policy = Policy::new().outage(Outage::RunWithoutLock(SECOND));
    let set = tenure.lock_set([tenure.mutex("a"), tenure.mutex("b").policy(policy)]);
    assert_eq!(set.acquire().await.unwrap_err().kind(), ErrorKind::Invalid);
}

/// A policy applies only to acquire requests.
#[tokio::test(start_paused = true)]
async fn the_policy_does_not_affect_renewals_or_releases() {
    let (tenure, connection, _other, memory) = clients();
    let policy = Policy::new().breaker(1, 3600 * SECOND).max_waiters(1);
    let lock = |key: &str| tenure.mutex(key).ttl(9 * SECOND).policy(policy);
    let lease = lock("k").acquire().await.unwrap();
    connection.set_dead(true);
    assert!(lock("other").acquire().await.is_err());
    connection.set_dead(false);
    assert!(!lock("other").acquire().await.unwrap_err().may_have_taken_effect(), "open for an hour");
    tokio::time::sleep(60 * SECOND).await;
    assert!(lease.is_held(), "it was renewed");
    assert_eq!(lease.release().await.unwrap(), Released::Released);
    assert_eq!(holders(&memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn concurrent_attempts_are_limited_per_class() {
    let (tenure, _connection, other, memory) = clients();
    let lease = other.mutex("k").acquire().await.unwrap();
    let lock = tenure.mutex("k").policy(Policy::new().max_waiters(2));
    let waiting = [lock.clone(), lock.clone()]
        .map(|lock| tokio::spawn(async move { lock.acquire().await.unwrap().release().await.unwrap() }));
    settle().await;
    for lock in [lock.clone(), tenure.mutex("free").policy(Policy::new().max_waiters(2))] {
        let error = lock.acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Full, "{error}");
        assert!(!error.may_have_taken_effect() && error.to_string().contains("allows 2 attempts"), "{error}");
    }
    assert_eq!(holders(&memory, "free").await, 0);
    // Another class has a separate limit.
    drop(tenure.mutex("free").class("other").policy(Policy::new().max_waiters(2)).acquire().await.unwrap());
    let _ = lease.release().await.unwrap();
    try_join_all(waiting).await.unwrap();
    let _ = lock.acquire().await.unwrap().release().await.unwrap();
}

#[cfg(feature = "rate-limit")]
#[tokio::test(start_paused = true)]
async fn the_rate_of_attempts_is_limited_per_class() {
    let (tenure, connection, ..) = clients();
    let policy = Policy::new().max_per_second(10);
    for _ in 0..3 {
        connection.claims();
        let mut refused = 0;
        for attempt in 0..25 {
            match tenure.mutex(format!("k/{attempt}")).policy(policy).acquire().await {
                Ok(lease) => drop(lease),
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::Full, "{error}");
                    refused += 1;
                }
            }
        }
        assert_eq!((refused, connection.claims()), (15, 10));
        tokio::time::sleep(SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_invalid_policy_is_rejected_with_its_bounds() {
    let (tenure, connection, ..) = clients();
    let day = Duration::from_secs(24 * 3600);
    for (policy, part) in [
        (Policy::new().breaker(0, SECOND), "from 1 to 1000000"),
        (Policy::new().breaker(1, Duration::ZERO), "from 1ms to 86400s"),
        (Policy::new().max_waiters(1_000_001), "from 1 to 1000000"),
        (Policy::new().outage(Outage::Wait(Duration::ZERO)), "from 1ms"),
        (Policy::new().outage(Outage::RunWithoutLock(day + ms(1))), "to 86400s"),
    ] {
        let error = tenure.mutex("k").policy(policy).acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Invalid, part);
    }
    assert_eq!(connection.claims(), 0);
    for number in 1..=1001 {
        let lock = tenure.mutex("k").policy(Policy::new().max_waiters(number));
        match lock.acquire().await {
            Ok(lease) => drop(lease.release().await.unwrap()),
            Err(error) => assert_eq!((error.kind(), number), (ErrorKind::Full, 1001), "{error}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_unresponsive_store_is_not_reported_as_busy() {
    let (tenure, connection, other, _memory) = clients();
    connection.set_dead(true);
    for policy in [Policy::new(), Policy::new().outage(Outage::Wait(60 * SECOND))] {
        let error = tenure.mutex("k").policy(policy).acquire_within(ms(200)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
    connection.set_dead(false);
    let _held = other.mutex("held").acquire().await.unwrap();
    assert!(tenure.mutex("held").acquire_within(ms(200)).await.unwrap_err().is_timed_out());
}

/// Completed work returns its result, even if the release fails.
#[tokio::test(start_paused = true)]
async fn a_failed_release_does_not_discard_the_result() {
    let (tenure, connection, _other, _memory) = clients();
    let order = tenure.mutex("k");
    let paid = order.run(async |lease| {
        connection.set_dead(true);
        lease.token().get()
    });
    assert!(paid.await.unwrap() > 0);
}
