//! Services that wait for their jobs with `next_run`.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use tenure::{ErrorKind, Once, Run, RunState, Tenure};
use tokio::task::JoinSet;
use tokio::time::{advance, sleep, timeout};

use super::HOUR;
use super::faulty_store::{Fault, NEW_YEAR, Store};
use crate::support::{assert_error, ms};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);

/// Returns the store's time in whole seconds since the start of 2027.
fn clock(store: &Store) -> u64 {
    (store.now() - NEW_YEAR).as_secs()
}

fn nightly(tenure: &Tenure) -> Once {
    tenure.once("job").daily_at("02:00")
}

async fn succeed(run: Run) {
    let _ = run.succeed().await.unwrap();
}

/// Runs the job in a loop for some time, and returns the seconds at which its runs have started.
async fn starts(store: &Store, job: &Once, time: Duration, work: Duration, end: RunState) -> Vec<u64> {
    let mut starts = Vec::new();
    let service = async {
        loop {
            let run = job.next_run().await.unwrap();
            starts.push(clock(store));
            sleep(work).await;
            let _ = if end == RunState::Done { run.succeed().await } else { run.fail().await }.unwrap();
        }
    };
    let _ = timeout(time, service).await;
    starts
}

/// Berlin skips from 02:00 to 03:00 on 28 March 2027, and repeats that hour on 31 October.
#[tokio::test(start_paused = true)]
async fn three_replicas_run_every_time_of_a_month_once_across_daylight_saving_time() {
    for (first_day, change) in [
        (73, ["2027-03-27T02:30:00+01:00", "2027-03-28T03:00:00+02:00", "2027-03-29T02:30:00+02:00"]),
        (287, ["2027-10-30T02:30:00+02:00", "2027-10-31T02:30:00+02:00", "2027-11-01T02:30:00+01:00"]),
    ] {
        let store = Store::new();
        store.set_clock(NEW_YEAR + DAY * first_day + HOUR * 12);
        let served = Arc::new(Mutex::new(Vec::new()));
        let mut replicas = JoinSet::new();
        for seed in 1..=3 {
            let job =
                store.client(seed).0.once("job").schedule("30 2 * * * Europe/Berlin").retry_failed(true);
            let store = store.clone();
            let served = served.clone();
            replicas.spawn(async move {
                loop {
                    let run = job.next_run().await.unwrap();
                    let time = run.scheduled_at().unwrap();
                    let late_by =
                        store.now().checked_sub(time.system_time().duration_since(UNIX_EPOCH).unwrap());
                    served.lock().unwrap().push((time.to_string(), late_by));
                    sleep(SECOND * 5).await;
                    succeed(run).await;
                }
            });
        }
        // An idle client wakes every second, so the clock jumps over most of each half hour.
        for _ in 0..30 * 48 {
            assert!(timeout(SECOND * 10, replicas.join_next()).await.is_err(), "a replica has failed");
            advance(MINUTE * 30 - SECOND * 10).await;
        }
        let served = served.lock().unwrap();
        assert!(served.iter().all(|(_, late_by)| late_by.is_some_and(|by| by < SECOND)), "{served:?}");
        let times: Vec<&str> = served.iter().map(|(time, _)| time.as_str()).collect();
        let dates: BTreeSet<&str> = times.iter().map(|time| &time[..10]).collect();
        assert_eq!((times.len(), dates.len()), (30, 30), "{times:?}");
        assert!(times.windows(3).any(|three| three == change), "{times:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_job_is_registered_and_catches_up_for_five_minutes() {
    for (deployed, first_start) in [(7140, 7200), (7499, 7499), (7501, 7200 + 86_400)] {
        let store = Store::new();
        store.set_clock(NEW_YEAR + SECOND * deployed);
        let tenure = store.client(1).0;
        let waiting = tokio::spawn(nightly(&tenure).slack(HOUR).next_run());
        sleep(SECOND).await;
        assert!(tenure.job_status("job").await.unwrap().is_some());
        succeed(waiting.await.unwrap().unwrap()).await;
        assert_eq!(clock(&store).max(u64::from(deployed) + 1), first_start.max(u64::from(deployed) + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_of_every_minute_misses_none() {
    let store = Store::new();
    let job = store.client(1).0.once("job").schedule("* * * * *");
    let starts = starts(&store, &job, HOUR - SECOND, SECOND * 5, RunState::Done).await;
    assert_eq!(starts, Vec::from_iter((0..3600).step_by(60)));
}

#[tokio::test(start_paused = true)]
async fn a_period_is_whole_and_counts_from_the_last_start() {
    for (work, expected) in [(MINUTE, [0, 3600, 7200]), (MINUTE * 70, [0, 4200, 8400])] {
        let store = Store::new();
        let job = store.client(1).0.once("job").every(HOUR).slack(MINUTE * 10);
        assert_eq!(starts(&store, &job, MINUTE * 179, work, RunState::Done).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn failures_are_retried_with_the_backoff_of_cron_at_each_time() {
    let store = Store::new();
    let job = nightly(&store.client(1).0);
    let retries = [0, 1, 3, 7, 15, 31, 61, 91, 121, 151, 181, 211, 241, 271];
    let expected = [7200, 7200 + 86_400].map(|time| retries.map(|offset| time + offset)).concat();
    let retried = job.clone().retry_failed(true);
    assert_eq!(starts(&store, &retried, DAY * 2, Duration::ZERO, RunState::Failed).await, expected);
    assert_eq!(starts(&store, &job, DAY, Duration::ZERO, RunState::Failed).await, [7200 + 2 * 86_400]);
}

#[tokio::test(start_paused = true)]
async fn the_backoff_of_a_period_counts_from_the_end_and_grows_to_a_tenth() {
    let store = Store::new();
    let job = store.client(1).0.once("job").every(SECOND * 200).retry_failed(true);
    let starts = starts(&store, &job, SECOND * 110, SECOND * 5, RunState::Failed).await;
    assert_eq!(starts, [0, 6, 13, 22, 35, 56, 81, 106]);
}

#[tokio::test(start_paused = true)]
async fn a_replica_takes_over_a_run_that_is_withdrawn_or_fails_and_never_queues() {
    for (retries, withdraws) in [(false, true), (true, true), (true, false)] {
        let store = Store::new();
        let [one, other] = [1, 2].map(|seed| store.client(seed).0);
        let run = nightly(&one).next_run().await.unwrap();
        let waiting = tokio::spawn(nightly(&other).retry_failed(retries).next_run());
        for _ in 0..280 {
            sleep(SECOND).await;
            let view = one.inspect("job").await.unwrap();
            assert_eq!((view.holders.len(), view.waiters.len()), (1, 0));
        }
        let _ = if withdraws { run.abandon().await } else { run.fail().await }.unwrap();
        succeed(waiting.await.unwrap().unwrap()).await;
        assert!(clock(&store) < 7500);
    }
}

#[tokio::test(start_paused = true)]
async fn a_time_is_served_after_an_outage_or_a_busy_lock_within_the_catch_up() {
    for (is_outage, ends_at, start) in [(true, 7497, 7497), (false, 7497, 7497), (true, 7600, 7200 + 86_400)]
    {
        let store = Store::new();
        let (tenure, connection) = store.client(1);
        let waiting = tokio::spawn(nightly(&tenure).next_run());
        sleep(SECOND * 7100).await;
        let lease =
            if is_outage { None } else { Some(store.client(2).0.mutex("job").acquire().await.unwrap()) };
        connection.set_down(is_outage);
        sleep(SECOND * (ends_at - 7100)).await;
        connection.set_down(false);
        drop(lease);
        succeed(waiting.await.unwrap().unwrap()).await;
        assert!((start..=start + 1).contains(&clock(&store)), "{}", clock(&store));
    }
}

#[tokio::test(start_paused = true)]
async fn a_fault_while_the_start_is_recorded_neither_loses_nor_repeats_the_run() {
    for fault in [Fault::LostReply, Fault::Late, Fault::Outage] {
        for retries in [false, true] {
            let store = Store::new();
            let (tenure, connection) = store.client(1);
            let job = nightly(&tenure).retry_failed(retries);
            let faults = async {
                sleep(HOUR).await;
                connection.set_fault(Some(fault));
                sleep(HOUR + MINUTE * 2).await;
                connection.set_down(false);
                store.deliver_late_writes().await;
            };
            let (starts, ()) = tokio::join!(starts(&store, &job, DAY, SECOND, RunState::Done), faults);
            assert!(matches!(starts[..], [7200..7500]), "{fault:?} {retries} {starts:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_step_of_the_stores_clock_starts_nothing_early_and_loses_no_time() {
    for set_to in [Duration::ZERO, HOUR * 2] {
        let store = Store::new();
        let waiting = tokio::spawn(nightly(&store.client(1).0).next_run());
        sleep(HOUR).await;
        store.set_clock(NEW_YEAR + set_to);
        succeed(waiting.await.unwrap().unwrap()).await;
        assert!((7200..=7260).contains(&clock(&store)));
    }
}

#[tokio::test(start_paused = true)]
async fn a_vanished_record_is_registered_again_without_a_second_run() {
    let store = Store::new();
    let tenure = store.client(1).0;
    let job = nightly(&tenure).catch_up(HOUR * 6);
    let operator = async {
        sleep(HOUR * 3).await;
        assert!(tenure.forget_job("job", SECOND).await.unwrap());
        sleep(MINUTE * 2).await;
        assert!(!tenure.job_status("job").await.unwrap().unwrap().needs_attention());
    };
    let (starts, ()) = tokio::join!(starts(&store, &job, DAY, SECOND, RunState::Done), operator);
    assert_eq!(starts, [7200]);
}

#[tokio::test(start_paused = true)]
async fn a_waiting_service_replaces_another_schedule_only_once_that_is_overdue() {
    let store = Store::new();
    let [one, other] = [1, 2].map(|seed| store.client(seed).0);
    let _waiting = tokio::spawn(nightly(&one).next_run());
    sleep(MINUTE * 10).await;
    let _ = timeout(SECOND, other.once("job").schedule("30 * * * *").next_run()).await;
    for (minutes, schedule) in [(24, "30 * * * * UTC"), (3, "daily at 02:00 UTC")] {
        sleep(MINUTE * minutes).await;
        let status = one.job_status("job").await.unwrap().unwrap();
        assert_eq!((status.schedule.as_deref(), status.is_overdue), (Some(schedule), false));
    }
}

#[tokio::test(start_paused = true)]
async fn cancelling_leaves_the_job_due() {
    let store = Store::new();
    let (tenure, connection) = store.client(1);
    store.set_clock(NEW_YEAR + HOUR * 2);
    connection.set_fault(Some(Fault::Silence));
    assert!(timeout(SECOND, nightly(&tenure).next_run()).await.is_err());
    succeed(nightly(&store.client(2).0).next_run().await.unwrap()).await;
    assert!(clock(&store) < 7205);
}

#[tokio::test(start_paused = true)]
async fn errors_other_than_outages_are_returned() {
    let store = Store::new();
    let tenure = store.client(1).0;
    let waiting = tokio::spawn(nightly(&tenure).next_run());
    sleep(SECOND).await;
    let job = || tenure.once("job");
    for (job, cause) in [
        (job().tick("1"), "a tick has no time"),
        (job().every(HOUR).force(true), "a forced job"),
        (job(), "has no schedule"),
        (job().every(Duration::ZERO), "greater than zero"),
        (job().every(HOUR).catch_up(HOUR), "can catch up"),
        (job().schedule("0 2 * *"), "next_run"),
        (job().daily_at("02:00 Asia/Tokyo"), "time zone"),
    ] {
        assert_error(&job.next_run().await.unwrap_err(), ErrorKind::Invalid, cause);
    }
    tenure.close().await.unwrap();
    let closed = timeout(ms(1), waiting).await.unwrap().unwrap().unwrap_err();
    assert_error(&closed, ErrorKind::Closed, "next_run \"job\"");
}

#[tokio::test(start_paused = true)]
async fn a_schedule_is_validated_without_the_store() {
    let (tenure, connection) = Store::new().client(1);
    connection.set_down(true);
    let job = tenure.once("job");
    job.clone().schedule("0 2 * * * Europe/Berlin").validate_schedule().unwrap();
    for invalid in [
        job.clone().schedule("0 2 * * * Europe/Berln"),
        job.clone().schedule("0 0 2 * * *"),
        job.clone().every(Duration::ZERO),
        job.clone().every(HOUR).catch_up(HOUR),
        job.clone().tick("1"),
        tenure.once("").every(HOUR),
        job,
    ] {
        assert_eq!(invalid.validate_schedule().unwrap_err().kind(), ErrorKind::Invalid, "{invalid:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_time_that_was_missed_during_an_outage_stays_overdue_although_the_record_is_lost() {
    for (outage, is_missed) in [(MINUTE * 5, false), (MINUTE * 17, true)] {
        let store = Store::new();
        let (tenure, connection) = store.client(1);
        let operator = store.client(2).0;
        store.set_clock(NEW_YEAR + MINUTE * 100);
        let waiting = tokio::spawn(nightly(&tenure).next_run());
        sleep(MINUTE * 10).await;
        connection.set_down(true);
        assert!(operator.forget_job("job", SECOND).await.unwrap());
        sleep(outage).await;
        connection.set_down(false);
        sleep(MINUTE * 3).await;
        assert_eq!(operator.job_status("job").await.unwrap().unwrap().is_overdue, is_missed);
        let run = waiting.await.unwrap().unwrap();
        assert_eq!(clock(&store), if is_missed { 7200 + 86_400 } else { 7200 });
        succeed(run).await;
        assert!(!operator.job_status("job").await.unwrap().unwrap().needs_attention());
    }
}
