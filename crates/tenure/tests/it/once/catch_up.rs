//! Calendar jobs that serve their scheduled times.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use tenure::engine::{AcquireRequest, Mode, Owner, Record};
use tenure::{Begun, ErrorKind, JobStatus, Key, Once, Tenure};

use super::faulty_store::{NEW_YEAR, Store};
use super::{HOUR, expect_skip};
use crate::support::{assert_error, ms};

const MINUTE: Duration = Duration::from_secs(60);

/// A client whose store starts at the beginning of 2027.
struct Calendar {
    store: Arc<Store>,
    tenure: Tenure,
}

impl Calendar {
    fn new() -> Calendar {
        let store = Store::new();
        Calendar { tenure: store.client(1).0, store }
    }

    /// Sets the clock to a day of the year, and a time in UTC.
    fn set(&self, day: u32, hour: u32, minute: u32) {
        self.store.set_clock(time(day, hour, minute));
    }

    fn cron(&self, schedule: &str) -> Once {
        self.tenure.once("job").schedule(schedule).catch_up(HOUR * 6)
    }

    async fn status(&self) -> JobStatus {
        self.tenure.job_status("job").await.unwrap().unwrap()
    }

    async fn store_record(&self, record: &str) {
        let key = Key::new("job").unwrap();
        let request = AcquireRequest::new(key, Owner::from_id(1), Mode::Exclusive, HOUR);
        let engine = self.tenure.engine();
        let _ = engine.acquire(&request).await.unwrap();
        engine.write_record(&request.lock_entry(), &Record(record.into())).await.unwrap();
        let _ = engine.release(&request.lock_entry()).await.unwrap();
    }
}

fn time(day: u32, hour: u32, minute: u32) -> Duration {
    NEW_YEAR + HOUR * (24 * (day - 1) + hour) + MINUTE * minute
}

/// Runs the job if it is due, and returns the time that it has served.
async fn serves(job: &Once) -> Option<String> {
    let outcome = job.run(async |lease| lease.scheduled_at().map(ToString::to_string).ok_or(())).await;
    outcome.unwrap().into_result().unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_early_caller_waits_for_its_time_without_the_lock() {
    let calendar = Calendar::new();
    let bills = calendar.cron("0 0 1 * * Europe/Berlin");
    calendar.set(31, 22, 56);
    assert!(bills.begin_within(MINUTE).await.unwrap().into_run().is_err());
    assert_eq!(calendar.store.now(), time(31, 22, 57));
    let observer = async {
        tokio::time::sleep(MINUTE).await;
        assert!(calendar.tenure.inspect("job").await.unwrap().holders.is_empty());
    };
    let (one, other, ()) = tokio::join!(serves(&bills), serves(&bills), observer);
    assert_eq!(Vec::from_iter(one.into_iter().chain(other)), ["2027-02-01T00:00:00+01:00"]);
    assert!((time(31, 23, 0)..time(31, 23, 1)).contains(&calendar.store.now()));
}

#[tokio::test(start_paused = true)]
async fn closing_the_client_ends_the_wait_for_a_scheduled_time() {
    let calendar = Calendar::new();
    calendar.set(1, 11, 56);
    let waiting = tokio::spawn(calendar.cron("0 12 * * *").begin());
    tokio::time::sleep(MINUTE).await;
    calendar.tenure.clone().close().await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert!(calendar.store.now() < time(1, 11, 58));
}

#[tokio::test(start_paused = true)]
async fn an_edit_is_registered_and_neither_runs_the_job_nor_makes_it_overdue() {
    let calendar = Calendar::new();
    calendar.set(1, 2, 0);
    assert_eq!(serves(&calendar.cron("0 2 1 * *")).await.unwrap(), "2027-01-01T02:00:00Z");
    calendar.set(17, 12, 0);
    let before = expect_skip(&calendar.cron("0 2 1 * *")).await;
    assert_eq!(expect_skip(&calendar.cron("0 4 1 * *")).await, before);
    let status = calendar.status().await;
    assert_eq!(status.schedule.as_deref(), Some("0 4 1 * * UTC"));
    assert_eq!((status.next_due, status.needs_attention()), (Some(UNIX_EPOCH + time(32, 4, 0)), false));
    assert_eq!(calendar.tenure.inspect("job").await.unwrap().last_run().unwrap().host, before.host);

    // An edit does not hide a time that was missed.
    calendar.set(32, 10, 1);
    expect_skip(&calendar.cron("0 3 1 * *")).await;
    assert!(calendar.status().await.is_overdue);
    assert_eq!(serves(&calendar.tenure.once("job").force(true)).await.unwrap(), "2027-02-01T03:00:00Z");
    assert!(!calendar.status().await.is_overdue);
    // A time that an edit adds is a time of its own.
    assert_eq!(serves(&calendar.cron("0 9 1 * *")).await.unwrap(), "2027-02-01T09:00:00Z");
}

#[tokio::test(start_paused = true)]
async fn a_new_job_is_registered_without_a_run_and_only_if_its_lock_is_free() {
    let calendar = Calendar::new();
    calendar.set(17, 12, 0);
    let lease = calendar.tenure.mutex("job").acquire().await.unwrap();
    assert!(!expect_skip(&calendar.cron("0 2 1 * *")).await.exists());
    assert_eq!(calendar.tenure.job_status("job").await.unwrap(), None);
    let _ = lease.release().await.unwrap();

    assert!(!expect_skip(&calendar.cron("0 2 1 * *")).await.exists());
    assert_eq!(calendar.tenure.prune(Duration::ZERO).await.unwrap().records, 0);
    assert_eq!(calendar.tenure.inspect("job").await.unwrap().last_run(), None);
    let status = calendar.status().await;
    assert!(!status.has_run && !status.needs_attention() && status.started_at.is_none(), "{status:?}");
    calendar.set(32, 8, 1);
    for schedule in ["0 2 1 * *", "0 1 2 * *"] {
        expect_skip(&calendar.cron(schedule)).await;
        assert!(calendar.status().await.is_overdue, "{schedule}");
    }
    let moved = calendar.cron("0 1 2 * * Asia/Tokyo");
    assert_error(&moved.begin().await.unwrap_err(), ErrorKind::Invalid, "UTC, not Asia/Tokyo");
    expect_skip(&moved.clone().change_zone(true)).await;
    expect_skip(&moved).await;
}

#[tokio::test(start_paused = true)]
async fn adopting_the_option_repeats_no_run_of_a_released_version() {
    for (record, is_daily) in [
        ("run1 done 9 7@a;cron=0%202%20*%20*%20* 2027-01-05T01:56:00Z[UTC]", false),
        ("run1 done 9 7@a 2027-01-05T01:56:00.0200005Z[UTC]", true),
        ("run1 done 9 7@a 2027-01-05T01:56:00.0200005Z[UTC]", false),
        ("run1 done 9 7@a 2027-01-05T01:56:00Z[UTC]", true),
        ("run1 done 9 7@a;every=86400000", true),
        ("run1 done 9 7@a;every=86400000", false),
    ] {
        let calendar = Calendar::new();
        calendar.set(5, 1, 56);
        calendar.store_record(record).await;
        let daily = calendar.tenure.once("job").daily_at("02:00").catch_up(HOUR * 6);
        let job = if is_daily { daily } else { calendar.cron("0 2 * * *") };
        for minute in [57, 60, 70] {
            calendar.set(5, 1, minute);
            assert_eq!(serves(&job).await, None, "{record}");
        }
        calendar.set(6, 2, 0);
        assert_eq!(serves(&job).await.unwrap(), "2027-01-06T02:00:00Z", "{record}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_without_the_option_knows_the_time_that_it_is_early_for() {
    let calendar = Calendar::new();
    calendar.set(31, 23, 55);
    let job = calendar.tenure.once("job");
    assert_eq!(serves(&job.clone().schedule("0 0 1 * *")).await.unwrap(), "2027-02-01T00:00:00Z");
    let Begun::Now(run) = job.every(HOUR).force(true).begin().await.unwrap() else { panic!("it is forced") };
    assert_eq!(run.scheduled_at(), None);
}

#[tokio::test(start_paused = true)]
async fn a_record_of_a_released_version_from_the_future_needs_attention() {
    let calendar = Calendar::new();
    calendar.set(300, 0, 0);
    calendar.store_record("run1 done 9 7@a;every=3600000").await;
    assert!(!calendar.status().await.needs_attention());
    calendar.set(1, 0, 0);
    let status = calendar.status().await;
    assert!(status.is_from_future && status.needs_attention() && status.started_at.is_none(), "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn only_a_calendar_job_catches_up_and_for_at_least_a_second() {
    let job = Calendar::new().tenure.once("job").catch_up(HOUR);
    for (job, why) in [
        (job.clone().every(HOUR), "only a daily or cron job"),
        (job.clone().tick("1"), "only a daily or cron job"),
        (job.clone().daily().catch_up(ms(999)), "at least 1s"),
    ] {
        assert_error(&job.begin().await.unwrap_err(), ErrorKind::Invalid, why);
    }
    assert!(serves(&job.daily().catch_up(Duration::MAX)).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_repair_registers_a_missing_record_and_starts_no_run() {
    let calendar = Calendar::new();
    let job = calendar.cron("0 2 * * *").force(true);
    calendar.set(1, 2, 1);
    for _ in 0..2 {
        assert!(job.repair_registration().await.unwrap());
        assert!(!job.repair_registration().await.unwrap());
        let status = calendar.status().await;
        assert!(!status.has_run && !status.needs_attention());
        assert_eq!(status.next_due, Some(UNIX_EPOCH + time(2, 2, 0)));
        assert!(calendar.tenure.forget_job("job", MINUTE).await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn a_repair_replaces_only_an_overdue_schedule_and_only_if_it_has_missed_no_time_itself() {
    // The other schedule runs at 10:30, and then misses 11:30.
    for (own, due, is_replaced) in [
        ("0 2 * * *", time(2, 2, 0), true),
        ("0 11 * * *", time(2, 11, 0), true),
        ("58 11 * * *", time(1, 11, 58), true),
        ("30 11 * * *", time(1, 11, 30), false),
        ("40 11 * * *", time(1, 11, 30), false),
    ] {
        let calendar = Calendar::new();
        let job = calendar.cron(own).catch_up(MINUTE * 5);
        calendar.set(1, 10, 30);
        assert!(serves(&calendar.cron("30 * * * *").catch_up(MINUTE * 5)).await.is_some());
        for minute in [29, 34] {
            calendar.set(1, 11, minute);
            assert!(!job.repair_registration().await.unwrap());
        }
        calendar.set(1, 12, 0);
        assert_eq!(job.repair_registration().await.unwrap(), is_replaced, "{own}");
        let status = calendar.status().await;
        assert_eq!((status.next_due, status.is_overdue), (Some(UNIX_EPOCH + due), !is_replaced), "{own}");
        assert_eq!((status.schedule == Some(format!("{own} UTC")), status.has_run), (is_replaced, true));
        assert!(!job.repair_registration().await.unwrap());
    }
}

#[tokio::test(start_paused = true)]
async fn a_repair_keeps_the_time_zone_and_an_overdue_time_that_an_edit_has_kept() {
    let calendar = Calendar::new();
    calendar.set(1, 10, 30);
    assert!(serves(&calendar.cron("30 * * * *")).await.is_some());
    calendar.set(1, 20, 0);
    assert!(!calendar.cron("0 2 * * * Asia/Tokyo").change_zone(true).repair_registration().await.unwrap());
    let edited = calendar.cron("0 2 * * *");
    assert_eq!(serves(&edited).await, None);
    assert!(!edited.repair_registration().await.unwrap());
    assert!(calendar.status().await.is_overdue);
}
