//! The ways to call a job: spawned, blocking, by a cron schedule, and at the same moment as another caller.

use std::time::Duration;

use tenure::{JobOutcome, Lease, RunState};
use tokio::time::{Instant, sleep};

use super::{HOUR, expect_run, expect_skip, runs_if_due};
use crate::support::{client, ms, two_clients};

#[tokio::test(start_paused = true)]
async fn the_futures_of_a_job_outlive_their_builder() {
    let (tenure, _) = client();
    let job = async |_: &Lease| Ok::<_, ()>(7);
    let spawned = tokio::spawn(tenure.once("a").tick("1").run(job));
    assert_eq!(spawned.await.unwrap().unwrap(), JobOutcome::Succeeded(7));
    for run in ["b", "c"].map(|key| tenure.once(key).tick("1").run_within(HOUR, job)) {
        assert_eq!(run.await.unwrap(), JobOutcome::Succeeded(7));
    }
}

#[tokio::test]
async fn the_error_of_a_blocking_job_is_a_failed_run() {
    let (tenure, _) = client();
    let once = tenure.once("job").tick("1").retry_failed(true);
    let run = |result: Result<u8, &'static str>| once.run_blocking(move |_| result);
    assert_eq!(run(Err("disk full")).await.unwrap(), JobOutcome::Failed("disk full"));
    assert_eq!(run(Ok(1)).await.unwrap(), JobOutcome::Succeeded(1));
    assert!(matches!(run(Ok(2)).await.unwrap(), JobOutcome::Skipped(_)));
}

#[tokio::test(start_paused = true)]
async fn a_caller_skips_a_run_that_has_outlasted_its_schedule() {
    let (tenure, _) = client();
    for job in [tenure.once("a").every(HOUR), tenure.once("b").daily(), tenure.once("c").schedule("@hourly")]
    {
        let job = job.ttl(HOUR);
        let run = expect_run(&job).await;
        sleep(HOUR * 25).await;
        assert_eq!(expect_skip(&job).await.state, RunState::Running);
        let _ = run.succeed().await.unwrap();
        assert_eq!(runs_if_due(&job).await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn the_loser_of_a_race_skips_without_a_long_pause() {
    let (one, other, _memory) = two_clients();
    // The lock stands for that of a caller that has not yet written its record.
    let lease = one.mutex("job").acquire().await.unwrap();
    let jobs = [&one, &other].map(|tenure| tokio::spawn(tenure.once("job").every(HOUR).begin()));
    sleep(ms(1)).await;
    let released = Instant::now();
    let _ = lease.release().await.unwrap();
    let mut runs = Vec::new();
    for job in jobs {
        runs.extend(job.await.unwrap().unwrap().into_run());
    }
    assert_eq!(runs.len(), 1);
    assert!(released.elapsed() < ms(50), "{:?}", released.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_cron_job_catches_up_once_and_follows_an_edit() {
    let (tenure, _) = client();
    let at = |schedule: &str| tenure.once("job").schedule(schedule);
    let is_overdue = async || tenure.job_status("job").await.unwrap().unwrap().is_overdue;
    // The store's calendar starts at midnight.
    assert_eq!(runs_if_due(&at("0 2 * * *")).await, 1);
    sleep(HOUR * 2 - Duration::from_secs(301)).await;
    assert_eq!(runs_if_due(&at("0 2 * * *")).await, 0);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(runs_if_due(&at("0 2 * * *")).await, 1);

    sleep(HOUR * 24 + Duration::from_secs(590)).await;
    assert!(!is_overdue().await);
    sleep(HOUR * 48).await;
    assert!(is_overdue().await);
    assert_eq!(runs_if_due(&at("0 2 * * *")).await + runs_if_due(&at("0 2 * * *")).await, 1);

    sleep(HOUR * 2).await;
    assert_eq!(runs_if_due(&at("0 1 * * *")).await, 0);
    assert_eq!(runs_if_due(&at("0 3 * * *")).await, 1);
}

#[tokio::test(start_paused = true)]
async fn an_edit_of_the_slack_neither_repeats_nor_loses_a_cron_run() {
    let (tenure, _) = client();
    let job = |key: &str| tenure.once(key).schedule("0 2 * * *");
    sleep(HOUR * 3 / 2).await;
    assert_eq!(runs_if_due(&job("late")).await, 1);
    sleep(Duration::from_secs(27 * 60)).await;
    assert_eq!(runs_if_due(&job("early")).await, 1);
    sleep(Duration::from_secs(4 * 60)).await;
    assert_eq!(runs_if_due(&job("early").slack(Duration::ZERO)).await, 0);
    assert_eq!(runs_if_due(&job("late").slack(HOUR)).await, 1);
    let error = tenure.once("job").schedule("* * * * *").slack(HOUR).begin().await.unwrap_err();
    assert!(error.to_string().contains("the slack must be shorter"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_forced_run_keeps_its_record_for_the_whole_configured_time() {
    let (tenure, _) = client();
    let job = tenure.once("job").every(HOUR * 24).keep_for(HOUR * 48);
    assert_eq!(runs_if_due(&job).await, 1);
    sleep(HOUR * 47).await;
    let _ = expect_run(&job).await.abandon().await.unwrap();
    assert_eq!(runs_if_due(&tenure.once("job").force(true)).await, 1);
    sleep(HOUR * 2).await;
    expect_skip(&job).await;
}

#[tokio::test(start_paused = true)]
async fn holding_the_lock_after_a_run_does_not_add_to_its_duration() {
    let (tenure, _) = client();
    let tick = "2026-12-21T02:00:03Z[UTC]";
    let run = expect_run(&tenure.once("job").tick(tick)).await;
    sleep(ms(2000)).await;
    run.record_success().await.unwrap();
    sleep(ms(60_000)).await;
    let _ = run.succeed().await.unwrap();
    let status = tenure.job_status("job").await.unwrap().unwrap();
    assert!(status.duration.unwrap().abs_diff(ms(2000)) < ms(100), "{status:?}");
    assert_eq!(status.tick.as_deref(), Some(tick));
}

#[tokio::test(start_paused = true)]
async fn a_caller_that_skips_has_left_the_queue() {
    // The short wait ends before the caller first rereads the record.
    for wait in [HOUR, ms(3)] {
        let (one, other, _memory) = two_clients();
        let run = expect_run(&one.once("job").tick("1")).await;
        let skipping = async {
            let job = other.once("job").tick("1").retry_failed(true);
            assert!(job.begin_within(wait).await.unwrap().into_run().is_err());
            assert_eq!(one.inspect("job").await.unwrap().waiters, []);
        };
        let succeeding = async {
            sleep(ms(1)).await;
            assert_eq!(one.inspect("job").await.unwrap().waiters.len(), 1);
            run.record_success().await.unwrap();
        };
        tokio::join!(skipping, succeeding);
    }
}
