//! Scheduled times whose records a restart or a promotion of the store may have lost.

use std::sync::Arc;
use std::time::Duration;

use tenure::{ErrorKind, Once, RunState, Tenure};
use tokio::time::{sleep, timeout};

use super::faulty_store::{NEW_YEAR, Store};
use super::{HOUR, expect_run, expect_skip, runs_if_due};
use crate::support::assert_error;

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);
/// The first scheduled time of every job.
const TWO: Duration = NEW_YEAR.checked_add(Duration::from_secs(7200)).unwrap();

fn store_at(time: Duration) -> (Arc<Store>, Tenure) {
    let store = Store::new();
    store.set_clock(time);
    let tenure = store.client(1).0;
    (store, tenure)
}

fn nightly(tenure: &Tenure) -> Once {
    tenure.once("job").daily_at("02:00 UTC").catch_up(HOUR * 6)
}

async fn expect_unknown(job: &Once) {
    assert_error(&job.begin().await.unwrap_err(), ErrorKind::RunUnknown, "--force");
}

#[tokio::test(start_paused = true)]
async fn a_time_whose_record_was_lost_is_not_run_again() {
    let jobs: [fn(&Tenure) -> Once; 4] = [
        nightly,
        |tenure| tenure.once("job").schedule("0 2 * * * UTC").catch_up(HOUR * 6),
        |tenure| tenure.once("job").daily_at("02:00 UTC"),
        |tenure| tenure.once("job").schedule("0 2 * * * UTC"),
    ];
    for (job, has_snapshot) in jobs.into_iter().flat_map(|job| [(job, true), (job, false)]) {
        let (store, tenure) = store_at(TWO - DAY);
        let job = job(&tenure);
        assert_eq!(runs_if_due(&job).await, 1);
        let snapshot = store.written().filter(|_| has_snapshot);
        store.set_clock(TWO);
        assert_eq!(runs_if_due(&job).await, 1);
        store.set_clock(TWO + MINUTE);
        store.restart(snapshot);

        // The registration by the first call does not make the time known.
        expect_unknown(&job).await;
        expect_unknown(&job).await;
        store.set_clock(TWO + DAY);
        assert_eq!(runs_if_due(&job).await, 1, "{job:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_forced_run_and_a_job_that_retries_serve_an_unknown_time() {
    let settings: [fn(Once) -> Once; 2] = [|job| job.force(true), |job| job.retry_failed(true)];
    for setting in settings {
        let (store, tenure) = store_at(TWO + MINUTE);
        store.restart(None);
        expect_unknown(&nightly(&tenure)).await;
        assert_eq!(runs_if_due(&setting(nightly(&tenure))).await, 1);
        assert_eq!(expect_skip(&nightly(&tenure)).await.state, RunState::Done);
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_unserved_time_that_would_run_is_unknown() {
    let (store, tenure) = store_at(TWO - MINUTE * 10);
    let job = nightly(&tenure);
    store.restart(None);
    assert!(!expect_skip(&job).await.exists(), "yesterday's time is too old");
    store.set_clock(TWO + HOUR);
    assert_eq!(runs_if_due(&job).await, 1, "the time follows the start");
    store.restart(store.written());
    assert_eq!(expect_skip(&job).await.state, RunState::Done);

    for job in [tenure.once("job").every(HOUR), tenure.once("job").tick("1")] {
        store.restart(None);
        assert_eq!(runs_if_due(&job).await, 1, "it has no scheduled time");
    }
}

#[tokio::test(start_paused = true)]
async fn an_early_run_is_not_repeated_after_a_restart_before_its_time() {
    let (store, tenure) = store_at(TWO - MINUTE * 4);
    let job = tenure.once("job").daily_at("02:00 UTC");
    assert_eq!(runs_if_due(&job).await, 1);
    store.set_clock(TWO - MINUTE);
    store.restart(None);
    store.set_clock(TWO);
    expect_unknown(&job).await;
}

#[tokio::test(start_paused = true)]
async fn a_stale_run_in_progress_serves_only_its_own_time() {
    let (store, tenure) = store_at(TWO - DAY);
    let job = nightly(&tenure);
    // The lock of this run stands for one that the snapshot has restored.
    let run = expect_run(&job).await;
    store.set_clock(TWO - DAY + MINUTE);
    store.restart(store.written());
    assert_eq!(expect_skip(&job).await.state, RunState::Running);
    store.set_clock(TWO + MINUTE);
    store.restart(store.written());
    expect_unknown(&job).await;
    drop(run);
    sleep(MINUTE).await;
    expect_unknown(&job).await;
}

#[tokio::test(start_paused = true)]
async fn a_caller_still_waits_for_a_near_time() {
    let (store, tenure) = store_at(TWO - MINUTE);
    store.restart(None);
    let run = expect_run(&tenure.once("job").schedule("0 * * * * UTC").catch_up(HOUR * 6)).await;
    assert_eq!(run.scheduled_at().unwrap().to_string(), "2027-01-01T02:00:00Z");
}

#[tokio::test(start_paused = true)]
async fn a_service_waits_for_its_next_time_and_only_a_recorded_job_is_overdue() {
    for has_snapshot in [true, false] {
        let (store, tenure) = store_at(TWO - DAY);
        let job = nightly(&tenure);
        assert_eq!(runs_if_due(&job).await, 1);
        store.set_clock(TWO + MINUTE);
        store.restart(store.written().filter(|_| has_snapshot));

        let mut waiting = Box::pin(job.next_run());
        assert!(timeout(HOUR * 12, &mut waiting).await.is_err());
        assert_eq!(tenure.job_status("job").await.unwrap().unwrap().is_overdue, has_snapshot);
        assert_eq!(waiting.await.unwrap().scheduled_at().unwrap().to_string(), "2027-01-02T02:00:00Z");
    }
}

#[tokio::test(start_paused = true)]
async fn a_service_that_saw_the_outage_catches_up_only_with_retries() {
    for (retries, time) in [(false, "2027-01-02T02:00:00Z"), (true, "2027-01-01T02:00:00Z")] {
        let (store, _) = store_at(TWO - HOUR);
        let (tenure, connection) = store.client(2);
        let outage = async {
            sleep(MINUTE * 50).await;
            connection.set_down(true);
            sleep(MINUTE * 20).await;
            store.restart(store.written());
            connection.set_down(false);
        };
        let (run, ()) = tokio::join!(nightly(&tenure).retry_failed(retries).next_run(), outage);
        assert_eq!(run.unwrap().scheduled_at().unwrap().to_string(), time);
    }
}
