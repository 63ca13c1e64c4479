//! Jobs that run once per period.

mod callers;
mod catch_up;
mod faults;
mod faulty_store;
mod job_loop;
mod lost_records;
mod max_hold;
mod model;
mod next_run;
mod records;
mod repeats;
mod ticks;

use std::time::Duration;

use tenure::{Begun, ErrorKind, Key, LastRun, Once, Run, RunState, Tenure};
use tokio::task::JoinSet;

use crate::support::{Lossy, another, assert_error, client, force_release, holders, ms, settle, two_clients};

const HOUR: Duration = Duration::from_secs(3600);

async fn expect_run(once: &Once) -> Run {
    match once.begin().await.unwrap() {
        Begun::Now(run) => run,
        Begun::Already(last) => panic!("it should run: {last:?}"),
    }
}

/// Returns 1 if the job ran. The run ends immediately, before other callers arrive.
async fn runs_if_due(once: &Once) -> u32 {
    let Begun::Now(run) = once.begin().await.unwrap() else { return 0 };
    let _ = run.succeed().await.unwrap();
    1
}

async fn expect_skip(once: &Once) -> LastRun {
    match once.begin().await.unwrap() {
        Begun::Already(last) => last,
        Begun::Now(_) => panic!("it should not run"),
    }
}

#[tokio::test(start_paused = true)]
async fn many_callers_start_a_job_and_one_runs_it() {
    let (one, memory) = client();
    let clients: Vec<Tenure> = (2..12).map(|seed| another(&memory, seed)).chain([one]).collect();
    for _ in 0..5 {
        let starts = clients.iter().map(|tenure| {
            let once = tenure.once("job").every(HOUR);
            async move { runs_if_due(&once).await }
        });
        assert_eq!(JoinSet::from_iter(starts).join_all().await.into_iter().sum::<u32>(), 1);
        tokio::time::sleep(HOUR * 95 / 100).await;
    }
    assert_eq!(holders(&memory, "job").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_period_counts_from_the_start_minus_the_slack() {
    let (tenure, _) = client();
    let once = tenure.once("job").every(HOUR).slack(Duration::from_secs(60));
    let run = expect_run(&once).await;
    tokio::time::sleep(HOUR / 2).await;
    assert_eq!(expect_skip(&tenure.once("job").every(HOUR)).await.state, RunState::Running);
    let _ = run.succeed().await.unwrap();
    tokio::time::sleep(HOUR / 2 - Duration::from_secs(61)).await;
    let last = expect_skip(&once).await;
    assert_eq!(last.state, RunState::Done);
    assert!(last.started_ago.abs_diff(HOUR - Duration::from_secs(61)) < ms(100), "{last:?}");
    tokio::time::sleep(Duration::from_secs(2)).await;
    let _ = expect_run(&once).await.succeed().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_failed_run_is_retried_only_with_retry_failed() {
    let (tenure, _) = client();
    let once = tenure.once("job").every(HOUR).ttl(ms(900));
    let _ = expect_run(&once).await.fail().await.unwrap();
    assert_eq!(expect_skip(&once).await.state, RunState::Failed);
    let again = once.clone().retry_failed(true);
    drop(expect_run(&again).await);
    settle().await;
    assert_eq!(expect_skip(&once).await.state, RunState::Failed, "dropped is failed");

    // A caller that arrives during the run waits for its outcome.
    let run = expect_run(&again).await;
    let next = tokio::spawn({
        let again = again.clone();
        async move { matches!(again.begin().await.unwrap(), Begun::Now(_)) }
    });
    tokio::time::sleep(ms(5_000)).await;
    assert!(!next.is_finished());
    let _ = run.succeed().await.unwrap();
    assert!(!next.await.unwrap());
}

/// The holder keeps the lock after it has recorded the outcome, so losing the lock changes nothing.
#[tokio::test(start_paused = true)]
async fn a_recorded_outcome_survives_the_loss_of_the_lock() {
    let (one, other, _memory) = two_clients();
    let run = expect_run(&one.once("job").every(HOUR)).await;
    tokio::time::sleep(ms(10_000)).await;
    run.record_success().await.unwrap();
    let seen = other.inspect("job").await.unwrap();
    let last = seen.last_run().unwrap();
    assert_eq!((last.state, seen.holders.len()), (RunState::Done, 1));
    assert!(last.started_ago.abs_diff(ms(10_000)) < ms(100), "{last:?}");
    other.force_release("job", &seen.holders).await.unwrap();
    assert!(run.succeed().await.unwrap_err().is_lost());
    expect_skip(&other.once("job").every(HOUR).retry_failed(true)).await;
    assert_eq!(other.inspect("another").await.unwrap().last_run(), None);
}

#[tokio::test(start_paused = true)]
async fn waiting_for_a_run_in_progress_times_out() {
    let (tenure, _) = client();
    let once = tenure.once("job").every(HOUR).retry_failed(true);
    let run = expect_run(&once).await;
    for wait in [ms(0), ms(2_500)] {
        let begun = tokio::time::Instant::now();
        let error = once.begin_within(wait).await.unwrap_err();
        assert!(error.is_timed_out() && error.to_string().contains("\"job\""), "{error}");
        assert!(begun.elapsed() >= wait && begun.elapsed() < wait + ms(100), "{:?}", begun.elapsed());
    }
    let _ = run.fail().await.unwrap();
    assert!(matches!(once.begin_within(ms(0)).await.unwrap(), Begun::Now(_)));
}

#[tokio::test(start_paused = true)]
async fn a_tick_runs_once_and_earlier_ticks_are_skipped() {
    let (tenure, _) = client();
    let tick = |name: &str| tenure.once("job").tick(name);
    let _ = expect_run(&tick("2026-12-17T02:00")).await.succeed().await.unwrap();
    assert_eq!(expect_skip(&tick("2026-12-17T02:00")).await.tick.as_deref(), Some("2026-12-17T02:00"));
    expect_skip(&tick("2026-12-17T01:00")).await;
    let _ = expect_run(&tick("2026-12-17T03:00")).await.succeed().await.unwrap();
}

/// Returns the next whole minute that is at least an hour away by the store's clock, as a time of day, and the time
/// until then.
async fn in_an_hour(tenure: &Tenure) -> (String, Duration) {
    let now = tenure.engine().time(&Key::new("job").unwrap()).await.unwrap();
    let minute = (now + HOUR).as_secs().div_ceil(60);
    (format!("{:02}:{:02}", minute / 60 % 24, minute % 60), Duration::from_secs(minute * 60) - now)
}

#[tokio::test(start_paused = true)]
async fn a_late_run_does_not_suppress_the_next_day() {
    let (tenure, _) = client();
    let (time, until) = in_an_hour(&tenure).await;
    let nightly = tenure.once("job").daily_at(&time);
    let _ = expect_run(&nightly).await.succeed().await.unwrap();
    expect_skip(&nightly).await;
    // Five minutes before the named time.
    tokio::time::sleep(until - Duration::from_secs(302)).await;
    expect_skip(&nightly).await;
    // Clients of an older version go by the record's age.
    expect_skip(&tenure.once("job").every(HOUR * 24)).await;
    tokio::time::sleep(Duration::from_secs(4)).await;
    let _ = expect_run(&nightly).await.succeed().await.unwrap();
    let mut runs = 0;
    for _ in 0..48 {
        tokio::time::sleep(HOUR).await;
        runs += runs_if_due(&nightly).await;
    }
    assert_eq!(runs, 2, "started every hour, it runs once a day");
}

#[tokio::test(start_paused = true)]
async fn a_retried_run_does_not_suppress_the_next_day() {
    let (tenure, _) = client();
    let (time, until) = in_an_hour(&tenure).await;
    let nightly = tenure.once("job").daily_at(&time).retry_failed(true);
    tokio::time::sleep(until).await;
    let _ = expect_run(&nightly).await.fail().await.unwrap();
    tokio::time::sleep(HOUR * 7).await;
    let _ = expect_run(&nightly).await.succeed().await.unwrap();
    expect_skip(&nightly).await;
    tokio::time::sleep(HOUR * 17).await;
    let _ = expect_run(&nightly).await.succeed().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn the_time_zone_is_stored_with_the_key() {
    let (tenure, _) = client();
    // A daily job continues from the record of an older version, and so does a job with named ticks.
    let _ = expect_run(&tenure.once("job").every(HOUR)).await.succeed().await.unwrap();
    let (time, _) = in_an_hour(&tenure).await;
    expect_skip(&tenure.once("job").daily_at(&time)).await;
    let _ = expect_run(&tenure.once("job").tick("1")).await.fail().await.unwrap();
    let berlin = tenure.once("job").daily_at("02:00 Europe/Berlin").slack(Duration::ZERO).retry_failed(true);
    let _ = expect_run(&berlin).await.fail().await.unwrap();
    let error = tenure.once("job").daily().retry_failed(true).begin().await.unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "in the time zone Europe/Berlin, not UTC; name that zone");
    let _ = expect_run(&berlin).await.succeed().await.unwrap();
    let _ = expect_run(&tenure.once("job").tick("2999-12-31")).await.succeed().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_run_reports_the_loss_of_its_lock() {
    let (one, other, _memory) = two_clients();
    let run = expect_run(&one.once("job").every(HOUR)).await;
    force_release(&other, "job").await;
    assert!(run.succeed().await.unwrap_err().is_lost());
    assert_eq!(expect_skip(&other.once("job").every(HOUR)).await.state, RunState::Failed);
}

#[tokio::test(start_paused = true)]
async fn invalid_schedules_are_rejected() {
    let (tenure, memory) = client();
    let bad = [
        tenure.once("job"),
        tenure.once("job").every(Duration::ZERO),
        tenure.once("job").every(HOUR).slack(HOUR),
        tenure.once("job").tick(""),
        tenure.once("job").tick("a\nb"),
        tenure.once("job").tick("x".repeat(257)),
        tenure.once("job").daily_at("25:00"),
        tenure.once("job").daily_at("02:00 Europe/Atlantis"),
        tenure.once("job").daily().slack(HOUR * 24),
        tenure.once("").every(HOUR),
        tenure.once("job").every(HOUR).ttl(Duration::ZERO),
    ];
    for once in bad {
        assert_eq!(once.begin().await.unwrap_err().kind(), ErrorKind::Invalid, "{once:?}");
    }
    assert_eq!(holders(&memory, "job").await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_record_that_cannot_be_written_fails_after_one_ttl_and_frees_the_lock() {
    let (_tenure, memory) = client();
    let (tenure, connection) = Lossy::client(&memory, 2);
    let job = |key: &str| tenure.once(key).every(HOUR).ttl(ms(2000));
    let run = expect_run(&job("ends")).await;
    connection.fill_the_store();

    let error = tokio::time::timeout(ms(3000), run.succeed()).await.expect("it gives up").unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "out of memory");
    let begun = tokio::time::timeout(ms(3000), job("begins").begin()).await.expect("it gives up");
    assert_error(&begun.unwrap_err(), ErrorKind::Unavailable, "out of memory");
    settle().await;
    assert_eq!(holders(&memory, "ends").await + holders(&memory, "begins").await, 0);
}

#[tokio::test(start_paused = true)]
async fn the_jobs_are_a_stream_that_ends_after_an_error() {
    use futures_util::{StreamExt as _, TryStreamExt as _};

    let (tenure, _) = client();
    for number in 0..1500 {
        runs_if_due(&tenure.once(format!("job/{number}")).every(HOUR)).await;
    }
    let mut jobs = tenure.list_jobs("job/");
    assert!(jobs.next().await.unwrap().is_some());
    assert_eq!(jobs.try_collect::<Vec<_>>().await.unwrap().len(), 1499);
    tenure.clone().close().await.unwrap();
    assert!(matches!(tenure.list_jobs("").collect::<Vec<_>>().await[..], [Err(_)]));
}
