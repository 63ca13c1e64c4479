//! More names than a server can decide concurrently.

use tenure_lab::proxy::Direction;
use tokio::time::sleep;

use super::*;

const NAMES: u32 = 2000;

async fn cancelled_calls_are_not_sent(harness: &dyn Harness) {
    let tenure = connect(with_parameter(harness, "timeout=60s")).await;
    let proxy = harness.faults().unwrap().line();
    proxy.hold(Direction::Reply, true);
    tokio::time::timeout(SECOND, count_allowed(&tenure, "cancelled", NAMES)).await.unwrap_err();
    proxy.heal();
    let charged = NAMES as usize - count_allowed(&tenure, "cancelled", NAMES).await;
    let in_flight = if harness.redis().is_some() { 256 } else { 2 };
    assert!(charged <= in_flight, "{charged} were charged");
}

async fn only_a_wait_with_a_deadline_ends_in_the_queue(harness: &dyn Harness) {
    let tenure = connect(with_parameter(harness, "timeout=60s")).await;
    let proxy = harness.faults().unwrap().line();
    proxy.hold(Direction::Reply, true);
    let waits = join_all((0..NAMES).map(async |user| {
        let wait = if user % 2 == 0 { HOUR } else { SECOND / 10 };
        tenure.rate_limit(format!("queued/{user}"), 1, HOUR).take_within(1, wait).await
    }));
    let (results, ()) = tokio::join!(waits, async {
        sleep(SECOND).await;
        proxy.delay(Direction::Reply, SECOND / 50);
        proxy.hold(Direction::Reply, false);
    });
    proxy.heal();
    assert!(results.iter().step_by(2).all(Result::is_ok));
    let errors: Vec<_> = results.into_iter().filter_map(Result::err).map(|error| error.kind()).collect();
    assert!(!errors.is_empty() && errors.iter().all(|kind| *kind == ErrorKind::TimedOut), "{errors:?}");
}

async fn a_store_that_hangs_is_unavailable(harness: &dyn Harness) {
    let tenure = harness.tenure().await;
    harness.faults().unwrap().line().hold(Direction::Request, true);
    let waits = (0..NAMES).map(async |user| {
        let limit = tenure.rate_limit(format!("hung/{user}"), 1, HOUR);
        assert_eq!(limit.take_within(1, SECOND / 10).await.unwrap_err().kind(), ErrorKind::Unavailable);
    });
    in_time(join_all(waits)).await;
}

async fn a_backlog_keeps_its_promises(harness: &dyn Harness) {
    cancelled_calls_are_not_sent(harness).await;
    only_a_wait_with_a_deadline_ends_in_the_queue(harness).await;
    a_store_that_hangs_is_unavailable(harness).await;
}

#[tokio::test]
async fn redis() {
    a_backlog_keeps_its_promises(&RedisHarness::plain()).await;
}

#[tokio::test]
async fn postgres() {
    a_backlog_keeps_its_promises(&PostgresHarness::plain()).await;
}
