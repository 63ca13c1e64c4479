//! Jobs whose callers meet a fault while they begin or wait.

use std::time::Duration;

use tenure::{ErrorKind, Outage, Policy, RunState};
use tokio::time::{sleep, timeout};

use super::faulty_store::{Fault, Store};
use super::{HOUR, expect_run, expect_skip, runs_if_due};
use crate::support::{assert_error, ms, settle};

#[tokio::test(start_paused = true)]
async fn an_earlier_tick_neither_waits_for_a_later_one_nor_repeats_after_its_failure() {
    let (tenure, _) = Store::new().client(1);
    let migration = |tick: &str| tenure.once("job").tick(tick).retry_failed(true);
    assert_eq!(runs_if_due(&migration("41")).await, 1);
    let run = expect_run(&migration("42")).await;
    assert!(migration("41").begin_within(ms(0)).await.unwrap().into_run().is_err());
    let _ = run.fail().await.unwrap();
    for earlier in ["41", "7"] {
        assert_eq!(expect_skip(&migration(earlier)).await.state, RunState::Failed);
    }
    assert_eq!(runs_if_due(&migration("42")).await, 1);
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_waits_for_the_withdrawal_of_a_cancelled_run() {
    let store = Store::new();
    let (tenure, connection) = store.client(1);
    connection.set_fault(Some(Fault::Silence));
    assert!(timeout(ms(100), tenure.once("job").daily().begin()).await.is_err());
    tenure.close().await.unwrap();
    assert_eq!(runs_if_due(&store.client(2).0.once("job").daily()).await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_waits_through_an_outage_does_not_take_its_own_record_for_a_run() {
    let (tenure, connection) = Store::new().client(1);
    let job = tenure.once("job").daily().ttl(ms(9_000));
    for is_retried_by_policy in [false, true] {
        connection.set_fault(Some(Fault::Outage));
        let recovery = async {
            sleep(ms(35_000)).await;
            connection.set_down(false);
        };
        if is_retried_by_policy {
            let job = job.clone().policy(Policy::new().outage(Outage::Wait(HOUR)));
            assert_eq!(tokio::join!(runs_if_due(&job), recovery).0, 1);
        } else {
            assert!(tokio::join!(job.begin(), recovery).0.unwrap_err().is_unavailable());
            assert_eq!(runs_if_due(&job).await, 1);
        }
        assert_eq!(tenure.job_status("job").await.unwrap().unwrap().consecutive_failures, 0);
        assert!(tenure.forget_job("job", HOUR).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_end_does_not_move_the_start() {
    let store = Store::new();
    let (tenure, connection) = store.client(1);
    let job = tenure.once("job").every(ms(10_000));
    let start = store.now();
    let run = expect_run(&job).await;
    connection.set_fault(Some(Fault::Slow(ms(3_000))));
    let _ = run.succeed().await.unwrap();
    store.set_clock(start + ms(10_000));
    assert_eq!(runs_if_due(&job).await, 1);
}

/// Tick 3 either arrives first, or overtakes tick 2 while that caller's place in the queue expires.
#[tokio::test(start_paused = true)]
async fn a_tick_is_skipped_for_a_later_one_only_if_it_has_kept_its_place() {
    for (is_overtaken, run_of_later_tick) in [(false, HOUR), (false, ms(0)), (true, HOUR), (true, ms(0))] {
        let store = Store::new();
        let (steady, _) = store.client(1);
        let (stalled, connection) = store.client(2);
        let first = expect_run(&steady.once("job").tick("1")).await;
        let later = async {
            sleep(ms(if is_overtaken { 20 } else { 0 })).await;
            let run = expect_run(&steady.once("job").tick("3")).await;
            sleep(run_of_later_tick).await;
            let _ = run.succeed().await.unwrap();
        };
        let earlier = async {
            sleep(ms(10)).await;
            timeout(Duration::from_secs(20), stalled.once("job").tick("2").begin())
                .await
                .expect("it leaves the queue")
        };
        let stall = async {
            sleep(ms(30)).await;
            connection.set_down(is_overtaken);
            sleep(ms(4_000)).await;
            let _ = first.succeed().await.unwrap();
            settle().await;
            connection.set_down(false);
        };
        match tokio::join!(later, earlier, stall).1 {
            Err(error) if is_overtaken => assert_error(&error, ErrorKind::Unavailable, "lost its place"),
            begun => assert!(begun.unwrap().into_run().is_err() && !is_overtaken),
        }
    }
}
