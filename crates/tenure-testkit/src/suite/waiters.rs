//! Waiters on broken connections or behind failed clients. They must be served, and may delay others only briefly.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tenure::ErrorKind;
use tenure::engine::{Ends, Wakes};
use tenure_lab::patience::{HANG, check_bound};
use tenure_lab::proxy::{Direction, Verdict};

use super::tools::assertions::{
    assert_held_by, assert_no_leftovers, assert_validity_ends_before_expiry, release_and_assert_empty,
};
use super::tools::clients::{acquiring, busy_of, grant_of, pass_on, within};
use super::tools::keys::{LONG_TTL, key, short_ttl};
use super::tools::network::{intercept_reply, proxy, uses_tls};
use super::tools::polling::{eventually, settle};
use super::tools::requests::{acquire_free, release, renew_held, waiting_request};
use super::tools::runner::omit;
use super::tools::scenarios::{holder_and_waiter, wait_for_waiter_count, wait_until_queued};

cases! { waiters:

/// Where waiters poll, a try gets its own request instead of their last reply, and the lock goes to the older task.
async fn r1_a_try_between_two_polls_is_current(h) {
    if h.guarantees().fifo {
        return omit("the engine's waiters have an entry in the store's queue");
    }
    let holder = h.tenure().await;
    let tenure = h.tenure().await;
    let key = key("current");
    let held = holder.mutex(&key).ttl(LONG_TTL).acquire().await.expect("it is free");
    let lock = tenure.mutex(&key).ttl(LONG_TTL);
    let waiting = tokio::spawn(lock.acquire());
    assert!(lock.try_acquire().await.expect("a reply").is_none());
    tokio::time::sleep(Duration::from_millis(300)).await;
    held.release().await.expect("a reply").or_lost().expect("it was held");
    let tried = lock.try_acquire().await.expect("a reply");
    assert_eq!(h.truth(&key).await.len(), 1, "the try found a free lock busy");
    drop(tried);
    drop(waiting.await);
}

/// An acquire request can take several round trips. A wait that ends between them does not blame the store.
async fn a_short_wait_on_a_distant_store_times_out(h) needs [Faults] is [LongTimeout] {
    const ROUND_TRIP: Duration = Duration::from_millis(500);
    let holder = h.tenure().await;
    let key = key("distant");
    let _lease = holder.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    // A busy machine can delay even the first reply beyond the wait.
    for attempts_left in (0..5).rev() {
        let waiter = h.tenure().await;
        if uses_tls(h) {
            // A handshake is not a reply of the store, so the connections must be open.
            let other = waiter.mutex(format!("{key}-other")).ttl(LONG_TTL).acquire().await.expect("acquired");
            let _ = other.release().await.expect("released");
        }
        proxy(h).delay(Direction::Reply, ROUND_TRIP);
        let waited = waiter.mutex(&key).ttl(LONG_TTL).acquire_within(ROUND_TRIP * 9 / 5).await;
        proxy(h).heal();
        let error = waited.expect_err("the lock is held");
        if error.is_timed_out() {
            break;
        }
        assert!(attempts_left > 0, "{error}");
    }
}

/// A waiter whose connection is half-open gets the lock over a new one.
async fn a_waiter_survives_a_half_open_connection(h) needs [Faults] {
    let holder = h.tenure().await;
    let key = key("half-waiter");
    let waiter = h.faults().expect("the case needs faults").lone_client().await;
    let lock = h.lock(&waiter.tenure, &key).ttl(short_ttl(h));
    let (lease, waiting) = holder_and_waiter(&holder, h.lock(&holder, &key).ttl(LONG_TTL), lock).await;
    waiter.line.half_open();
    let next = pass_on(lease, waiting).await;
    assert_eq!(h.truth(&key).await, [next.owner().to_string()]);
    release_and_assert_empty(h, next).await;
}

/// If the reply to a waiter's acquire request is lost, its queue entry is removed.
async fn r3_a_queue_entry_is_removed_after_a_lost_reply(h) needs [Faults, Words] {
    for verdict in [Verdict::Mute, Verdict::Cut] {
        let holder = h.tenure().await;
        let waiter = h.tenure().await;
        let key = key("swallowed-place");
        let lease = h.lock(&holder, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
        intercept_reply(h, &key, 0, verdict);
        let wait = Duration::from_secs(4);
        let error = h.lock(&waiter, &key).ttl(LONG_TTL).acquire_within(wait).await.expect_err("it is held");
        assert!([ErrorKind::TimedOut, ErrorKind::Unavailable].contains(&error.kind()), "{error}");
        proxy(h).clear_rule();
        wait_for_waiter_count(&holder, &key, 0).await;
        release_and_assert_empty(h, lease).await;
    }
}

/// A refresh of the queue entry makes up for a notification that the network lost.
async fn r7_a_refresh_recovers_a_lost_notification(h) needs [Faults, Words] is [LongTimeout] {
    let holder = h.tenure().await;
    let waiter = h.tenure().await;
    let key = key("lost-push");
    let lost = Arc::new(AtomicU64::new(0));
    // Only a store that pushes notifications can lose one.
    let pushes = holder.guarantees().wakes == Wakes::Push;
    let mut ttls = vec![short_ttl(h), LONG_TTL];
    let started = Instant::now();
    while let Some(&ttl) = ttls.last() {
        assert!(started.elapsed() < HANG, "no notification was lost");
        let held = h.lock(&holder, &key).ttl(LONG_TTL);
        let awaited = h.lock(&waiter, &key).ttl(ttl);
        let (lease, waiting) = holder_and_waiter(&holder, held, awaited).await;
        let count = lost.clone();
        proxy(h).rule(move |message| {
            if message.is_push() {
                count.fetch_add(1, Ordering::SeqCst);
                return Verdict::Drop;
            }
            Verdict::Pass
        });
        let start = Instant::now();
        let next = pass_on(lease, waiting).await;
        let refresh = tenure::engine::refresh_interval(ttl);
        check_bound(start.elapsed(), refresh * 2 + Duration::from_millis(500));
        assert_validity_ends_before_expiry(h, &next).await;
        proxy(h).clear_rule();
        let _ = next.release().await.expect("released");
        // A refresh may overtake the push; then the round is repeated.
        if lost.swap(0, Ordering::SeqCst) > 0 || !pushes {
            ttls.pop();
        }
    }
    assert_no_leftovers(h).await;
}

/// A waiter that has learned of its grant through a refresh keeps the lock when the notification arrives
/// late.
async fn r7_a_late_notification_does_not_release_the_lock(h) needs [Queue, Faults, Words] is [LongTimeout] {
    let one = h.engine().await;
    let other = h.engine().await;
    let key = key("late-push");
    let holder = acquire_free(&*one, &key, LONG_TTL).await;
    let request = waiting_request(&key, LONG_TTL);
    let busy = busy_of(other.acquire(&request).await);
    let late = Duration::from_millis(200);
    proxy(h).rule(move |message| if message.is_push() { Verdict::Delay(late) } else { Verdict::Pass });
    release(&*one, &holder).await;
    eventually(HANG, "the handoff", vec![request.owner.to_string()], || h.truth(&key)).await;
    renew_held(&*other, &request.lock_entry()).await;
    grant_of(other.acquire(&request).await);
    drop(busy);
    tokio::time::sleep(late * 2).await;
    proxy(h).clear_rule();
    assert_held_by(h, &request.lock_entry()).await;
    release(&*other, &request.lock_entry()).await;
    assert_no_leftovers(h).await;
}

/// A waiter that cannot be notified while it reconnects still gets the lock.
async fn r7_waiter_skipped_while_its_subscriber_reconnects(h) needs [Faults] {
    let holder = h.tenure().await;
    let key = key("skipped");
    let waiter = h.faults().expect("the case needs faults").lone_client().await;
    for outage_ms in [0, 100, 1500] {
        let lock = h.lock(&waiter.tenure, &key).ttl(LONG_TTL);
        let (lease, waiting) = holder_and_waiter(&holder, h.lock(&holder, &key).ttl(LONG_TTL), lock).await;
        waiter.line.refuse(true);
        waiter.line.cut();
        settle().await;
        let _ = lease.release().await.expect("released");
        tokio::time::sleep(Duration::from_millis(outage_ms)).await;
        waiter.line.heal();
        let next = within(HANG, "the lock", waiting).await.expect("no panic");
        assert_eq!(h.truth(&key).await, [next.owner().to_string()]);
        let _ = next.release().await.expect("released");
    }
    assert_no_leftovers(h).await;
}

/// A dead client at the head of the queue is skipped immediately if the store detects that it is gone.
/// Otherwise it keeps the key for at most three queue refresh intervals.
async fn r7_dead_waiter_at_the_head(h) needs [Faults] {
    let holder = h.tenure().await;
    let alive = h.tenure().await;
    let faults = h.faults().expect("the case needs faults");
    for half_open in [false, true] {
        let key = key("dead");
        let ttl = short_ttl(h);
        let dead = faults.lone_client().await;
        let lease = h.lock(&holder, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
        let noticed = faults.notices_the_dead() && !half_open;
        let dead_waiter = acquiring(h.lock(&dead.tenure, &key).ttl(if noticed { LONG_TTL } else { ttl }));
        wait_until_queued(&holder, &key, 1).await;
        let waiting = acquiring(h.lock(&alive, &key).ttl(ttl));
        wait_until_queued(&holder, &key, 2).await;
        dead.line.refuse(true);
        if half_open {
            dead.line.half_open()
        } else {
            dead.line.cut()
        }
        settle().await;
        let start = Instant::now();
        let next = pass_on(lease, waiting).await;
        let allowed_delay = if noticed { Duration::ZERO } else { tenure::engine::refresh_interval(ttl) * 4 };
        check_bound(start.elapsed(), allowed_delay + Duration::from_millis(400));
        dead_waiter.abort();
        let _ = next.release().await.expect("released");
        dead.line.heal();
        dead.line.cut();
        assert_no_leftovers(h).await;
    }
}

/// A waiter gets the key of a dead holder as soon as the TTL has passed.
async fn r7_dead_holder(h) needs [Faults] {
    let faults = h.faults().expect("the case needs faults");
    let waiter = h.tenure().await;
    let key = key("dead-holder");
    let dead = faults.lone_client().await;
    let ttl = short_ttl(h);
    let lease = h.lock(&dead.tenure, &key).ttl(ttl).acquire().await.expect("acquired");
    dead.line.refuse(true);
    dead.line.cut();
    let start = Instant::now();
    let next =
        within(HANG, "the lock", h.lock(&waiter, &key).ttl(LONG_TTL).acquire()).await.expect("acquired");
    if waiter.guarantees().ends == Ends::Connection {
        // The server and the holder each notice the closed connection, in either order.
        within(HANG, "the loss", lease.lost()).await;
    }
    assert!(!lease.is_held(), "two leases are valid");
    // Where waiters watch, the store checks for expiry only twice a second.
    let sweep =
        if waiter.guarantees().wakes == Wakes::Watch { Duration::from_millis(600) } else { Duration::ZERO };
    check_bound(start.elapsed(), ttl + sweep + Duration::from_millis(300));
    assert!(next.token() > lease.token());
}

/// Many waiters whose connections are cut again and again all get the lock, one after another.
async fn all_waiters_are_served_despite_repeated_cuts(h) needs [Faults] {
    let key = key("cuts");
    let is_occupied = Arc::new(AtomicBool::new(false));
    let mut tasks = tokio::task::JoinSet::new();
    for _ in 0..6 {
        let lock = h.lock(&h.tenure().await, &key).ttl(short_ttl(h));
        let is_occupied = is_occupied.clone();
        tasks.spawn(async move {
            let mut held = 0;
            while held < 5 {
                // Two cuts within one request are an error that the user sees.
                let Ok(lease) = lock.acquire().await else { continue };
                let valid = lease.is_held();
                let alone = !is_occupied.swap(true, Ordering::SeqCst);
                assert!(alone || !valid, "two tasks hold the lock");
                tokio::time::sleep(Duration::from_millis(5)).await;
                is_occupied.store(false, Ordering::SeqCst);
                drop(lease);
                held += 1;
            }
        });
    }
    let mut cuts = 0;
    while !tasks.is_empty() {
        tokio::select! {
            Some(result) = tasks.join_next() => result.expect("no panic"),
            () = tokio::time::sleep(Duration::from_millis(150)) => {
                if cuts < 30 {
                    proxy(h).cut();
                    cuts += 1;
                }
            }
        }
    }
    assert_no_leftovers(h).await;
}

}
