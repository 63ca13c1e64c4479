//! Run records: their expiry, runs that are withdrawn, and the outcomes that `Once::run` records.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, LockEntry, Page, Record, RenewRequest, Renewed,
    View,
};
use tenure::{
    Background, Error, ErrorKind, Guarantees, JobOutcome, Key, LastRun, Once, Released, Result, Run,
    RunState, Tenure,
};
use tokio::time::sleep;

use crate::support::{assert_error, client, force_release, ms, settle, two_clients};

const HOUR: Duration = Duration::from_secs(3600);

async fn begin(once: &Once) -> Run {
    once.begin().await.unwrap().into_run().unwrap()
}

/// Runs the job if it is due, and returns whether it was.
async fn runs(once: &Once) -> bool {
    once.run(async |_| Ok::<_, ()>(())).await.unwrap().into_result().unwrap().is_some()
}

async fn last_run(tenure: &Tenure, key: &str) -> Option<LastRun> {
    tenure.inspect(key).await.unwrap().last_run()
}

#[tokio::test(start_paused = true)]
async fn run_records_the_outcome_of_the_job() {
    let (tenure, _) = client();
    let job = tenure.once("job").every(HOUR);
    let failed = job.run(async |lease| Err::<(), _>(lease.key().to_string())).await.unwrap();
    assert!(matches!(failed, JobOutcome::Failed(key) if key == "job"));
    let skipped = job.run(async |_| Ok::<_, ()>(1)).await.unwrap();
    assert!(matches!(skipped, JobOutcome::Skipped(last) if last.state == RunState::Failed));
    let retried = tokio::spawn(async move { job.retry_failed(true).run(async |_| Ok::<_, ()>(2)).await });
    assert!(matches!(retried.await.unwrap().unwrap(), JobOutcome::Succeeded(2)));
    assert_eq!(last_run(&tenure, "job").await.unwrap().state, RunState::Done);
    assert!(tenure.inspect("job").await.unwrap().holders.is_empty());
}

#[tokio::test(start_paused = true)]
async fn run_cancels_the_job_when_the_lock_is_lost() {
    let (tenure, other, _) = two_clients();
    let job = async |_: &tenure::Lease| {
        force_release(&other, "job").await;
        std::future::pending::<Result<(), ()>>().await
    };
    assert!(tenure.once("job").every(HOUR).run(job).await.unwrap_err().is_lost());
    assert_eq!(last_run(&other, "job").await.unwrap().state, RunState::Failed);
}

#[tokio::test(start_paused = true)]
async fn a_record_expires_after_its_run_has_ended_and_never_during_it() {
    let (tenure, other, _) = two_clients();
    let run = begin(&tenure.once("job").tick("1").keep_for(ms(10_000))).await;
    let same_tick = other.once("job").tick("1");
    sleep(ms(60_000)).await;
    assert_eq!(other.prune(Duration::ZERO).await.unwrap().records, 0);
    assert_eq!(last_run(&other, "job").await.unwrap().state, RunState::Running);
    assert!(same_tick.begin_within(ms(100)).await.unwrap_err().is_timed_out());
    let _ = run.succeed().await.unwrap();
    sleep(ms(9_900)).await;
    assert!(!runs(&same_tick).await);
    assert!(!last_run(&other, "job").await.unwrap().host.contains("keep"));
    sleep(ms(200)).await;
    assert_eq!(last_run(&other, "job").await, None);
    // This run has no expiry, and does not inherit one.
    assert!(runs(&same_tick).await);
    sleep(HOUR).await;
    assert_eq!(other.prune(Duration::ZERO).await.unwrap().records, 0);
    assert!(!runs(&same_tick).await);
}

#[tokio::test(start_paused = true)]
async fn prune_deletes_the_expired_records_of_ended_and_dead_runs() {
    let (tenure, _) = client();
    assert!(runs(&tenure.once("ended").every(HOUR).keep_for(HOUR)).await);
    assert!(runs(&tenure.once("longer").every(HOUR).keep_for(HOUR * 2)).await);
    drop(begin(&tenure.once("dead").every(HOUR).keep_for(HOUR)).await);
    settle().await;
    sleep(HOUR).await;
    assert_eq!(tenure.prune(HOUR * 720).await.unwrap().records, 2);
    for (key, is_kept) in [("ended", false), ("dead", false), ("longer", true)] {
        assert_eq!(tenure.inspect(key).await.unwrap().record.is_some(), is_kept, "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_expiry_that_could_repeat_a_run_is_rejected() {
    let (tenure, _) = client();
    let job = || tenure.once("job");
    for (job, why) in [
        (job().every(HOUR).keep_for(HOUR - ms(1)), "at least the period, which is 1h"),
        (job().every(HOUR * 24 * 31).keep_for(HOUR), "at least the period, which is 31d"),
        (job().keep_for(HOUR).every(HOUR * 2), "at least the period"),
        #[cfg(feature = "daily")]
        (job().daily().keep_for(HOUR * 47), "at least two days"),
        (job().tick("1").keep_for(Duration::ZERO), "at least 1s"),
        (job().tick("1").keep_for(Duration::MAX), "at most 36500 days"),
    ] {
        assert_error(&job.begin().await.unwrap_err(), ErrorKind::Invalid, why);
    }
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_run_leaves_the_job_as_it_was() {
    let (tenure, _) = client();
    let hourly = tenure.once("hourly").every(HOUR);
    let _ = begin(&hourly).await.abandon().await.unwrap();
    assert_eq!(last_run(&tenure, "hourly").await, None);
    assert!(runs(&hourly).await);

    let tick = |name| tenure.once("job").tick(name).keep_for(HOUR);
    assert!(runs(&tick("1")).await);
    sleep(HOUR / 4).await;
    let run = begin(&tick("2")).await;
    sleep(HOUR / 4).await;
    let _ = run.abandon().await.unwrap();
    let last = last_run(&tenure, "job").await.unwrap();
    assert_eq!((last.state, last.tick.as_deref()), (RunState::Done, Some("1")));
    assert!(last.started_ago.abs_diff(HOUR / 2) < ms(100), "{last:?}");
    sleep(HOUR / 2 + ms(100)).await;
    assert_eq!(last_run(&tenure, "job").await, None, "the expiry is unchanged too");
}

#[cfg(feature = "daily")]
#[tokio::test(start_paused = true)]
async fn the_zone_changes_even_if_the_job_is_skipped() {
    let (tenure, _) = client();
    let utc = tenure.once("job").daily_at("02:00");
    // This zone always has the same time as UTC, so the outcome does not depend on the time of day.
    let iceland = tenure.once("job").daily_at("02:00 Atlantic/Reykjavik");
    assert!(runs(&utc).await);
    assert_error(&iceland.begin().await.unwrap_err(), ErrorKind::Invalid, "change_zone");
    assert!(!runs(&iceland.clone().change_zone(true)).await);
    assert!(!runs(&iceland).await);
    assert_error(&utc.begin().await.unwrap_err(), ErrorKind::Invalid, "name that zone");
    sleep(HOUR * 24).await;
    assert!(runs(&iceland).await);
}

/// An engine that loses the reply to its first write of a record, and whose replies to releases take a second.
#[derive(Debug)]
struct LosesOneReply {
    store: Arc<dyn Engine>,
    has_lost: AtomicBool,
}

#[async_trait]
impl Engine for LosesOneReply {
    fn guarantees(&self) -> Guarantees {
        self.store.guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        self.store.acquire(request).await
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        self.store.renew(request).await
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        let released = self.store.release(entry).await;
        sleep(ms(1_000)).await;
        released
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.store.write_record(entry, record).await?;
        if self.has_lost.swap(true, Ordering::SeqCst) {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Unavailable, "the reply was lost").maybe())
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.store.inspect(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.store.list(starts_with, after).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.store.subscribe(listener);
    }
}

/// No run fails here, so no tick may run twice. The slow caller arrives between the two owners of the next tick.
#[tokio::test(start_paused = true)]
async fn a_restart_under_a_new_owner_does_not_let_an_earlier_tick_run_again() {
    let (slow, other, _) = two_clients();
    let engine = LosesOneReply { store: other.engine().clone(), has_lost: AtomicBool::new(false) };
    let restarting = Tenure::with_background(Arc::new(engine), Background::on_this_runtime(7));
    let earlier = slow.once("job").tick("5").retry_failed(true);
    let later = restarting.once("job").tick("6").retry_failed(true);
    assert!(runs(&earlier).await);
    let ran = tokio::join!(runs(&later), async {
        sleep(ms(500)).await;
        assert!(slow.inspect("job").await.unwrap().holders.is_empty());
        runs(&earlier).await
    });
    assert_eq!(ran, (true, false));
}
