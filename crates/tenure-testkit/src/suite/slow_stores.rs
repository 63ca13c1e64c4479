//! A slow store costs no lease that it could have kept (R22).

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure::engine::{Ends, Moment};
use tenure::internals::unpoisoned::Mutex;
use tenure::{ErrorKind, Lease, Retry, Tenure};
use tenure_lab::patience::HANG;
use tenure_lab::proxy::{Direction, Proxy, Verdict};

use super::tools::clients::{assert_error, within};
use super::tools::keys::{LONG_TTL, SHORT_TTL, at_least_min_ttl, key};
use super::tools::losses::assert_loss_reported_in_time;
use super::tools::network::proxy;
use super::tools::polling::{eventually, settle};
use super::tools::runner::omit;
use super::tools::scenarios::acquire_with_short_ttl;
use crate::harness::Harness;

const TTL: Duration = Duration::from_secs(24);
/// This exceeds the default request timeout.
const SLOW_REPLY: Duration = Duration::from_millis(2500);

cases! { slow_stores:

/// Every reply takes longer than the request timeout, so the client cannot open a new connection either.
async fn r22_replies_after_the_timeout_keep_the_leases(h) needs [Faults] {
    let Some(tenure) = client(h).await else { return };
    let leases = acquire_evenly(&tenure, 8, SLOW_REPLY).await;
    proxy(h).delay(Direction::Reply, SLOW_REPLY);
    are_renewed(&leases).await;
}

/// The timeouts of a waiter and of an extension must not close the connection that the renewals need.
async fn r22_timeouts_of_other_requests_cost_no_lease(h) needs [Faults] is [Nightly] {
    let Some(tenure) = client(h).await else { return };
    let other = h.tenure().await;
    let busy = key("busy");
    let _held = other.mutex(&busy).ttl(LONG_TTL).acquire_retrying(&Retry::default()).await.expect("acquired");
    let leases = acquire_evenly(&tenure, 20, TTL / 3).await;
    let waiter = tokio::spawn(tenure.mutex(&busy).ttl(LONG_TTL).acquire());
    settle().await;
    proxy(h).delay(Direction::Reply, SLOW_REPLY);
    let error = within(HANG, "the extension", leases[19].extend(TTL)).await.expect_err("it times out");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    for _ in 0..2 {
        are_renewed(&leases).await;
    }
    waiter.abort();
}

/// The store serves 1.25 times the renewal rate, and stalls once for a sixth of the TTL.
async fn r22_the_backlog_of_a_stall_drains(h) needs [Faults] is [Nightly] {
    let Some(tenure) = client(h).await else { return };
    let leases = acquire_evenly(&tenure, 160, TTL / 3).await;
    let service_time = TTL / 3 / messages_during(proxy(h), TTL / 3).await * 4 / 5;
    let backlog = serve_in_order(proxy(h), TTL / 6, service_time);
    tokio::time::sleep(TTL).await;
    assert_all_held(&leases);
    eventually(HANG, "the backlog has drained", true, || async { backlog() < TTL / 24 }).await;
    assert_all_held(&leases);
}

/// A long request timeout must not keep the renewals on a connection that hangs.
async fn r22_hung_connections_are_replaced_before_their_timeout(h) needs [Faults] is [LongTimeout, Nightly] {
    let Some(tenure) = client(h).await else { return };
    let leases = acquire_evenly(&tenure, 20, Duration::ZERO).await;
    are_renewed(&leases).await;
    proxy(h).half_open();
    if tenure.guarantees().ends == Ends::Connection {
        assert_loss_reported_in_time(&leases[0]).await;
        return;
    }
    for _ in 0..2 {
        are_renewed(&leases).await;
    }
}

/// The error for an expired lease says why its renewals failed.
async fn r25_a_loss_names_the_last_renewal_error(h) needs [Faults] is [LongTimeout] {
    let tenure = h.tenure().await;
    let lease = acquire_with_short_ttl(
        tenure.mutex(key("cause")),
        at_least_min_ttl(tenure.guarantees(), SHORT_TTL * 2),
    )
    .await;
    proxy(h).hold(Direction::Reply, true);
    let error =
        within(HANG, "the loss", lease.run(std::future::pending::<()>())).await.expect_err("it expires");
    assert_error(&error, ErrorKind::Lost, "last renewal error: ");
    proxy(h).heal();
}

}

/// Returns a client, or omits the case if the engine is another crate's.
async fn client(h: &dyn Harness) -> Option<Tenure> {
    if is_built_in(h) { Some(h.tenure().await) } else { None }
}

/// Omits the case unless the engine is a built-in one.
pub(super) fn is_built_in(h: &dyn Harness) -> bool {
    let engines =
        ["redis", "cluster", "redlock", "postgres", "postgres-session", "mysql", "etcd", "zookeeper"];
    let is_built_in = h.is_cas() || engines.contains(&h.guarantees().engine);
    if !is_built_in {
        omit("only the built-in engines wait for a renewal beyond the request timeout");
    }
    is_built_in
}

/// Acquires leases at even intervals, so that their renewals are due at different times.
async fn acquire_evenly(tenure: &Tenure, count: u32, over: Duration) -> Vec<Lease> {
    let acquires = (0..count).map(|number| async move {
        tokio::time::sleep(over / count * number).await;
        tenure.mutex(key("slow")).ttl(TTL).acquire_retrying(&Retry::default()).await.expect("acquired")
    });
    join_all(acquires).await
}

#[track_caller]
fn assert_all_held(leases: &[Lease]) {
    let lost = leases.iter().filter(|lease| !lease.is_held()).count();
    assert_eq!(lost, 0, "{lost} of {} leases were lost", leases.len());
}

/// Waits until each lease has been extended by a renewal that was sent after this call.
async fn are_renewed(leases: &[Lease]) {
    let target = Moment::now() + (TTL - tenure::engine::drift(TTL));
    while leases.iter().any(|lease| lease.valid_until() <= target) {
        tokio::time::sleep(Duration::from_millis(100)).await;
        assert_all_held(leases);
    }
}

/// Counts all messages to the store, including those that only maintain a connection.
async fn messages_during(proxy: &Proxy, duration: Duration) -> u32 {
    let count = Arc::new(AtomicU32::new(0));
    let counter = count.clone();
    proxy.rule(move |message| {
        counter.fetch_add(u32::from(message.direction == Direction::Request), Ordering::Relaxed);
        Verdict::Pass
    });
    tokio::time::sleep(duration).await;
    count.load(Ordering::Relaxed)
}

/// Lets one message reach the store per `service_time`, after a stall. A message uses its time even if its client has
/// given up. Returns a function that tells how long a new message would wait.
fn serve_in_order(proxy: &Proxy, stall: Duration, service_time: Duration) -> impl Fn() -> Duration {
    let busy_until = Arc::new(Mutex::new(Instant::now() + stall));
    let for_rule = busy_until.clone();
    proxy.rule(move |message| {
        if message.direction == Direction::Reply {
            return Verdict::Pass;
        }
        let now = Instant::now();
        let mut busy_until = for_rule.lock();
        *busy_until = busy_until.max(now) + service_time;
        Verdict::Delay(*busy_until - now)
    });
    move || busy_until.lock().duration_since(Instant::now())
}
