//! The mutex through the public API: who acquires it, when, and with which fencing token.
//!
//! The cases get their lock from the harness, so they also run for each [lock variant](crate::guise).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tenure::internals::unpoisoned::Mutex;
use tenure::{ErrorKind, Released};
use tenure_lab::patience::{HANG, check_bound, rounds};
use tenure_lab::proxy::{Direction, Verdict};

use super::tools::assertions::{assert_free, assert_no_leftovers, release_and_assert_empty};
use super::tools::clients::{acquiring, assert_refused, grows, pass_on, tries, within};
use super::tools::keys::{LONG_TTL, key};
use super::tools::network::{message_count_when_idle, proxy};
use super::tools::polling::{eventually, poll_once, settle};
use super::tools::scenarios::{
    Competitors, acquire_with_short_ttl, expect_timeout, holder_and_waiter, wait_for_waiter_count,
};
use crate::harness::Need;

cases! { locks:

/// Many tasks of many clients compete for a key. No two hold it together, and tokens increase with each
/// acquisition.
async fn excludes(h) {
    let key = key("contended");
    let is_occupied = Arc::new(AtomicBool::new(false));
    let last = Arc::new(AtomicU64::new(0));
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..6 {
        let tenure = h.tenure().await;
        for _ in 0..4 {
            let lock = h.lock(&tenure, &key).ttl(LONG_TTL);
            let is_occupied = is_occupied.clone();
            let last = last.clone();
            tasks.spawn(async move {
                for _ in 0..rounds(10) {
                    let lease = lock.acquire().await.expect("acquired");
                    assert!(!is_occupied.swap(true, Ordering::SeqCst), "two tasks hold the lock");
                    let token = lease.token().get();
                    let before = last.swap(token, Ordering::SeqCst);
                    assert!(token > before, "token {token} after {before}");
                    assert_eq!(lease.token().raw(), lease.token().raw());
                    tokio::task::yield_now().await;
                    assert!(lease.is_held());
                    is_occupied.store(false, Ordering::SeqCst);
                    let _ = lease.release().await.expect("released");
                }
            });
        }
    }
    tasks.join_all().await;
    assert_free(h, &key).await;
    assert_no_leftovers(h).await;
}

/// A single attempt on a busy key returns immediately and leaves nothing, even if the same client holds the
/// key.
async fn a_single_attempt_does_not_wait(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("try");
    let lease = h.lock(&one, &key).ttl(LONG_TTL).try_acquire().await.expect("a reply").expect("it is free");
    for tenure in [&one, &other] {
        let start = Instant::now();
        assert!(h.lock(tenure, &key).ttl(LONG_TTL).try_acquire().await.expect("a reply").is_none());
        assert!(start.elapsed() < HANG);
    }
    let _ = lease.release().await.expect("released");
    assert_free(h, &key).await;
    assert_no_leftovers(h).await;
}

/// A wait that times out fails with an error that names the key, and leaves the queue.
async fn a_wait_that_times_out_leaves_nothing(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("timeout");
    let lease = h.lock(&one, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
    for tenure in [&one, &other] {
        let lock = h.lock(tenure, &key).ttl(LONG_TTL);
        let error = expect_timeout(|wait| lock.acquire_within(wait)).await;
        assert!(error.kind() == ErrorKind::TimedOut && error.to_string().contains(key.as_str()), "{error}");
    }
    wait_for_waiter_count(&other, &key, 0).await;
    let _ = lease.release().await.expect("released");
    assert_free(h, &key).await;
    assert_no_leftovers(h).await;
}

/// A release that is still running in the background does not block the same client.
async fn a_dropped_lock_can_be_reacquired_immediately(h) {
    let tenure = h.tenure().await;
    let key = key("again");
    let lock = h.lock(&tenure, &key).ttl(LONG_TTL);
    for round in 0..20 {
        let lease = lock.try_acquire().await.expect("a reply");
        drop(lease.unwrap_or_else(|| panic!("busy in round {round}: the key is uncontended")));
    }
    assert_no_leftovers(h).await;
}

/// A wait of zero makes a single attempt.
async fn r5_a_wait_of_zero_is_a_single_attempt(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("zero");
    let lock = h.lock(&other, &key).ttl(LONG_TTL);
    let lease = h.lock(&one, &key).ttl(LONG_TTL).acquire_within(Duration::ZERO).await.expect("it is free");
    let error = lock.acquire_within(Duration::ZERO).await.expect_err("it is held");
    assert!(error.is_timed_out(), "{error}");
    let _ = lease.release().await.expect("released");
    assert_free(h, &key).await;
    let _ = lock.acquire_within(Duration::ZERO).await.expect("it is free").release().await.expect("released");
    assert_no_leftovers(h).await;
}

/// A TTL out of bounds is rejected before anything is sent, and the error states the bounds.
async fn r5_an_invalid_ttl_is_rejected_before_any_request(h) {
    let tenure = h.tenure().await;
    let key = key("ttl");
    let lease = h.lock(&tenure, &key).ttl(LONG_TTL).renewal(false).acquire().await.expect("acquired");
    let shortest = tenure.guarantees().shortest_term;
    let longest = tenure.guarantees().longest_term;
    let before = message_count_when_idle(h).await;
    for bad in [
        Duration::ZERO,
        Duration::from_nanos(1),
        Duration::from_micros(500),
        shortest - Duration::from_nanos(1),
        longest + Duration::from_nanos(1),
        Duration::from_millis(u64::MAX),
        Duration::MAX,
    ] {
        let lock = h.lock(&tenure, format!("{key}/bad")).ttl(bad);
        let results = [
            lock.acquire().await.map(drop),
            lock.try_acquire().await.map(drop),
            lock.acquire_within(LONG_TTL).await.map(drop),
            lease.extend(bad).await,
        ];
        for result in results {
            let error = result.expect_err("the TTL is invalid");
            assert_refused(&error, ErrorKind::Invalid, &format!("{shortest:?}"));
            let text = error.to_string();
            // A long TTL is printed in days.
            let days = format!("{} days", longest.as_secs() / 86_400);
            assert!(
                text.contains(&format!("{longest:?}")) || text.contains(&days),
                "{bad:?}: no bounds in {text}"
            );
        }
    }
    assert_eq!(message_count_when_idle(h).await, before, "something was sent");
    assert!(h.remaining(&key).await.expect("it is still held") > LONG_TTL - HANG);
    release_and_assert_empty(h, lease).await;
}

/// TTLs are rounded up to whole milliseconds. Only the requests on the wire show such a small difference.
async fn r5_a_ttl_is_rounded_up(h) needs [Words] is [LongTimeout] {
    let tenure = h.tenure().await;
    let key = key("rounded");
    let sent = Arc::new(Mutex::new(Vec::new()));
    let name = key.clone();
    let for_rule = sent.clone();
    let faults = h.faults().expect("the case needs faults");
    let ttls = [20_000, 20_001, 25_000, 25_001];
    let encodings = ttls.map(|ttl| (ttl, faults.term_on_the_line(Duration::from_millis(ttl))));
    faults.line().rule(move |message| {
        if message.direction == Direction::Request && message.holds(name.as_str()) {
            let ttls =
                encodings.iter().filter(|(_, encoding)| message.holds_bytes(encoding)).map(|(ttl, _)| *ttl);
            for_rule.lock().extend(ttls);
        }
        Verdict::Pass
    });
    let lock = h.lock(&tenure, &key).ttl(Duration::from_secs(20) + Duration::from_nanos(1)).renewal(false);
    let lease = lock.acquire().await.expect("acquired");
    lease.extend(Duration::from_secs(25) + Duration::from_nanos(1)).await.expect("extended");
    let _ = lease.release().await.expect("released");
    let mut sent = sent.lock().clone();
    // A TTL can be sent more than once. A script that the server does not know is sent again, and the old TTL
    // is renewed while the reply to an extension is late.
    sent.sort_unstable();
    sent.dedup();
    assert_eq!(sent, [20_001, 25_001]);
}

/// An invalid key is rejected before anything is sent, and the error contains no control characters.
async fn r9_invalid_keys_are_rejected_before_any_request(h) {
    let tenure = h.tenure().await;
    let before = message_count_when_idle(h).await;
    for bad in ["", "a\nb", "\0", "a\u{1b}[31m", &"x".repeat(1025), &"ä".repeat(513)] {
        for result in tries(h.lock(&tenure, bad)).await {
            let error = result.expect_err("the key is invalid");
            assert_refused(&error, ErrorKind::Invalid, "");
            assert!(!error.to_string().chars().any(char::is_control), "{error}");
        }
    }
    assert_eq!(message_count_when_idle(h).await, before, "something was sent");
    assert_no_leftovers(h).await;
}

/// A waiter gets the lock after its release, whether or not it shares the holder's client.
async fn a_waiter_gets_a_released_lock(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("wait");
    for tenure in [&other, &one] {
        let lease = h.lock(&one, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
        let waiting = acquiring(h.lock(tenure, &key).ttl(LONG_TTL));
        settle().await;
        assert!(!waiting.is_finished());
        let next = pass_on(lease, waiting).await;
        assert!(next.is_held());
        let _ = next.release().await.expect("released");
    }
    assert_free(h, &key).await;
    assert_no_leftovers(h).await;
}

/// A waiter gets the lock after a lease without renewal has expired.
async fn a_waiter_gets_an_expired_lock(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("run-out");
    let start = Instant::now();
    let lease = acquire_with_short_ttl(h.lock(&one, &key).renewal(false), h.ttl()).await;
    let waiting = acquiring(h.lock(&other, &key).ttl(LONG_TTL));
    let next = within(HANG, "the lock", waiting).await.expect("no panic");
    assert!(!lease.is_held(), "two leases are valid");
    // The holder's client releases the lock when the validity ends, which is shortly before the TTL has
    // passed.
    assert!(start.elapsed() >= h.ttl() * 9 / 10, "{:?}", start.elapsed());
    assert!(next.token() > lease.token());
}

/// After a handoff, the lock is soon extended to its full TTL, even if renewal is off.
async fn r7_a_handoff_is_extended_to_the_full_ttl(h) {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("full");
    for renewal in [true, false] {
        let lock = h.lock(&other, &key).ttl(LONG_TTL).renewal(renewal);
        let (lease, waiting) = holder_and_waiter(&one, h.lock(&one, &key).ttl(LONG_TTL), lock).await;
        let next = pass_on(lease, waiting).await;
        eventually(HANG, "the full TTL", true, || async {
            h.remaining(&key).await.is_some_and(|left| left > LONG_TTL - HANG)
                && next.remaining() > LONG_TTL - HANG - LONG_TTL / 20
        })
        .await;
        let _ = next.release().await.expect("released");
    }
    assert_no_leftovers(h).await;
}

/// Clients get the lock in the order of their requests.
async fn r8_first_come_first_served(h) needs [Queue] {
    let key = key("fifo");
    let holder = h.tenure().await;
    let lease = h.lock(&holder, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut tasks = tokio::task::JoinSet::new();
    let mut clients = Vec::new();
    for number in 0..8usize {
        let tenure = h.tenure().await;
        let lock = h.lock(&tenure, &key).ttl(LONG_TTL);
        let order = order.clone();
        clients.push(tenure);
        tasks.spawn(async move {
            let lease = lock.acquire().await.expect("acquired");
            order.lock().push((number, lease.token()));
            let _ = lease.release().await.expect("released");
        });
        wait_for_waiter_count(&holder, &key, number + 1).await;
    }
    let _ = lease.release().await.expect("released");
    tasks.join_all().await;
    let order = order.lock().clone();
    assert!(order.is_sorted(), "{order:?}");
    assert!(order.iter().map(|(_, token)| *token).is_sorted_by(|a, b| a < b), "{order:?}");
    assert_no_leftovers(h).await;
}

/// The tasks of one client get the lock in the order of their requests, each with a greater token. They share
/// one grant if the lock variant supports local handoffs.
async fn r8_tasks_of_a_client_acquire_in_order(h) {
    let tenure = h.tenure().await;
    let key = key("local-handoff");
    let begun = Instant::now();
    // Local handoffs are allowed for only 50 ms after a grant, which a busy machine can miss.
    let shared = loop {
        let lease = h.lock(&tenure, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
        let raw = lease.token().raw();
        let mut last = Some(lease.token());
        let mut waiting = Vec::new();
        for _ in 0..rounds(20) {
            let lock = h.lock(&tenure, &key).ttl(LONG_TTL);
            let mut task = Box::pin(async move { lock.acquire().await.expect("acquired") });
            assert!(!poll_once(task.as_mut()).await);
            waiting.push(task);
        }
        let _ = lease.release().await.expect("released");
        let mut shared = 0;
        for task in waiting {
            let lease = within(HANG, "the lock", task).await;
            grows(&mut last, &lease);
            shared += u32::from(lease.token().raw() == raw);
            let _ = lease.release().await.expect("released");
        }
        if shared > 0 || !h.guise().takes_turns() || begun.elapsed() > HANG {
            break shared;
        }
    };
    assert_eq!(shared > 0, h.guise().takes_turns(), "{shared} leases came from local handoffs");
    assert_no_leftovers(h).await;
}

/// Another client gets the lock although the tasks of the first never stop acquiring it.
async fn r8_local_handoffs_do_not_starve_other_clients(h) needs [Queue] {
    let busy = h.tenure().await;
    let other = h.tenure().await;
    let key = key("bounded");
    let competitors = Competitors::start([(); 4].map(|()| h.lock(&busy, &key)));
    let mut last = None;
    for _ in 0..5 {
        let waiting = acquiring(h.lock(&other, &key).ttl(LONG_TTL));
        let lease = within(HANG, "the other client's lock", waiting).await.expect("no panic");
        grows(&mut last, &lease);
        let _ = lease.release().await.expect("released");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    competitors.stop().join_all().await;
    assert_no_leftovers(h).await;
}

/// Requests that are ready together are sent as a batch. A compare-and-swap store has no batches, so there a lock must
/// cost no more than a read and two writes.
async fn r16_concurrent_requests_are_batched(h) needs [Faults] is [LongTimeout] {
    let tenure = h.tenure().await;
    let proxy = proxy(h);
    let base = key("batch");
    // A server that has just started is slow at first, so it is warmed up before the concurrent requests.
    for _ in 0..16 {
        let lock = h.lock(&tenure, format!("{base}/first")).ttl(LONG_TTL);
        let _ = lock.acquire().await.expect("acquired").release().await.expect("released");
    }
    let requests = proxy.requests();
    let reads = proxy.reads();
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..256 {
        let lock = h.lock(&tenure, format!("{base}/{number}")).ttl(LONG_TTL);
        tasks
            .spawn(async move { lock.acquire().await.expect("acquired").release().await.expect("released") });
    }
    assert_eq!(tasks.join_all().await, [Released::Released; 256]);
    let requests = proxy.requests() - requests;
    let reads = proxy.reads() - reads;
    if !h.is_cas() {
        assert!(reads < 256, "{requests} requests for 256 locks arrived in {reads} reads");
    } else if Need::Words.met_by(h) {
        assert_eq!(requests, 3 * 256);
    }
    assert_no_leftovers(h).await;
}

/// One client holds a thousand keys concurrently.
async fn one_client_holds_a_thousand_keys(h) needs [Processors] {
    let tenure = h.tenure().await;
    let base = key("thousand");
    let locks = (0..1000).map(|number| h.lock(&tenure, format!("{base}/{number}")).ttl(LONG_TTL));
    let start = Instant::now();
    let leases = futures_util::future::try_join_all(locks.map(acquiring)).await.expect("no panic");
    // A compare-and-swap store has no batches, so its releases need as many writes as its acquires did.
    let unbatched = if h.is_cas() { start.elapsed() } else { Duration::ZERO };
    for lease in &leases {
        assert_eq!(h.truth(lease.key()).await, [lease.owner().to_string()]);
    }
    let last_key = leases.last().expect("there are leases").key().clone();
    drop(leases);
    let dropped = Instant::now();
    // Reading all keys takes seconds on S3, which must not count as the time of the releases.
    eventually(HANG, "the last lock", Vec::<String>::new(), || h.truth(&last_key)).await;
    let mut took = Duration::ZERO;
    let read_leftovers = || {
        took = dropped.elapsed();
        h.leftovers()
    };
    eventually(HANG, "the leftovers", Vec::<String>::new(), read_leftovers).await;
    check_bound(took, Duration::from_secs(2) + unbatched);
}

}
