//! Runs that are retried or handed back, and results that are recorded late.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure::engine::Record;
use tenure::{ErrorKind, JobHandle, JobRun, JobStatus, Once, RunState};
use tokio::time::{Instant, sleep};

use super::faulty_store::{NEW_YEAR, Store};
use super::{HOUR, expect_run, expect_skip};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(86_400);
const TTL: Duration = tenure::DEFAULT_TTL;

#[derive(Clone, Copy)]
enum Behavior {
    Succeed,
    Fail,
    /// Works until its service stops.
    HandBack,
    HandBackImmediately,
    Hang,
}

/// Replicas of a job that is due at midnight, which is when the store's clock begins.
#[derive(Clone)]
struct Fleet {
    store: Arc<Store>,
    /// How long each run works before it acts.
    work: Duration,
    /// The store's time at each start, and the date of its scheduled time.
    starts: Arc<Mutex<Vec<(Duration, String)>>>,
}

impl Fleet {
    fn new(work: Duration) -> Fleet {
        Fleet { store: Store::new(), work, starts: Arc::default() }
    }

    fn job(&self, replica: u64) -> Once {
        self.store.client(replica).0.once("job").daily().catch_up(MINUTE * 5)
    }

    fn start(&self, job: &Once, behavior: Behavior) -> JobHandle {
        let fleet = self.clone();
        job.start(async move |run| fleet.run(&run, behavior).await).unwrap()
    }

    async fn run(&self, run: &JobRun, behavior: Behavior) -> Result<(), &'static str> {
        let date = run.scheduled_at().map(|time| time.to_string()[5..10].to_owned()).unwrap_or_default();
        self.starts.lock().unwrap().push((self.store.now() - NEW_YEAR, date));
        sleep(self.work).await;
        match behavior {
            Behavior::Succeed => {}
            Behavior::Fail => return Err("it fails"),
            Behavior::HandBack => {
                run.stopping().await;
                run.hand_back();
            }
            Behavior::HandBackImmediately => run.hand_back(),
            Behavior::Hang => pending().await,
        }
        Ok(())
    }

    fn seconds(&self) -> Vec<u64> {
        self.starts.lock().unwrap().iter().map(|(time, _)| time.as_secs()).collect()
    }

    fn dates(&self) -> Vec<String> {
        self.starts.lock().unwrap().iter().map(|(_, date)| date.clone()).collect()
    }

    async fn status(&self) -> JobStatus {
        self.store.client(99).0.job_status("job").await.unwrap().unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_share_the_retries_of_each_time_and_their_backoff() {
    let fleet = Fleet::new(Duration::ZERO);
    for replica in 1..=3 {
        fleet.start(&fleet.job(replica).retries(3), Behavior::Fail);
    }
    sleep(DAY + HOUR).await;
    assert_eq!(fleet.seconds(), [0, 1, 3, 7, 86_400, 86_401, 86_403, 86_407]);
    let status = fleet.status().await;
    assert_eq!((status.attempt, status.consecutive_failures), (Some(4), 8));
}

#[tokio::test(start_paused = true)]
async fn a_period_has_its_retries_too() {
    let fleet = Fleet::new(Duration::ZERO);
    fleet.start(&fleet.store.client(1).0.once("job").every(HOUR).retries(1), Behavior::Fail);
    sleep(HOUR + MINUTE).await;
    assert_eq!(fleet.seconds(), [0, 1, 3601, 3602]);
}

#[tokio::test(start_paused = true)]
async fn retries_count_from_the_failure_and_end_when_a_later_time_is_due() {
    let fleet = Fleet::new(Duration::ZERO);
    fleet.start(&fleet.job(1).retries(100).max_hold(HOUR * 10).catch_up(HOUR * 7), Behavior::Hang);
    sleep(DAY + HOUR * 7).await;
    assert_eq!(fleet.dates(), ["01-01", "01-01", "01-01", "01-02"]);
    assert_eq!(fleet.status().await.attempt, Some(1));
}

#[tokio::test(start_paused = true)]
async fn another_replica_retries_a_run_that_dies_after_the_catch_up() {
    let fleet = Fleet::new(Duration::ZERO);
    let dying = expect_run(&fleet.job(1).retries(1)).await;
    fleet.start(&fleet.job(2).retries(1), Behavior::Succeed);
    sleep(HOUR).await;
    drop(dying);
    sleep(TTL + SECOND).await;
    assert_eq!(fleet.dates(), ["01-01"]);
    assert_eq!(fleet.status().await.state, RunState::Done);
}

#[tokio::test(start_paused = true)]
async fn a_single_caller_waits_for_the_backoff_until_no_retry_is_left() {
    let job = Store::new().client(1).0.once("job").tick("1").retries(2);
    let began = Instant::now();
    for second in [0, 1, 3] {
        let run = expect_run(&job).await;
        assert_eq!(began.elapsed(), SECOND * second);
        let _ = run.fail().await.unwrap();
        assert_eq!(job.begin_within(Duration::ZERO).await.unwrap_err().kind(), ErrorKind::RunFailed);
    }
    assert_eq!(job.begin().await.unwrap_err().kind(), ErrorKind::RunFailed);
}

#[tokio::test(start_paused = true)]
async fn a_later_tick_does_not_pass_a_retry() {
    let store = Store::new();
    let job = |replica, tick| store.client(replica).0.once("job").tick(tick).retries(1);
    let first = expect_run(&job(1, "1")).await;
    let retry = tokio::spawn(job(2, "1").begin());
    sleep(SECOND).await;
    let later = tokio::spawn(job(3, "2").begin());
    sleep(SECOND).await;
    let _ = first.fail().await.unwrap();
    let retry = retry.await.unwrap().unwrap().into_run().unwrap();
    assert!(!later.is_finished());
    let _ = retry.succeed().await.unwrap();
    assert!(later.await.unwrap().unwrap().into_run().is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_failure_without_the_new_details_has_no_retry_left() {
    for behavior in [Behavior::Fail, Behavior::HandBack] {
        let fleet = Fleet::new(Duration::ZERO);
        let handle = fleet.start(&fleet.job(1).retries(3), behavior);
        sleep(SECOND / 2).await;
        handle.stop().await;
        // An older client that writes the record again drops what it does not know.
        let (record, written_at) = fleet.store.written().unwrap();
        let text = String::from_utf8(record.0.to_vec()).unwrap();
        assert!(text.starts_with("run1 failed ") && text.contains(";attempt=1"), "{text}");
        let rewritten = text.replace(";attempt=1", "").replace(";back=1", "");
        fleet.store.restart(Some((Record(rewritten.into_bytes()), written_at)));
        sleep(MINUTE).await;
        assert_eq!(expect_skip(&fleet.job(2).retries(3)).await.state, RunState::Failed);
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_is_handed_back_through_a_deployment_long_after_the_catch_up() {
    let fleet = Fleet::new(Duration::ZERO);
    let mut running = fleet.start(&fleet.job(1), Behavior::HandBack);
    for (replica, behavior) in [(2, Behavior::HandBack), (3, Behavior::Succeed)] {
        sleep(SECOND).await;
        let next = fleet.start(&fleet.job(replica), behavior);
        sleep(HOUR).await;
        assert!(running.is_active() && !next.is_active());
        running.stop().await;
        assert!(running.last_error().is_none());
        sleep(TTL + SECOND).await;
        running = next;
    }
    assert_eq!(fleet.dates(), ["01-01"; 3]);
    let status = fleet.status().await;
    assert!(
        status.state == RunState::Done && !status.needs_attention() && !status.is_handed_back,
        "{status:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_run_that_was_handed_back_is_overdue_and_uses_no_retry() {
    let fleet = Fleet::new(Duration::ZERO);
    let handle = fleet.start(&fleet.job(1).retries(1), Behavior::HandBack);
    sleep(SECOND).await;
    handle.stop().await;
    let status = fleet.status().await;
    assert!(status.is_handed_back && status.is_overdue && status.consecutive_failures == 0, "{status:?}");
    assert_eq!(status.next_due, Some(std::time::UNIX_EPOCH + NEW_YEAR));
    sleep(HOUR).await;
    fleet.start(&fleet.job(2).retries(1), Behavior::Fail);
    sleep(HOUR).await;
    assert_eq!(fleet.seconds(), [0, 3601, 3602]);
}

#[tokio::test(start_paused = true)]
async fn a_later_time_replaces_a_run_that_was_handed_back_even_after_its_catch_up() {
    let fleet = Fleet::new(Duration::ZERO);
    let handle = fleet.start(&fleet.job(1), Behavior::HandBack);
    sleep(SECOND).await;
    handle.stop().await;
    sleep(DAY + HOUR).await;
    fleet.start(&fleet.job(2), Behavior::Succeed);
    sleep(HOUR).await;
    assert_eq!(fleet.dates(), ["01-01", "01-02"]);
}

#[tokio::test(start_paused = true)]
async fn only_the_job_hands_its_run_back_and_only_after_the_signal() {
    for (behavior, cause) in [(Behavior::HandBackImmediately, "not stopping"), (Behavior::Hang, "deadline")] {
        let fleet = Fleet::new(Duration::ZERO);
        let handle = fleet.start(&fleet.job(1), behavior);
        sleep(SECOND).await;
        fleet.start(&fleet.job(2), Behavior::Succeed);
        handle.stop_within(SECOND).await;
        sleep(HOUR).await;
        let status = fleet.status().await;
        assert!(status.consecutive_failures == 1 && status.cause.unwrap().contains(cause));
        assert_eq!(fleet.seconds(), [0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_result_is_recorded_when_the_store_returns() {
    for (behavior, state, cause) in
        [(Behavior::Succeed, RunState::Done, None), (Behavior::Fail, RunState::Failed, Some("&str"))]
    {
        let fleet = Fleet::new(SECOND * 2);
        let (tenure, connection) = fleet.store.client(1);
        let retries = u32::from(state == RunState::Done);
        fleet.start(&tenure.once("job").daily().retries(retries), behavior);
        sleep(SECOND).await;
        connection.set_down(true);
        sleep(MINUTE * 2).await;
        assert_eq!(fleet.status().await.duration, None, "the run looks dead");
        connection.set_down(false);
        sleep(MINUTE).await;
        let status = fleet.status().await;
        assert_eq!(
            (status.state, status.cause.as_deref(), status.duration),
            (state, cause, Some(SECOND * 2))
        );
        assert_eq!(fleet.seconds(), [0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_result_replaces_no_other_run() {
    let fleet = Fleet::new(SECOND * 2);
    let (tenure, connection) = fleet.store.client(1);
    fleet.start(&tenure.once("job").daily(), Behavior::Succeed);
    sleep(SECOND).await;
    connection.set_down(true);
    sleep(MINUTE).await;
    drop(expect_run(&fleet.job(2).force(true)).await);
    connection.set_down(false);
    sleep(MINUTE).await;
    assert_eq!(fleet.status().await.consecutive_failures, 2);
}

#[tokio::test(start_paused = true)]
async fn the_result_of_work_that_was_told_of_a_loss_is_not_kept() {
    let store = Store::new();
    let (tenure, connection) = store.client(1);
    let job = tenure.once("job").daily();
    let run = job.next_run().await.unwrap();
    connection.set_down(true);
    run.lease().lost().await;
    assert!(run.succeed().await.is_err());
    connection.set_down(false);
    assert!(tokio::time::timeout(MINUTE, job.next_run()).await.is_err());
    assert_eq!(tenure.job_status("job").await.unwrap().unwrap().state, RunState::Failed);
}
