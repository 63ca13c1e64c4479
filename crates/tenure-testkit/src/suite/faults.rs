//! The effect of broken connections and servers on holders, waiters, and requests with an unknown outcome.
//!
//! Network faults come from the harness's proxy, and the harness pauses or restarts the server. If an engine
//! ties a lock to its connection ([`Ends::Connection`]), a broken connection must be reported as a loss. On
//! every other engine, the lease must survive it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tenure::engine::{Ends, Moment};
use tenure::{ErrorKind, LossCause, Outage, Policy, Released, Retry, Tenure};
use tenure_lab::patience::{HANG, check_bound, figures_count, rounds};
use tenure_lab::proxy::{Direction, Verdict};
use tenure_lab::server::Data;

use super::tools::assertions::{
    assert_first_request_unanswered, assert_free, assert_no_leftovers, assert_stays_empty, assert_unknown,
    assert_validity_ends_before_expiry, release_and_assert_empty,
};
use super::tools::clients::{acquiring, grows, within};
use super::tools::keys::{LONG_TTL, SHORT_TTL, at_least_min_ttl, key, short_ttl};
use super::tools::losses::{Notification, assert_loss_reported_in_time};
use super::tools::network::{client_for_slow_server, intercept_reply, proxy};
use super::tools::polling::{eventually, settle};
use super::tools::runner::end_after_timeout;
use super::tools::scenarios::{acquire_with_short_ttl, holder_and_waiter};
use crate::harness::Harness;

cases! { faults:

/// A lease survives a cut connection. If the lock ends with its connection, the loss is reported immediately
/// instead.
async fn a_lease_survives_a_cut_connection(h) needs [Faults] {
    let tenure = h.tenure().await;
    let key = key("cut");
    if tenure.guarantees().ends == Ends::Connection {
        return assert_cut_is_immediate_loss(h, &tenure, Duration::ZERO).await;
    }
    let lease = tenure.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    for _ in 0..5 {
        proxy(h).cut();
        // The renewer extends it over a new connection.
        let is_extended = || async { lease.extend(LONG_TTL).await.is_ok() };
        eventually(HANG, "a renewal", true, is_extended).await;
        assert!(lease.is_held());
        assert_eq!(h.truth(&key).await, [lease.owner().to_string()]);
    }
    assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    assert_no_leftovers(h).await;
}

/// After a cut the next request works, without an error for the user.
async fn a_cut_connection_is_reopened(h) needs [Faults] {
    let tenure = h.tenure().await;
    let base = key("reopened");
    for number in 0..rounds(20) {
        proxy(h).cut();
        if number % 2 == 0 {
            settle().await;
        }
        let lock = tenure.mutex(format!("{base}/{number}")).ttl(LONG_TTL);
        let lease = within(HANG, "the lock", lock.acquire()).await.expect("acquired");
        proxy(h).cut();
        if let Err(error) = lease.release().await {
            // Whether the release got through before the cut is unknown; it is carried out in any case.
            assert_unknown(&error);
        }
    }
    assert_no_leftovers(h).await;
}

/// A client of a distant server keeps its lease after a cut, although reconnecting takes many slow round
/// trips. If the lock ends with its connection, the loss is reported immediately instead.
async fn a_lease_survives_a_slow_reconnect(h) needs [Faults] {
    let tenure = client_for_slow_server(h).await;
    let key = key("distant");
    if tenure.guarantees().ends == Ends::Connection {
        return assert_cut_is_immediate_loss(h, &tenure, Duration::from_millis(100)).await;
    }
    let ttl = at_least_min_ttl(tenure.guarantees(), Duration::from_secs(6));
    let lease = tenure.mutex(&key).ttl(ttl).acquire().await.expect("acquired");
    proxy(h).delay(Direction::Request, Duration::from_millis(100));
    proxy(h).delay(Direction::Reply, Duration::from_millis(100));
    proxy(h).cut();
    tokio::time::sleep(ttl * 4 / 3).await;
    assert!(lease.is_held());
    assert_eq!(h.truth(&key).await, [lease.owner().to_string()]);
    proxy(h).heal();
    let _ = lease.release().await;
    assert_no_leftovers(h).await;
}

/// When a connection becomes half-open, a long lease is renewed over a new one, and a short lease is either
/// renewed or reported lost. If locks end with their connection, both are reported lost.
async fn a_lease_survives_a_half_open_connection(h) needs [Faults] {
    let tenure = h.tenure().await;
    let key = key("half-open");
    let ttl = at_least_min_ttl(tenure.guarantees(), Duration::from_secs(6));
    let lease = tenure.mutex(&key).ttl(ttl).acquire().await.expect("acquired");
    // This TTL is below the request timeout if the engine allows that, so a reconnect can come too late.
    let short = acquire_with_short_ttl(tenure.mutex(format!("{key}/short")), one_second(&tenure)).await;
    // A cluster opens the connection for renewals late; one that is opened after the fault would be spared.
    let granted = short.valid_until();
    eventually(HANG, "a first renewal", true, || async { !short.is_held() || short.valid_until() > granted })
        .await;
    proxy(h).half_open();
    // The lease is reported lost, or kept over another connection.
    let valid_until = short.valid_until();
    eventually(HANG, "a loss or a renewal", true, || async {
        !short.is_held() || short.valid_until() > valid_until
    })
    .await;
    if short.is_held() {
        assert_validity_ends_before_expiry(h, &short).await;
    }
    if tenure.guarantees().ends == Ends::Connection {
        assert_loss_reported_in_time(&lease).await;
        drop((short, lease));
        let next =
            within(HANG, "the lock", tenure.mutex(&key).ttl(LONG_TTL).acquire()).await.expect("acquired");
        return release_and_assert_empty(h, next).await;
    }
    let start = Instant::now();
    while start.elapsed() < ttl * 7 / 6 {
        assert_validity_ends_before_expiry(h, &lease).await;
        tokio::time::sleep(Duration::from_millis(150)).await;
    }
    assert!(lease.is_held(), "the client had enough time to reconnect");
    let _ = lease.release().await.expect("released");
    drop(short);
    assert_no_leftovers(h).await;
}

/// If the server pauses for less than the TTL, the holder keeps its lease and the waiter keeps waiting.
async fn a_lease_survives_a_pause_shorter_than_its_ttl(h) needs [Faults] is [Disruptive] {
    let faults = h.faults().expect("the case needs faults");
    let tenure = h.tenure().await;
    let key = key("short-freeze");
    let held = tenure.mutex(&key).ttl(at_least_min_ttl(tenure.guarantees(), SHORT_TTL * 2));
    let awaited = h.tenure().await.mutex(&key).ttl(LONG_TTL);
    let (lease, waiting) = holder_and_waiter(&tenure, held, awaited).await;
    for _ in 0..3 {
        faults.pause().await;
        tokio::time::sleep(Duration::from_millis(1200)).await;
        faults.resume().await;
        tokio::time::sleep(Duration::from_millis(600)).await;
        assert!(lease.is_held() && !waiting.is_finished());
        assert_validity_ends_before_expiry(h, &lease).await;
    }
    assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    let _ = within(HANG, "the lock", waiting).await.expect("no panic").release().await.expect("released");
    assert_no_leftovers(h).await;
}

/// If the server pauses for longer than the TTL, the loss is reported in time. The lock is not restored when
/// the server resumes.
async fn a_pause_longer_than_the_ttl_is_reported_as_a_loss(h) needs [Faults] is [Disruptive] {
    let faults = h.faults().expect("the case needs faults");
    let tenure = h.tenure().await;
    let key = key("long-freeze");
    let lease = acquire_with_short_ttl(tenure.mutex(&key), one_second(&tenure)).await;
    faults.pause().await;
    assert_loss_reported_in_time(&lease).await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    faults.resume().await;
    let next =
        within(HANG, "the lock", tenure.mutex(&key).ttl(short_ttl(h)).acquire()).await.expect("acquired");
    assert!(next.token() > lease.token());
    drop(lease);
    tokio::time::sleep(short_ttl(h) / 2).await;
    assert!(next.is_held());
    release_and_assert_empty(h, next).await;
}

/// An acquire on a paused server fails with an error that says whether it may have taken effect. It leaves
/// nothing behind.
async fn r3_acquiring_from_a_frozen_server_leaves_nothing(h) needs [Faults] is [Disruptive] {
    let faults = h.faults().expect("the case needs faults");
    let tenure = h.tenure().await;
    let key = key("frozen");
    let lock = tenure.mutex(&key).ttl(LONG_TTL);
    for attempts_left in (0..5).rev() {
        // The connection is used first, because a client that is still probing it sends no acquire request.
        let _ = lock.acquire().await.expect("acquired").release().await.expect("released");
        let last_used = Instant::now();
        faults.pause().await;
        let start = Instant::now();
        let error = lock.acquire().await.expect_err("the server is frozen");
        check_bound(start.elapsed(), Duration::from_secs(6));
        faults.resume().await;
        assert_stays_empty(h).await;
        // On a busy machine, pausing can take so long that the client probes the connection again.
        let was_idle = start - last_used >= Duration::from_millis(250);
        let was_unsent = !h.is_cas() && !error.may_have_taken_effect();
        if !(was_idle && was_unsent) || attempts_left == 0 {
            return assert_first_request_unanswered(h, &error);
        }
    }
}

/// The URL's timeout applies to a request, and to one that is queued behind it. Redlock is excluded, because
/// a vote has a separate timeout.
async fn a_longer_request_timeout_is_honored(h) needs [Faults, Queue] is [LongTimeout] {
    let tenure = h.tenure().await;
    let mut requests = Vec::new();
    proxy(h).hold(Direction::Reply, true);
    for pause in [100, 2200] {
        requests.push(acquiring(tenure.mutex(key("long-timeout")).ttl(LONG_TTL)));
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    proxy(h).hold(Direction::Reply, false);
    for request in requests {
        let lease = within(HANG, "the lock", request).await.expect("no panic");
        assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    }
}

/// Requests that first need a session or a directory fail together. If they tried in sequence, the last one
/// would wait for all the timeouts.
async fn concurrent_requests_to_a_paused_server_fail_together(h) needs [Faults] is [Disruptive] {
    let faults = h.faults().expect("the case needs faults");
    let tenure = h.tenure().await;
    let base = key("together");
    faults.pause().await;
    let requests = (0..100).map(|number| {
        let lock = tenure.mutex(format!("{base}/deep/below/{number}"));
        // The client already has a session for the default TTL.
        async move { if number % 2 == 0 { lock.ttl(LONG_TTL) } else { lock }.acquire().await }
    });
    for reply in within(HANG, "all replies", futures_util::future::join_all(requests)).await {
        assert_eq!(reply.expect_err("the server is frozen").kind(), ErrorKind::Unavailable);
    }
    faults.resume().await;
    assert_stays_empty(h).await;
}

/// Every request fails in time, even when the socket buffers of a paused server are full.
async fn requests_time_out_when_socket_buffers_are_full(h) needs [Faults, Processors] is [Disruptive] {
    let faults = h.faults().expect("the case needs faults");
    let tenure = h.tenure().await;
    let base = key("buffers");
    faults.pause().await;
    // Together the values exceed the buffers, but one batch still fits into the buffer of a TLS session.
    let value = vec![b'x'; 1000];
    // If servers vote, each request goes to several of them, and the backlog of undos delays the first
    // attempts.
    let attempts = if h.guarantees().fifo { 3 } else { 10 };
    let requests: Vec<_> = (0..5_000)
        .map(|number| {
            let lock = tenure.mutex(format!("{base}/{number}")).ttl(LONG_TTL).value(&value);
            tokio::spawn(async move { lock.try_acquire().await })
        })
        .collect();
    for request in requests {
        let reply = within(HANG, "a reply", request).await.expect("no panic");
        assert_eq!(reply.expect_err("the server is frozen").kind(), ErrorKind::Unavailable);
    }
    faults.resume().await;
    if !figures_count() {
        // Whether a request is answered in time behind 5,000 undos depends on the machine's speed.
        assert_stays_empty(h).await;
    }
    let lock = tenure.mutex(&base).ttl(LONG_TTL);
    let retry = Retry::new(attempts, Duration::from_millis(50));
    let lease = within(HANG * 2, "the lock", lock.acquire_retrying(&retry)).await;
    let lease = lease.unwrap_or_else(|error| end_after_timeout(&error));
    let _ = lease.release().await.unwrap_or_else(|error| end_after_timeout(&error));
    assert_stays_empty(h).await;
}

/// A cancelled acquire leaves nothing, though its request is carried out later.
async fn r3_cancelled_acquire_leaves_nothing(h) needs [Faults] is [Disruptive] {
    let faults = h.faults().expect("the case needs faults");
    let tenure = h.tenure().await;
    let key = key("cancelled");
    for wait in [0, 20, 100] {
        faults.pause().await;
        let task = acquiring(tenure.mutex(&key).ttl(LONG_TTL));
        tokio::time::sleep(Duration::from_millis(wait)).await;
        task.abort();
        tokio::time::sleep(Duration::from_millis(50)).await;
        // A pause is not immediate. The server may have granted the lock, and the task's result would keep
        // the lease.
        drop(task);
        faults.resume().await;
        assert_stays_empty(h).await;
    }
}

/// An acquire request whose reply is lost is undone.
async fn r3_an_acquire_whose_reply_is_lost_is_undone(h) needs [Faults, Words] {
    for verdict in [Verdict::Mute, Verdict::Cut] {
        for nth in 0..3 {
            let tenure = h.tenure().await;
            let key = key("swallowed");
            intercept_reply(h, &key, nth, verdict);
            let result = within(HANG, "a reply", tenure.mutex(&key).ttl(LONG_TTL).acquire()).await;
            proxy(h).clear_rule();
            match result {
                Ok(lease) => {
                    assert_eq!(h.truth(&key).await, [lease.owner().to_string()]);
                    let _ = lease.release().await.expect("released");
                }
                Err(error) if nth == 0 => assert_first_request_unanswered(h, &error),
                Err(error) => assert_unknown(&error),
            }
            eventually(HANG, "the acquire request without a reply", Vec::<String>::new(), || h.leftovers())
                .await;
            tenure.close().await.expect("closed");
        }
    }
}

/// After a partition, TCP can deliver an acquire request long after its undo has been answered.
async fn r3_an_acquire_that_arrives_after_its_undo_is_undone_again(h) needs [Faults] is [Nightly] {
    let tenure = h.tenure().await;
    let key = key("retransmitted");
    let lock = tenure.mutex(&key).ttl(LONG_TTL);
    let _ = lock.acquire().await.expect("acquired").release().await.expect("released");
    let stall = proxy(h).stall(Direction::Request, |_| true);
    let error = lock.try_acquire().await.expect_err("the request is held");
    stall.stop_choosing();
    assert!(error.is_unavailable(), "{error}");
    tokio::time::sleep(Duration::from_secs(13)).await;
    stall.deliver().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let began = Instant::now();
    eventually(HANG, "the late acquire request", Vec::<String>::new(), || h.truth(&key)).await;
    check_bound(began.elapsed(), Duration::from_secs(30));
}

/// A release whose reply never comes is still carried out, and returns success or an unknown outcome.
async fn a_release_whose_reply_is_lost_takes_effect(h) needs [Faults, Words] {
    for verdict in [Verdict::Mute, Verdict::Cut] {
        let tenure = h.tenure().await;
        let key = key("release");
        let lease = tenure.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
        intercept_reply(h, &key, 0, verdict);
        if let Err(error) = within(HANG, "a reply", lease.release()).await {
            assert_unknown(&error);
        }
        proxy(h).clear_rule();
        eventually(HANG, "the release", Vec::<String>::new(), || h.leftovers()).await;
        tenure.close().await.expect("closed");
    }
}

/// A release that cannot be sent is tried again in the background.
async fn a_release_is_tried_again(h) needs [Faults] {
    let tenure = h.tenure().await;
    let key = key("later");
    let lease = tenure.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    proxy(h).refuse(true);
    proxy(h).cut();
    if let Ok(released) = within(HANG, "a reply", lease.release()).await {
        panic!("no server can have answered {released:?}");
    }
    proxy(h).heal();
    eventually(HANG, "the release", Vec::<String>::new(), || h.leftovers()).await;
}

/// A renewal that arrives after the release brings nothing back and reports no loss.
async fn r2_a_delayed_renewal_does_not_undo_a_release(h) needs [Faults, Words] is [LongTimeout] {
    for _ in 0..3 {
        let tenure = h.tenure().await;
        let key = key("delayed");
        let lease = tenure.mutex(&key).ttl(short_ttl(h)).acquire().await.expect("acquired");
        let seen = Arc::new(AtomicBool::new(false));
        let name = key.clone();
        let for_rule = seen.clone();
        proxy(h).rule(move |message| {
            let renewal = message.direction == Direction::Request && message.holds(name.as_str());
            if renewal && !for_rule.swap(true, Ordering::SeqCst) {
                return Verdict::Delay(Duration::from_millis(300));
            }
            Verdict::Pass
        });
        eventually(HANG, "a renewal", true, || async { seen.load(Ordering::SeqCst) }).await;
        assert_eq!(lease.release().await.expect("a reply"), Released::Released);
        assert_free(h, &key).await;
        tokio::time::sleep(Duration::from_millis(400)).await;
        assert_free(h, &key).await;
        assert_no_leftovers(h).await;
        proxy(h).heal();
    }
}

/// A grant whose reply is late is either released, or used only for the rest of its TTL.
async fn r1_a_late_grant_is_not_used_beyond_its_ttl(h) needs [Faults] is [LongTimeout] {
    let tenure = h.tenure().await;
    let key = key("late-grant");
    let ttl = one_second(&tenure);
    for late in [ttl * 2 / 5, ttl * 6 / 5] {
        proxy(h).hold(Direction::Reply, true);
        let lock = tenure.mutex(&key).ttl(ttl).renewal(false);
        let task = tokio::spawn(async move { lock.acquire().await });
        tokio::time::sleep(late).await;
        let replied = Moment::now();
        proxy(h).hold(Direction::Reply, false);
        match task.await.expect("no panic") {
            Ok(lease) => {
                assert!(lease.valid_until() > replied, "it had expired before its reply came: {lease:?}");
                // A stall may have used up the rest of the TTL in the meantime.
                let is_ending = || lease.valid_until().since(Moment::now()) < ttl / 2;
                assert!(lease.is_held() || is_ending(), "{lease:?}");
                assert_validity_ends_before_expiry(h, &lease).await;
                let _ = lease.release().await.expect("released");
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}"),
        }
        assert_no_leftovers(h).await;
    }
}

/// If the server restarts without its data, the holder is notified and tokens keep increasing.
async fn r6_tokens_grow_across_restart_empty(h) needs [Faults] is [Disruptive] {
    check_restart(h, "empty", Data::Dropped).await;
}

/// If the server restarts with its data, tokens keep increasing.
async fn r6_tokens_grow_across_restart_with_data(h) needs [Faults] is [Disruptive] {
    check_restart(h, "data", Data::Kept).await;
}

/// A long lease survives a restart that keeps the data. If the lock ends with its connection, the loss is
/// reported instead. In both cases the waiter gets the key.
async fn a_restart_with_data_keeps_holders_and_waiters(h) needs [Faults] is [Disruptive] {
    let faults = h.faults().expect("the case needs faults");
    let key = key("restart");
    let holder = h.tenure().await;
    let waiter = h.tenure().await;
    // The waiter must outlast the restart. Without a policy, it would fail after 5 s.
    let outage_tolerant =
        waiter.mutex(&key).ttl(LONG_TTL).policy(Policy::new().outage(Outage::Wait(LONG_TTL)));
    let (lease, waiting) =
        holder_and_waiter(&holder, holder.mutex(&key).ttl(LONG_TTL), outage_tolerant).await;
    if holder.guarantees().ends == Ends::Connection {
        let (loss, ()) = tokio::join!(within(HANG, "the loss", lease.lost()), faults.restart(Data::Kept));
        assert_eq!(loss, LossCause::Taken);
        let next = within(HANG, "the lock", waiting).await.expect("no panic");
        assert!(next.token() > lease.token());
        return release_and_assert_empty(h, next).await;
    }
    faults.restart(Data::Kept).await;
    eventually(HANG, "a renewal after the restart", true, || async { lease.extend(LONG_TTL).await.is_ok() })
        .await;
    assert!(lease.is_held());
    assert_eq!(h.truth(&key).await, [lease.owner().to_string()]);
    assert!(!waiting.is_finished());
    assert_eq!(lease.release().await.expect("a reply"), Released::Released);
    let _ = within(HANG, "the lock", waiting).await.expect("no panic").release().await.expect("released");
    assert_no_leftovers(h).await;
}

/// Holders and waiters survive when the server kills their connections, even during a release. If the lock
/// ends with its connection, the loss is reported immediately and the waiter gets the key.
async fn holders_and_waiters_survive_killed_connections(h) needs [Faults] {
    let faults = h.faults().expect("the case needs faults");
    let holder = h.tenure().await;
    let waiter = h.tenure().await;
    let key = key("kill");
    for round in 0..2 {
        let held = holder.mutex(&key).ttl(short_ttl(h));
        let awaited = waiter.mutex(&key).ttl(short_ttl(h));
        let (lease, waiting) = holder_and_waiter(&holder, held, awaited).await;
        if holder.guarantees().ends == Ends::Connection {
            let start = Instant::now();
            faults.kill_connections().await;
            assert_eq!(within(HANG, "the loss", lease.lost()).await, LossCause::Taken);
            check_bound(start.elapsed(), Duration::from_millis(250));
            let next = within(HANG, "the lock", waiting).await.expect("no panic");
            assert!(next.token() > lease.token());
            let _ = next.release().await.expect("released");
            continue;
        }
        for _ in 0..3 {
            faults.kill_connections().await;
            tokio::time::sleep(Duration::from_millis(700)).await;
            assert!(lease.is_held() && !waiting.is_finished(), "round {round}");
        }
        faults.kill_connections().await;
        assert_eq!(lease.release().await.expect("a reply"), Released::Released, "round {round}");
        let released = Instant::now();
        let next = within(HANG, "the lock", waiting).await.expect("no panic");
        check_bound(released.elapsed(), Duration::from_secs(5));
        assert_eq!(h.truth(&key).await, [next.owner().to_string()]);
        let _ = next.release().await.expect("released");
    }
    assert_no_leftovers(h).await;
}

/// An acquire fails promptly while the server is down, and succeeds when it is back.
async fn an_unavailable_server_is_reported_promptly(h) needs [Faults] {
    let tenure = h.tenure().await;
    let key = key("down");
    proxy(h).refuse(true);
    proxy(h).cut();
    let lock = tenure.mutex(&key).ttl(LONG_TTL);
    for _ in 0..2 {
        let start = Instant::now();
        let error = lock.acquire().await.expect_err("it is down");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        check_bound(start.elapsed(), Duration::from_secs(6));
    }
    proxy(h).heal();
    eventually(HANG, "the lock", true, || async {
        lock.try_acquire().await.is_ok_and(|lease| lease.is_some())
    })
    .await;
    assert_no_leftovers(h).await;
}

}

/// Returns a TTL of one second, or the engine's minimum if that is longer.
fn one_second(tenure: &Tenure) -> Duration {
    at_least_min_ttl(tenure.guarantees(), Duration::from_secs(1))
}

/// Asserts that a cut ends the connection's locks, and that the loss is reported long before the next
/// renewal. The key can then be acquired again, with a greater token.
async fn assert_cut_is_immediate_loss(h: &dyn Harness, tenure: &Tenure, latency: Duration) {
    let lock = tenure.mutex(key("bound")).ttl(LONG_TTL);
    let mut last = None;
    for direction in [Direction::Request, Direction::Reply] {
        proxy(h).delay(direction, latency);
    }
    for _ in 0..5 {
        let lease = within(HANG, "the lock", lock.acquire()).await.expect("acquired");
        grows(&mut last, &lease);
        let start = Instant::now();
        proxy(h).cut();
        assert_eq!(within(HANG, "the loss", lease.lost()).await, LossCause::Taken);
        check_bound(start.elapsed(), Duration::from_millis(250));
        assert!(!lease.is_held());
        eventually(HANG, "the lock of a cut connection", Vec::<String>::new(), || h.truth(lease.key())).await;
    }
    proxy(h).heal();
    assert_no_leftovers(h).await;
}

/// Restarts the server between two leases. The first must be kept or reported lost, and the token must
/// increase.
async fn check_restart(h: &dyn Harness, name: &str, data: Data) {
    let faults = h.faults().expect("the case needs faults");
    let tenure = h.tenure().await;
    let other = h.tenure().await;
    let key = key(name);
    // A server that has just started replies late at first, so the TTL must not be shorter.
    let ttl = at_least_min_ttl(tenure.guarantees(), SHORT_TTL * 2);
    let lock = |client: &Tenure| client.mutex(&key).ttl(ttl);
    let mut last = None;
    for round in 0..2 {
        let lease = within(HANG, "the lock", lock(&tenure).acquire()).await.expect("acquired");
        grows(&mut last, &lease);
        // Some servers take longer than the TTL to start, so a separate task waits for the loss.
        let lease = Arc::new(lease);
        let watched = lease.clone();
        let watch = tokio::spawn(async move { Notification::receive(&watched).await });
        faults.restart(data).await;
        if watch.is_finished() || h.truth(&key).await.is_empty() {
            within(HANG, "the loss", watch).await.expect("no panic").assert_in_time(ttl);
        } else {
            watch.abort();
            let _ = watch.await;
        }
        drop(lease);
        // The next client has connected after the restart in one round, and before it in the other.
        let next = if round % 2 == 0 { h.tenure().await } else { other.clone() };
        let lease = within(HANG, "the lock", lock(&next).acquire()).await.expect("acquired");
        grows(&mut last, &lease);
        let _ = lease.release().await.expect("released");
    }
    assert_no_leftovers(h).await;
}
