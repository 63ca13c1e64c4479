//! Leases: their validity, the notification of a loss, and their end.
//!
//! Mutual exclusion (R1) requires that a lease's validity ends before the store expires its lock. The cases
//! compare the validity with the remaining TTL that the harness reads from the store.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use tenure::engine::{Ends, Moment};
use tenure::{ErrorKind, Key, Lease, LossCause, Released, Tenure};
use tenure_lab::patience::{HANG, check_bound, miss_bound, rounds};
use tenure_lab::proxy::Direction;
use tokio::sync::oneshot;

use super::tools::assertions::{
    assert_free, assert_held, assert_no_leftovers, assert_validity_ends_before_expiry,
    release_and_assert_empty,
};
use super::tools::clients::{pass_on, within};
use super::tools::keys::{LONG_TTL, SHORT_TTL, at_least_min_ttl, key, short_ttl};
use super::tools::losses::assert_loss_reported_in_time;
use super::tools::network::proxy;
use super::tools::polling::eventually;
use super::tools::runner::{end_after_miss, end_after_timeout, omit};
use super::tools::scenarios::{acquire_with_short_ttl, holder_and_waiter, wait_until_queued};
use crate::harness::Harness;

cases! { leases:

/// A handoff is shorter than the TTL, but the holder plans with its first deadline.
async fn a_lease_without_renewal_starts_with_its_full_ttl_after_a_wait(h) {
    let tenure = h.tenure().await;
    let key = key("full");
    let held = h.lock(&tenure, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
    let lock = h.lock(&h.tenure().await, &key).ttl(LONG_TTL).renewal(false);
    let waiter = tokio::spawn(lock.run(async |lease| lease.remaining()));
    wait_until_queued(&tenure, &key, 1).await;
    drop(held);
    let remaining = within(HANG, "the handoff", waiter).await.expect("no panic").expect("acquired");
    assert!(remaining > LONG_TTL / 2, "the lease started with {remaining:?}");
    assert_no_leftovers(h).await;
}

/// The validity ends before the store expires the lock. This is checked after an acquire, renewals and an
/// extension.
async fn r1_validity_ends_before_the_lock_expires(h) {
    let tenure = h.tenure().await;
    let key = key("validity");
    let lease = h.lock(&tenure, &key).ttl(short_ttl(h)).acquire().await.expect("acquired");
    check_around_an_extension(h, &lease, 18, 12).await;
}

/// Validity counts from before the request: a late reply shortens it, and never moves its end.
async fn r1_validity_counts_from_before_the_request(h) needs [Faults] is [LongTimeout] {
    let tenure = h.tenure().await;
    let proxy = proxy(h);
    let key = key("late");
    for direction in [Direction::Reply, Direction::Request] {
        proxy.delay(direction, Duration::from_millis(150));
        let start = Instant::now();
        let lease = h.lock(&tenure, &key).ttl(short_ttl(h)).acquire().await.expect("acquired");
        assert!(start.elapsed() >= Duration::from_millis(150), "nothing was delayed");
        check_around_an_extension(h, &lease, 15, 5).await;
        assert!(lease.is_held());
        let _ = lease.release().await.expect("released");
        proxy.heal();
    }
}

/// If the reply to an extension is lost, the validity still ends before the store expires the lock.
async fn r1_validity_is_safe_after_an_unconfirmed_extension(h) needs [Faults] {
    let proxy = proxy(h);
    let extended = short_ttl(h) * 4 / 3;
    let mut leases = Vec::new();
    // An extension may take several round trips of 100 ms: cut once in each.
    for cut_after in [50, 150, 250] {
        let tenure = h.tenure().await;
        let key = key("unclear");
        let lease = h.lock(&tenure, &key).ttl(short_ttl(h)).acquire().await.expect("acquired");
        proxy.delay(Direction::Reply, Duration::from_millis(100));
        let cut = async {
            tokio::time::sleep(Duration::from_millis(cut_after)).await;
            proxy.cut();
            proxy.heal();
        };
        let _ = tokio::join!(lease.extend(extended), cut);
        leases.push((tenure, lease));
    }
    // Some stores report the remaining time only of clients that have used their current connection.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    let start = Instant::now();
    while start.elapsed() < extended {
        for (_, lease) in &leases {
            assert_validity_ends_before_expiry(h, lease).await;
        }
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
    // The clients stay: a release returns once a majority has replied, and must still reach the other servers.
    let (clients, leases): (Vec<_>, Vec<_>) = leases.into_iter().unzip();
    for lease in leases {
        assert!(lease.is_held() || clients[0].guarantees().ends == Ends::Connection, "lost: {lease:?}");
        let _ = lease.release().await;
    }
    assert_no_leftovers(h).await;
}

/// The validity after a handoff ends before the store expires the lock, however late the notification is.
async fn r1_validity_is_safe_after_a_handoff(h) needs [Faults] is [LongTimeout] {
    let faults = h.faults().expect("the case needs faults");
    let holder = h.tenure().await;
    let key = key("pushed");
    let waiter = faults.lone_client().await;
    for late in [0, 100, 250] {
        // A polling waiter gets three delayed replies before the grant, and they must not use up the TTL.
        let lock = h.lock(&waiter.tenure, &key).ttl(short_ttl(h));
        let (lease, waiting) = holder_and_waiter(&holder, h.lock(&holder, &key).ttl(LONG_TTL), lock).await;
        waiter.line.delay(Direction::Reply, Duration::from_millis(late));
        let next = pass_on(lease, waiting).await;
        for _ in 0..8 {
            assert_validity_ends_before_expiry(h, &next).await;
            tokio::time::sleep(Duration::from_millis(40)).await;
        }
        waiter.line.heal();
        let _ = next.release().await.expect("released");
    }
}

/// Renewals keep a lease beyond its TTL, without a gap.
async fn r2_a_renewed_lease_outlives_its_ttl(h) {
    let tenure = h.tenure().await;
    let key = key("renewed");
    let lease = h.lock(&tenure, &key).ttl(short_ttl(h)).acquire().await.expect("acquired");
    let start = Instant::now();
    while start.elapsed() < short_ttl(h) * 3 / 2 {
        assert!(lease.is_held(), "lost after {:?}", start.elapsed());
        assert_eq!(h.truth(&key).await, [lease.owner().to_string()]);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    assert_no_leftovers(h).await;
}

/// Without renewal, a lease lasts for at most its TTL. The loss is reported before the store expires the
/// lock.
async fn r1_expiry_without_renewal_is_reported_in_time(h) {
    let tenure = h.tenure().await;
    let key = key("unrenewed");
    let lease = acquire_with_short_ttl(h.lock(&tenure, &key).renewal(false), h.ttl()).await;
    let valid_until = lease.valid_until();
    assert_eq!(assert_loss_reported_in_time(&lease).await, LossCause::Expired);
    assert_eq!(lease.valid_until(), valid_until);
    assert_eq!(lease.remaining(), Duration::ZERO);
    assert_eq!(lease.release().await.expect("a reply"), Released::WasLost);
}

/// The loss of a deleted or replaced lock is reported within one renewal interval. The client neither
/// recreates its lock nor changes the replacement.
async fn r2_a_loss_is_reported_within_a_renewal_interval(h) {
    let tenure = h.tenure().await;
    let ttl = short_ttl(h);
    for usurped in [false, true] {
        let key = key("taken");
        let lease = h.lock(&tenure, &key).ttl(ttl).acquire().await.expect("acquired");
        if usurped {
            h.usurp(&key, LONG_TTL).await
        } else {
            h.evict(&key).await
        }
        let truth = h.truth(&key).await;
        let start = Instant::now();
        let cause = within(HANG, "the loss", lease.lost()).await;
        check_bound(start.elapsed(), ttl / 3 + Duration::from_millis(250));
        assert_eq!(cause, LossCause::Taken);
        assert!(!lease.is_held());
        assert_eq!(h.truth(&key).await, truth);
        let error = lease.extend(LONG_TTL).await.expect_err("it is lost");
        assert!(error.is_lost(), "{error}");
        assert_eq!(lease.release().await.expect("a reply"), Released::WasLost);
        assert_eq!(h.truth(&key).await, truth);
    }
}

/// After a loss, the same client can acquire the key again, and the new lease is renewed.
async fn r2_a_lost_key_can_be_acquired_again(h) {
    let tenure = h.tenure().await;
    let key = key("again");
    let lock = h.lock(&tenure, &key).ttl(short_ttl(h));
    let lost = lock.acquire().await.expect("acquired");
    h.evict(&key).await;
    within(HANG, "the loss", lost.lost()).await;
    let lease = within(HANG, "the lock", lock.acquire()).await.expect("acquired");
    assert!(lease.token() > lost.token());
    drop(lost);
    tokio::time::sleep(short_ttl(h) * 3 / 2).await;
    assert!(lease.is_held(), "the new lease was released with the lost one, or was not renewed");
    assert_eq!(h.truth(&key).await, [lease.owner().to_string()]);
}

/// Work under a lease ends with its result, or is dropped when the lease is lost.
async fn run_ends_with_the_lease(h) {
    let tenure = h.tenure().await;
    let key = key("run");
    let lease = h.lock(&tenure, &key).ttl(short_ttl(h)).acquire().await.expect("acquired");
    assert_eq!(lease.run(async { 7 }).await.expect("it ended first"), 7);
    let alive = Arc::new(());
    let guard = alive.clone();
    let work = lease.run(async move {
        let _guard = guard;
        std::future::pending::<()>().await;
    });
    let (result, ()) = tokio::join!(within(HANG, "the end of the work", work), h.evict(&key));
    let error = result.expect_err("the lease was lost");
    assert!(error.is_lost(), "{error}");
    assert_eq!(Arc::strong_count(&alive), 1, "the work still runs");
    let error = lease.run(async { 8 }).await.expect_err("it is lost already");
    assert!(error.is_lost(), "{error}");
}

/// An extension starts a new TTL immediately, but never shortens the lock.
async fn extend_starts_a_new_ttl(h) {
    let tenure = h.tenure().await;
    let key = key("extend");
    let lease = h.lock(&tenure, &key).ttl(LONG_TTL / 4).renewal(false).acquire().await.expect("acquired");
    lease.extend(LONG_TTL).await.expect("extended");
    let remaining = h.remaining(&key).await.expect("held");
    assert!(remaining > LONG_TTL - HANG, "{remaining:?}");
    assert!(lease.remaining() > LONG_TTL - LONG_TTL / 20 - HANG, "{:?}", lease.remaining());
    assert_validity_ends_before_expiry(h, &lease).await;
    lease.extend(short_ttl(h)).await.expect("extended");
    let remaining = h.remaining(&key).await.expect("held");
    assert!(remaining > LONG_TTL - HANG, "{remaining:?}");
    assert!(lease.is_held());
    assert_validity_ends_before_expiry(h, &lease).await;
}

/// Extending a lease whose lock is gone fails, and reports the loss.
async fn extend_reports_a_loss(h) {
    let tenure = h.tenure().await;
    let key = key("extend-lost");
    let lease = h.lock(&tenure, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
    h.evict(&key).await;
    let error = lease.extend(LONG_TTL).await.expect_err("the lock is gone");
    assert!(error.is_lost(), "{error}");
    within(HANG, "the loss", lease.lost()).await;
    assert_free(h, &key).await;
}

/// A lock that is handed off to a task on a blocked runtime gets its full TTL, and is still held when the
/// task resumes.
async fn r7_a_lock_is_kept_for_a_blocked_runtime(h) {
    let tenure = h.tenure().await;
    let other = h.tenure().await;
    let key = key("blocked-runtime");
    if !tenure.guarantees().fifo {
        return omit("the engine has no queue");
    }
    let held = h.lock(&other, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
    let lock = Arc::new(h.lock(&tenure, &key).ttl(LONG_TTL));
    let waiter_lock = lock.clone();
    let (block, block_signal) = oneshot::channel();
    let (resume, resume_signal) = mpsc::channel();
    let waiter = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime");
        let acquiring = runtime.spawn(async move { waiter_lock.acquire().await.expect("acquired") });
        runtime.block_on(block_signal).expect("the signal to block");
        resume_signal.recv().expect("the signal to resume");
        runtime.block_on(acquiring).expect("no panic")
    });
    eventually(HANG, "the queue position", true, || async { lock.ahead().is_some() }).await;
    block.send(()).expect("the thread is running");
    assert_eq!(held.release().await.expect("a reply"), Released::Released);
    let is_long = || async { h.remaining(&key).await.is_some_and(|remaining| remaining > LONG_TTL / 2) };
    eventually(HANG, "the full TTL", true, is_long).await;
    resume.send(()).expect("the thread is running");
    let lease = within(HANG, "the lease", waiter).await.expect("no panic");
    assert!(lease.is_held());
    assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    assert_no_leftovers(h).await;
}

/// Dropping a lease releases it.
async fn r15_drop_releases(h) {
    let tenure = h.tenure().await;
    let key = key("drop");
    let lease = h.lock(&tenure, &key).ttl(LONG_TTL).acquire().await.expect("acquired");
    drop(lease);
    eventually(HANG, "the dropped lease", Vec::<String>::new(), || h.truth(&key)).await;
    assert_no_leftovers(h).await;
}

/// Dropping everything waits for the release, so that a program that ends leaves nothing.
async fn r15_dropping_the_last_handle_waits_for_the_release(h) {
    let tenure = h.tenure().await;
    let key = key("last");
    let lock = h.lock(&tenure, &key).ttl(LONG_TTL);
    let lease = lock.acquire().await.expect("acquired");
    drop(tenure);
    drop(lock);
    assert!(lease.is_held(), "a lease is a handle too");
    let start = Instant::now();
    drop(lease);
    // The drop stops waiting after 500 ms, which a busy machine can exceed.
    if start.elapsed() < Duration::from_millis(500) {
        assert_free(h, &key).await;
        assert_no_leftovers(h).await;
    } else {
        miss_bound("the release did not end while the drop waited");
    }
}

/// Closing releases everything, notifies the holders, and rejects later requests.
async fn closing_releases_everything(h) {
    let tenure = h.tenure().await;
    let other = h.tenure().await;
    let key = key("close");
    let lock = h.lock(&tenure, &key).ttl(LONG_TTL);
    let lease = lock.acquire().await.expect("acquired");
    let foreign = h.lock(&other, format!("{key}/other")).ttl(LONG_TTL).acquire().await.expect("acquired");
    let waiter = h.lock(&tenure, foreign.key()).ttl(LONG_TTL);
    let waiting = tokio::spawn(async move { waiter.acquire().await });
    wait_until_queued(&other, foreign.key(), 1).await;
    within(HANG, "the end of `close`", tenure.close()).await.expect("closed");
    assert_eq!(within(HANG, "the loss", lease.lost()).await, LossCause::Closed);
    assert!(!lease.is_held());
    assert_free(h, &key).await;
    let error = within(HANG, "the reply", waiting).await.expect("no panic").expect_err("closed");
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    let error = lock.acquire().await.expect_err("closed");
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    release_and_assert_empty(h, foreign).await;
}

/// Two hundred leases stay renewed while others come and go.
async fn r2_leases_are_renewed_while_others_come_and_go(h) needs [Processors] {
    let tenure = h.tenure().await;
    let base = key("crowd");
    let ttl = at_least_min_ttl(tenure.guarantees(), SHORT_TTL * 2);
    // Without batches, 200 keys would need more than 100 requests per second, which a busy API server may not serve.
    let keys = if h.is_cas() { 50 } else { 200 };
    let locks = (0..keys).map(|number| h.lock(&tenure, format!("{base}/{number}")).ttl(ttl));
    let leases = try_join_all(locks.map(|lock| lock.acquire())).await;
    let leases = leases.unwrap_or_else(|error| end_after_timeout(&error));
    let stop = Arc::new(AtomicBool::new(false));
    let mut others = tokio::task::JoinSet::new();
    for number in 0..4 {
        let lock = h.lock(&tenure, format!("{base}/other-{number}")).ttl(ttl);
        let stop = stop.clone();
        others.spawn(async move {
            while !stop.load(Ordering::SeqCst) {
                let _ = lock.acquire().await?.release().await?;
            }
            Ok(())
        });
    }
    let start = Instant::now();
    let mut least_remaining = ttl;
    while start.elapsed() < ttl * 5 / 4 {
        for lease in leases.iter().step_by(10) {
            let remaining = h.remaining(lease.key()).await;
            assert_held(lease).await;
            least_remaining = least_remaining.min(remaining.expect("it is held"));
        }
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
    stop.store(true, Ordering::SeqCst);
    let cycles = others.join_all().await;
    // A missed time bound ends the case, so it must not come before the check for a loss.
    join_all(leases.iter().map(assert_held)).await;
    if least_remaining < ttl / 3 {
        end_after_miss(format!("only {least_remaining:?} were left of {ttl:?}"));
    }
    for cycles in cycles {
        cycles.unwrap_or_else(|error: tenure::Error| end_after_timeout(&error));
    }
    for lease in leases {
        assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    }
    assert_no_leftovers(h).await;
}

/// A released lease is no longer renewed: a client that holds nothing sends nothing.
async fn r2_a_released_lease_is_not_renewed(h) needs [Faults] {
    let tenure = h.tenure().await;
    let proxy = proxy(h);
    let base = key("silence");
    let mut lost = Vec::new();
    for number in 0..20 {
        let lease =
            h.lock(&tenure, format!("{base}/{number}")).ttl(short_ttl(h)).acquire().await.expect("acquired");
        if number % 2 == 0 {
            let _ = lease.release().await.expect("released");
        } else {
            h.evict(lease.key()).await;
            lost.push(lease);
        }
    }
    within(HANG, "the losses", join_all(lost.iter().map(Lease::lost))).await;
    drop(lost);
    // A lost lease is released twice (R3), at unknown times. Renewals would never pause for a whole TTL.
    let sent = || async {
        let before = proxy.requests();
        tokio::time::sleep(short_ttl(h)).await;
        proxy.requests() - before
    };
    eventually(HANG, "the requests within one TTL", 0, sent).await;
}

/// A release that races with a renewal reports no loss, and the lock does not reappear.
async fn r2_releases_race_with_renewals(h) {
    let tenure = h.tenure().await;
    let mut ttl = tenure.guarantees().shortest_term;
    while race_releases(h, &tenure, ttl).await == 0 {
        // No release was in time, so the TTL is too short for this machine.
        ttl *= 3;
    }
    assert_no_leftovers(h).await;
}

}

/// Races releases with renewals, and returns how many releases were in time.
async fn race_releases(h: &dyn Harness, tenure: &Tenure, ttl: Duration) -> usize {
    let all_rounds = 1..=rounds(60);
    // With a long minimum TTL, one round after another would take minutes.
    if tenure.guarantees().shortest_term > SHORT_TTL {
        let races = all_rounds.map(|round| async move {
            tokio::time::sleep(Duration::from_millis(50) * round).await;
            race_a_release(h, tenure, &key("race"), ttl, round).await
        });
        return join_all(races).await.into_iter().filter(|in_time| *in_time).count();
    }
    let key = key("race");
    let mut in_time = 0;
    for round in all_rounds {
        in_time += usize::from(race_a_release(h, tenure, &key, ttl, round).await);
    }
    in_time
}

/// Releases a lease just when its renewal is sent, and returns whether the release was in time.
async fn race_a_release(h: &dyn Harness, tenure: &Tenure, key: &Key, ttl: Duration, round: u32) -> bool {
    // Validity counts from before the request.
    let start = Moment::now();
    let lease = match h.lock(tenure, key).ttl(ttl).acquire().await {
        Ok(lease) => lease,
        Err(error) => {
            assert!(Moment::now().since(start) > ttl / 2, "the acquire failed without a stall: {error}");
            return false;
        }
    };
    tokio::time::sleep(ttl / 3 - Duration::from_millis(3) + Duration::from_micros(100) * round).await;
    let released = lease.release().await.expect("a reply");
    // If the machine stalled in between, the lease may rightly be lost.
    let in_time = Moment::now().since(start) < ttl * 2 / 3;
    match released {
        Released::Released => assert_free(h, key).await,
        Released::WasLost if in_time => panic!("the lease was lost in round {round}"),
        // A lost lease is released in the background.
        Released::WasLost => eventually(HANG, "a lost lease", Vec::<String>::new(), || h.truth(key)).await,
    }
    in_time
}

/// Compares the validity with the store's expiry 30 times per TTL, and extends the lease after one of these
/// rounds.
async fn check_around_an_extension(h: &dyn Harness, lease: &Lease, rounds: u32, extended_after: u32) {
    for round in 0..rounds {
        assert_validity_ends_before_expiry(h, lease).await;
        if round == extended_after {
            lease.extend(short_ttl(h) * 2).await.expect("extended");
        }
        tokio::time::sleep(short_ttl(h) / 30).await;
    }
}
