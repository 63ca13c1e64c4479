//! How callers wait for a rate limit. The test kit tests the arithmetic on every engine.

mod middleware;

use std::time::Duration;

use futures_util::future::join_all;
use tenure::testing::Store;
use tenure::{ErrorKind, Outage, Policy, RateLimit, Tenure};
use tokio::time::{Instant, sleep, timeout};

use crate::scripted::{Call, Fault, Scripted};
use crate::support::{another, assert_error, client, ms, settle, two_clients};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

fn ten_per_second(tenure: &Tenure) -> RateLimit {
    tenure.rate_limit("k", 10, SECOND)
}

/// Returns the milliseconds after which the units were granted.
async fn waited(limit: &RateLimit, cost: u32, begun: Instant) -> u128 {
    limit.take(cost).await.unwrap();
    begun.elapsed().as_millis()
}

#[tokio::test(start_paused = true)]
async fn a_wrong_setting_is_rejected_without_a_request() {
    let store = Store::new();
    let tenure = store.client();
    store.set_available(false);
    for (limit, cost, part) in [
        (tenure.rate_limit("", 1, SECOND), 1, "key"),
        (tenure.rate_limit("k", 0, SECOND), 1, "greater than zero"),
        (tenure.rate_limit("k", 1, Duration::ZERO), 1, "greater than zero"),
        (tenure.rate_limit("k", u64::MAX, SECOND), 1, "at most 1,000,000 per second"),
        (tenure.rate_limit("k", 1, Duration::MAX), 1, "52 days"),
        (tenure.rate_limit("k", 1, DAY).burst(53), 1, "52 days"),
        (ten_per_second(&tenure).burst(0), 1, "the burst must be"),
        (ten_per_second(&tenure), 0, "the cost must be"),
        (ten_per_second(&tenure).burst(5), 6, "must not exceed the burst"),
    ] {
        assert_error(&limit.try_take(cost).await.unwrap_err(), ErrorKind::Invalid, part);
        assert_error(&limit.take(cost).await.unwrap_err(), ErrorKind::Invalid, part);
    }
}

#[tokio::test(start_paused = true)]
async fn waiters_are_served_in_order_and_at_the_rate() {
    let (tenure, _) = client();
    let limit = ten_per_second(&tenure).burst(3);
    let begun = Instant::now();
    let waits = join_all([3, 1, 3, 1, 2].map(|cost| waited(&limit, cost, begun))).await;
    assert_eq!(waits, [0, 100, 400, 500, 700]);
}

#[tokio::test(start_paused = true)]
async fn waiters_keep_their_order_on_a_distant_store() {
    for (count, gap_ms) in [(10, 4), (50, 4), (50, 1), (100, 3), (200, 4)] {
        let (tenure, engine) = Scripted::client(&client().1);
        for _ in 0..100 {
            engine.next(Call::RateLimit, Fault::Distance(ms(5)));
        }
        let limit = tenure.rate_limit("k", count, SECOND);
        let begun = Instant::now();
        let times = join_all((0..30).map(async |number| {
            sleep(ms(gap_ms) * number).await;
            waited(&limit, 1, begun).await
        }))
        .await;
        assert!(times.is_sorted(), "{count} per second: {times:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_with_many_waiters_does_not_starve_another() {
    let (busy, other, _) = two_clients();
    let limit = ten_per_second(&busy);
    let begun = Instant::now();
    tokio::spawn(async move { join_all((0..1000).map(|_| waited(&limit, 1, begun))).await });
    sleep(ms(1050)).await;
    assert!(waited(&ten_per_second(&other), 1, Instant::now()).await <= 300);
}

#[tokio::test(start_paused = true)]
async fn callers_who_give_up_waste_almost_nothing() {
    let (tenure, _) = client();
    let mut callers = Vec::new();
    for _ in 0..1200 {
        let limit = ten_per_second(&tenure);
        callers.push(tokio::spawn(async move { timeout(ms(2000), limit.take(1)).await.is_ok() }));
        sleep(ms(50)).await;
    }
    let served = join_all(callers).await.into_iter().filter(|served| *served.as_ref().unwrap()).count();
    assert!((600..=621).contains(&served), "{served} were served in 62 s");
}

#[tokio::test(start_paused = true)]
async fn a_wait_that_cannot_succeed_ends_immediately_and_takes_nothing() {
    let (tenure, _) = client();
    let limit = ten_per_second(&tenure);
    let begun = Instant::now();
    limit.take_within(1, Duration::ZERO).await.unwrap();
    assert_error(&limit.take_within(1, ms(99)).await.unwrap_err(), ErrorKind::TimedOut, "within 99ms");
    assert_eq!(begun.elapsed(), Duration::ZERO);
    limit.take_within(1, Duration::MAX).await.unwrap();
    assert_eq!(begun.elapsed(), ms(100));
}

#[tokio::test(start_paused = true)]
async fn a_waiter_needs_no_store_once_it_has_its_reservation() {
    let store = Store::new();
    let limit = store.client().rate_limit("k", 1, SECOND * 60);
    limit.take(1).await.unwrap();
    let begun = Instant::now();
    let waiter = tokio::spawn(async move { waited(&limit, 1, begun).await });
    settle().await;
    store.set_available(false);
    assert!((59_000..=60_001).contains(&waiter.await.unwrap()));
}

#[tokio::test(start_paused = true)]
async fn a_wait_may_be_longer_than_the_store_reserves() {
    let (tenure, _) = client();
    let limit = tenure.rate_limit("k", 1, DAY * 3 / 2);
    limit.take(1).await.unwrap();
    assert_eq!(waited(&limit, 1, Instant::now()).await, (DAY * 3 / 2).as_millis());
}

#[tokio::test(start_paused = true)]
async fn a_distant_waiter_who_gives_up_delays_nobody() {
    let (tenure, _) = client();
    let limit = tenure.rate_limit("k", 24, DAY).burst(100);
    limit.take(100).await.unwrap();
    let begun = Instant::now();
    timeout(SECOND, limit.take(100)).await.unwrap_err();
    assert_eq!(waited(&limit, 1, begun).await, 3_600_000);
}

#[tokio::test(start_paused = true)]
async fn a_later_waiter_inherits_a_reservation() {
    let (tenure, _) = client();
    let limit = tenure.rate_limit("k", 1, SECOND * 10);
    limit.take(1).await.unwrap();
    timeout(SECOND, limit.take(1)).await.unwrap_err();
    limit.take_within(1, SECOND * 12).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_wait_does_not_outlast_the_reset_of_another_client() {
    for wait in [Duration::ZERO, DAY] {
        let (one, other, _) = two_clients();
        let [limit, others] = [one, other].map(|tenure| tenure.rate_limit("k", 1, SECOND).burst(100));
        limit.take(100).await.unwrap();
        timeout(SECOND, limit.take(100)).await.unwrap_err();
        others.reset().await.unwrap();
        let begun = Instant::now();
        limit.take_within(100, wait).await.unwrap();
        assert_eq!(waited(&limit, 1, begun).await, 1000);
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_short_waits_get_all_free_units() {
    let (tenure, _) = client();
    let limit = tenure.rate_limit("k", 1, SECOND).burst(600);
    let waits = join_all((0..700).map(|_| limit.take_within(1, Duration::ZERO))).await;
    assert_eq!(waits.iter().filter(|wait| wait.is_ok()).count(), 600);
}

#[test]
fn the_caller_needs_no_timers() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    runtime.block_on(async {
        let limit = ten_per_second(&tenure::connect("memory:").await.unwrap());
        for _ in 0..3 {
            limit.take_within(1, DAY).await.unwrap();
        }
    });
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_ends_every_wait() {
    let (tenure, memory) = client();
    let limit = tenure.rate_limit("k", 1, DAY);
    limit.take(1).await.unwrap();
    let waiters = tokio::spawn(async move { join_all((0..3).map(|_| limit.take(1))).await });
    settle().await;
    tenure.close().await.unwrap();
    for result in timeout(SECOND, waiters).await.unwrap().unwrap() {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Closed);
    }
    assert!(!another(&memory, 2).rate_limit("k", 1, DAY).try_take(1).await.unwrap().is_allowed());
}

#[tokio::test(start_paused = true)]
async fn the_policy_decides_during_an_outage_and_only_then() {
    let store = Store::new();
    let limit = store.client().rate_limit("k", 1, DAY).burst(2);
    let with = |outage| limit.clone().policy(Policy::new().outage(outage));
    store.set_available(false);
    assert_eq!(limit.try_take(1).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(limit.take(1).await.unwrap_err().kind(), ErrorKind::Unavailable);
    let open = with(Outage::RunWithoutLock(SECOND));
    let decision = open.try_take(1).await.unwrap();
    assert!(decision.is_allowed() && decision.is_degraded() && open.take(1).await.unwrap().is_degraded());

    let patient = with(Outage::Wait(SECOND * 60));
    let waiter = tokio::spawn(async move { patient.take(2).await });
    sleep(SECOND * 5).await;
    store.set_available(true);
    assert!(!waiter.await.unwrap().unwrap().is_degraded());
    sleep(SECOND * 60).await;
    let decision = open.try_take(1).await.unwrap();
    assert!(!decision.is_allowed() && !decision.is_degraded());
}

fn waiting_out(store: &Store, outage: Duration) -> RateLimit {
    ten_per_second(&store.client()).policy(Policy::new().outage(Outage::Wait(outage)))
}

#[tokio::test(start_paused = true)]
async fn each_outage_gets_the_full_wait_and_keeps_the_order() {
    let store = Store::new();
    let limit = waiting_out(&store, SECOND * 10);
    let begun = Instant::now();
    let outages = async {
        for _ in 0..3 {
            store.set_available(false);
            sleep(SECOND * 9).await;
            store.set_available(true);
            sleep(SECOND * 3).await;
        }
    };
    let ((), times) = tokio::join!(outages, join_all((0..300).map(|_| waited(&limit, 1, begun))));
    assert!(times.is_sorted_by(|one, next| one + 100 <= *next), "{times:?}");
}

#[tokio::test(start_paused = true)]
async fn each_waiter_gives_up_on_an_outage_after_its_own_time() {
    let store = Store::new();
    let limit = waiting_out(&store, SECOND * 5);
    store.set_available(false);
    let fails_after = async |(start, wait): (u32, u32)| {
        sleep(SECOND * start).await;
        let begun = Instant::now();
        assert_eq!(limit.take_within(1, SECOND * wait).await.unwrap_err().kind(), ErrorKind::Unavailable);
        begun.elapsed().as_secs()
    };
    assert_eq!(
        join_all([(0, 60), (1, 2), (2, 0), (3, 60), (20, 1), (30, 60)].map(fails_after)).await,
        [5, 2, 0, 5, 1, 5]
    );
}

#[tokio::test(start_paused = true)]
async fn a_waiter_behind_a_distant_reservation_sees_an_outage_end() {
    let store = Store::new();
    let limit = store
        .client()
        .rate_limit("k", 1, SECOND * 60)
        .policy(Policy::new().outage(Outage::Wait(SECOND * 10)));
    limit.take(1).await.unwrap();
    let second = async {
        sleep(SECOND).await;
        store.set_available(false);
        limit.take_within(1, SECOND * 20).await
    };
    let recovery = async {
        sleep(SECOND * 2).await;
        store.set_available(true);
    };
    let (first, second, ()) = tokio::join!(limit.take(1), second, recovery);
    assert_eq!((first.is_ok(), second.unwrap_err().kind()), (true, ErrorKind::TimedOut));
}
