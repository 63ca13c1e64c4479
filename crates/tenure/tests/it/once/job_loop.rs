//! Services that pass their jobs to `start`.

use std::future::pending;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tenure::fence::Stamp;
use tenure::testing::Store;
use tenure::{ErrorKind, JobHandle, JobRun, Once, RunState, Tenure};
use tokio::time::{Instant, sleep, timeout};

use super::{HOUR, faulty_store};
use crate::support::assert_error;

const MINUTE: Duration = Duration::from_secs(60);

fn hourly(tenure: &Tenure) -> Once {
    tenure.once("job").every(HOUR).max_hold(MINUTE * 10)
}

/// Counts the runs of a job that takes five minutes.
#[derive(Clone, Default)]
struct Runs(Arc<AtomicUsize>);

impl Runs {
    fn start(&self, job: &Once) -> JobHandle {
        let runs = self.clone();
        let work = async move |_| {
            runs.next();
            sleep(MINUTE * 5).await;
            io::Result::Ok(())
        };
        job.start(work).unwrap()
    }

    fn next(&self) -> usize {
        self.0.fetch_add(1, Ordering::Relaxed)
    }

    fn count(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }
}

async fn last_run(tenure: &Tenure) -> (RunState, Option<String>) {
    let status = tenure.job_status("job").await.unwrap().unwrap();
    (status.state, status.cause)
}

struct PanicsWhenDropped;

impl Drop for PanicsWhenDropped {
    fn drop(&mut self) {
        panic!("while it is cancelled");
    }
}

async fn misbehave(step: usize, run: JobRun) -> Result<(), std::fmt::Error> {
    match step {
        0 => Err(std::fmt::Error),
        1 => panic!("a secret"),
        2 => {
            run.set_cause("row 7 is invalid");
            Err(std::fmt::Error)
        }
        3 => pending().await,
        4 => {
            let _value = PanicsWhenDropped;
            pending().await
        }
        _ => {
            run.set_cause("only a failure has a cause");
            Ok(())
        }
    }
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_failure_fails_one_run_and_ends_nothing_else() {
    let tenure = Store::new().client();
    let runs = Runs::default();
    drop(hourly(&tenure).start(move |run| misbehave(runs.next(), run)).unwrap());
    sleep(HOUR / 2).await;
    for (state, cause) in [
        (RunState::Failed, Some(std::any::type_name::<std::fmt::Error>())),
        (RunState::Failed, Some("panic")),
        (RunState::Failed, Some("row 7 is invalid")),
        (RunState::Failed, Some("max_hold was reached")),
        (RunState::Failed, Some("the process died or lost its lock")),
        (RunState::Done, None),
    ] {
        assert_eq!(last_run(&tenure).await, (state, cause.map(str::to_owned)));
        sleep(HOUR).await;
    }
}

#[tokio::test(start_paused = true)]
async fn three_replicas_get_each_scheduled_time_once_with_growing_tokens() {
    let store = faulty_store::Store::new();
    let served = Arc::new(Mutex::new(Vec::new()));
    for seed in 1..=3 {
        let served = served.clone();
        let job = store.client(seed).0.once("job").schedule("30 * * * *");
        let work = async move |run: JobRun| {
            served.lock().unwrap().push((run.scheduled_at().unwrap().to_string(), run.token()));
            io::Result::Ok(())
        };
        job.start(work).unwrap();
    }
    sleep(HOUR * 3).await;
    let served = served.lock().unwrap();
    let times: Vec<&str> = served.iter().map(|(time, _)| &time[11..16]).collect();
    assert_eq!(times, ["00:30", "01:30", "02:30"]);
    assert!(served.is_sorted_by(|(_, earlier), (_, later)| earlier < later));
}

#[tokio::test(start_paused = true)]
async fn an_invalid_schedule_is_rejected_without_the_store() {
    let store = Store::new();
    let tenure = store.client();
    store.set_available(false);
    let error = tenure.once("job").daily_at("25:00").start(|run| misbehave(0, run)).unwrap_err();
    assert_error(&error, ErrorKind::Invalid, "25:00");
}

#[tokio::test(start_paused = true)]
async fn the_loop_outlasts_an_outage_and_a_lost_lock() {
    let store = Store::new();
    let runs = Runs::default();
    store.set_available(false);
    let handle = runs.start(&hourly(&store.client()));
    sleep(MINUTE).await;
    assert!(handle.last_error().unwrap().is_unavailable() && !handle.is_active());
    store.set_available(true);
    sleep(MINUTE).await;
    assert!(handle.last_error().is_none() && handle.is_active());
    store.take_away("job").await.unwrap();
    sleep(HOUR + MINUTE * 10).await;
    assert_eq!((runs.count(), last_run(&store.client()).await.0), (2, RunState::Done));
}

#[tokio::test(start_paused = true)]
async fn the_loop_outlasts_an_error_that_is_not_an_outage() {
    let store = faulty_store::Store::new();
    let tenure = store.client(1).0;
    let in_berlin = tenure.once("job").daily_at("12:00 Europe/Berlin").catch_up(MINUTE);
    assert!(in_berlin.begin().await.unwrap().into_run().is_err());
    let in_utc = tenure.once("job").daily_at("01:00").catch_up(MINUTE);
    assert_eq!(in_utc.next_run().await.unwrap_err().kind(), ErrorKind::Invalid);
    let runs = Runs::default();
    let handle = runs.start(&in_utc);
    sleep(MINUTE).await;
    assert_error(&handle.last_error().unwrap(), ErrorKind::Invalid, "Europe/Berlin");
    assert!(in_utc.change_zone(true).begin().await.unwrap().into_run().is_err());
    sleep(MINUTE).await;
    assert!(handle.last_error().is_none());
    sleep(HOUR * 2).await;
    assert_eq!(runs.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn stopping_ends_the_wait_immediately() {
    let runs = Runs::default();
    let handle = runs.start(&hourly(&Store::new().client()));
    sleep(HOUR / 2).await;
    let begun = Instant::now();
    handle.stop().await;
    assert_eq!(begun.elapsed(), Duration::ZERO);
    sleep(HOUR).await;
    assert_eq!(runs.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn stopping_lets_a_running_job_finish_even_if_the_caller_gives_up() {
    let tenure = Store::new().client();
    let runs = Runs::default();
    let handle = runs.start(&hourly(&tenure));
    sleep(MINUTE).await;
    assert!(timeout(MINUTE, handle.stop()).await.is_err());
    handle.stop().await;
    assert_eq!(last_run(&tenure).await, (RunState::Done, None));
    assert!(tenure.inspect("job").await.unwrap().holders.is_empty());
    sleep(HOUR).await;
    assert_eq!(runs.count(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_job_stops_its_own_loop() {
    let tenure = Store::new().client();
    let runs = Runs::default();
    let handle = Arc::new(OnceLock::<JobHandle>::new());
    let (own_handle, own_runs) = (handle.clone(), runs.clone());
    let work = async move |_| {
        own_runs.next();
        own_handle.get().unwrap().stop().await;
        io::Result::Ok(())
    };
    handle.set(hourly(&tenure).start(work).unwrap()).unwrap();
    sleep(HOUR * 3).await;
    assert_eq!((runs.count(), last_run(&tenure).await.0), (1, RunState::Done));
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_cancels_the_job_and_ends_the_loop() {
    let store = Store::new();
    let tenure = store.client();
    let runs = Runs::default();
    runs.start(&hourly(&tenure));
    sleep(MINUTE).await;
    tenure.clone().close().await.unwrap();
    assert_eq!(last_run(&store.client()).await, (RunState::Failed, Some("the client was closed".to_owned())));
    sleep(MINUTE).await;
    assert_eq!(Arc::strong_count(&runs.0), 1, "the loop still has its job");
    assert_eq!(hourly(&tenure).start(|run| misbehave(0, run)).unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_key_has_one_loop_for_each_client() {
    let store = Store::new();
    let tenure = store.client();
    let first = hourly(&tenure).start(async |_| {}).unwrap();
    assert_error(&hourly(&tenure).start(async |_| {}).unwrap_err(), ErrorKind::Invalid, "already started");
    let leading = tenure.election("job").start("me", async |_| {});
    assert_error(&leading.unwrap_err(), ErrorKind::Invalid, "already started");
    hourly(&store.client()).start(async |_| {}).unwrap();
    first.stop().await;
    hourly(&tenure).start(async |_| {}).unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_setting_without_an_effect_is_rejected() {
    let tenure = Store::new().client();
    for (job, part) in [
        (hourly(&tenure).daily(), "only one schedule"),
        (tenure.once("job").daily_at("02:00").daily_at("14:00"), "only one schedule"),
        (hourly(&tenure).slack(MINUTE), "`slack`"),
        (hourly(&tenure).rewind(true), "`rewind`"),
        (hourly(&tenure).change_zone(true), "`change_zone`"),
        (hourly(&tenure).retries(1).retry_failed(true), "cannot be combined"),
    ] {
        assert_error(&job.start(async |_| {}).unwrap_err(), ErrorKind::Invalid, part);
    }
}

#[tokio::test(start_paused = true)]
async fn an_inner_error_fails_the_run_and_reaches_the_handle() {
    let tenure = Store::new().client();
    let handle = hourly(&tenure).start(async |run| run.run(async { Err::<(), _>("the disk is full") }).await);
    sleep(MINUTE).await;
    assert_eq!(last_run(&tenure).await, (RunState::Failed, Some("&str".to_owned())));
    assert_error(&handle.unwrap().last_error().unwrap(), ErrorKind::RunFailed, "the disk is full");
}

#[tokio::test(start_paused = true)]
async fn a_fence_accepts_the_run() {
    let tenure = Store::new().client();
    hourly(&tenure).start(async |run| assert_eq!(Stamp::from(&run).token(), run.token())).unwrap();
    sleep(MINUTE).await;
    assert_eq!(last_run(&tenure).await, (RunState::Done, None));
}

#[tokio::test(start_paused = true)]
async fn the_stop_signal_is_no_loss() {
    let tenure = Store::new().client();
    let handle = hourly(&tenure).start(async |run| {
        assert!(!run.is_stopping());
        run.stopping().await;
        assert!(run.is_stopping() && !run.should_stop());
    });
    sleep(MINUTE).await;
    handle.unwrap().stop().await;
    assert_eq!(last_run(&tenure).await, (RunState::Done, None));
}

#[tokio::test(start_paused = true)]
async fn the_earliest_deadline_cancels_the_job_even_if_nobody_waits() {
    let tenure = Store::new().client();
    let handle = Runs::default().start(&hourly(&tenure));
    sleep(MINUTE).await;
    for limit in [HOUR, MINUTE, Duration::MAX] {
        drop(handle.stop_within(limit));
    }
    let begun = Instant::now();
    handle.stop().await;
    assert_eq!(begun.elapsed(), MINUTE);
    assert_eq!(
        last_run(&tenure).await,
        (RunState::Failed, Some("the deadline of the stop has passed".to_owned()))
    );
    assert!(tenure.inspect("job").await.unwrap().holders.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_delay_a_stop_far_beyond_its_deadline() {
    let store = Store::new();
    let handle = Runs::default().start(&hourly(&store.client()).ttl(HOUR));
    sleep(MINUTE * 4).await;
    store.set_available(false);
    assert!(timeout(MINUTE * 3, handle.stop_within(MINUTE * 2)).await.is_ok());
}
