//! Run-once jobs through the public API, and the run records that outlive their locks.

use std::time::Duration;

use tenure::{Begun, ErrorKind, RunState};
use tenure_lab::patience::{HANG, rounds};

use super::tools::assertions::{assert_free, assert_only_run_records};
use super::tools::clients::within;
use super::tools::keys::{LONG_TTL, key};
use super::tools::polling::eventually;

const HOUR: Duration = Duration::from_secs(3600);

cases! { once:

/// A job that many clients start concurrently runs once, although it ends immediately.
async fn concurrent_starts_run_a_job_once(h) needs [Notes] {
    let key = key("job");
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(h.tenure().await);
    }
    for tick in 0..rounds(10) {
        let mut tasks = tokio::task::JoinSet::new();
        for tenure in clients.iter().cycle().take(12) {
            let once = tenure.once(&key).tick(format!("{tick}")).ttl(LONG_TTL);
            tasks.spawn(async move {
                match once.begin().await.expect("a reply") {
                    Begun::Already(_) => 0,
                    Begun::Now(run) => {
                        let _ = run.succeed().await.expect("ended");
                        1
                    }
                }
            });
        }
        let runs: u32 = within(HANG, "the end of the tasks", tasks.join_all()).await.iter().sum();
        assert_eq!(runs, 1, "tick {tick}");
    }
    assert_free(h, &key).await;
}

/// A day begins at the configured time minus the slack, by the store's clock. An earlier run does not count
/// for that day.
async fn a_daily_job_runs_once_per_day(h) needs [Notes] {
    let tenure = h.tenure().await;
    let key = key("nightly");
    let now = || async { tenure.engine().time(&key).await.expect("a time").as_secs() };
    // The configured time is a whole minute, so the slack moves the start of the day to the desired second.
    let day = |begins: u64| {
        let minute = begins.div_ceil(60);
        let time = format!("{:02}:{:02}", minute / 60 % 24, minute % 60);
        let slack = Duration::from_secs(minute * 60 - begins);
        tenure.once(&key).daily_at(time).slack(slack).ttl(LONG_TTL)
    };
    // A day that began before the server's promotion would be unknown.
    let complete_since = || tenure.engine().records_complete_since(&key).unwrap_or_default().as_secs();
    eventually(HANG, "complete records", true, || async { now().await - 1 > complete_since() }).await;
    let Begun::Now(run) = day(now().await - 1).begin().await.expect("a reply") else {
        panic!("the first run was skipped")
    };
    let _ = run.succeed().await.expect("ended");
    let begins = now().await + 1;
    assert!(
        matches!(day(begins + 3600).begin().await.expect("a reply"), Begun::Already(_)),
        "it ran that day"
    );
    eventually(HANG, "the next day", true, || async { now().await > begins }).await;
    let Begun::Now(run) = day(begins).begin().await.expect("a reply") else {
        panic!("the run of the new day was skipped")
    };
    let _ = run.succeed().await.expect("ended");
    assert!(matches!(day(begins).begin().await.expect("a reply"), Begun::Already(_)));
    let other = tenure.once(&key).daily_at("02:00 Europe/Berlin").begin().await.expect_err("another zone");
    assert!(other.to_string().contains("in the time zone UTC, not Europe/Berlin"), "{other}");
    assert_only_run_records(h).await;
}

/// A job that catches up is registered before its first run, and a run serves the time that has passed.
async fn a_job_that_catches_up_is_registered_and_serves_its_time(h) needs [Notes] {
    let tenure = h.tenure().await;
    let key = key("catching-up");
    let time = tenure.engine().time(&key).await.expect("a time").as_secs() / 3600 * 3600 - 2 * 3600;
    let job = |catch_up| tenure.once(&key).daily_at(format!("{}:00", time / 3600 % 24)).catch_up(catch_up).ttl(LONG_TTL);
    let status = async || tenure.job_status(&key).await.expect("a reply").expect("a record");
    assert!(!job(HOUR).begin().await.expect("a reply").into_run().expect_err("it is too late").exists());
    let registered = status().await;
    assert!(!registered.has_run && !registered.needs_attention(), "{registered:?}");
    let is_unknown = tenure.engine().records_complete_since(&key).is_some_and(|since| time < since.as_secs());
    if is_unknown {
        assert_eq!(job(HOUR * 4).begin().await.expect_err("the time is unknown").kind(), ErrorKind::RunUnknown);
    }
    let run = job(HOUR * 4).force(is_unknown).begin().await.expect("a reply").into_run().expect("it is due");
    let served = run.scheduled_at().expect("a scheduled time").system_time();
    assert_eq!(served, std::time::UNIX_EPOCH + Duration::from_secs(time));
    let _ = run.fail().await.expect("ended");
    let run = job(HOUR * 4).retry_failed(true).begin().await.expect("a reply").into_run().expect("it is retried");
    assert_eq!(status().await.consecutive_failures, 1);
    let _ = run.succeed().await.expect("ended");
    let done = status().await;
    assert!(done.next_due == Some(served + HOUR * 24) && !done.needs_attention(), "{done:?}");
    assert_only_run_records(h).await;
}

/// A run counts as failed if its client lost the lock before it could record the outcome.
async fn a_run_that_was_lost_has_failed(h) needs [Notes] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("lost-job");
    let job = |tenure: &tenure::Tenure| tenure.once(&key).every(HOUR).ttl(LONG_TTL);
    let Begun::Now(run) = job(&one).begin().await.expect("a reply") else {
        panic!("the first run was skipped")
    };
    let last = |begun: Begun| match begun {
        Begun::Already(last) => last,
        Begun::Now(_) => panic!("it runs twice within an hour"),
    };
    assert_eq!(last(job(&other).begin().await.expect("a reply")).state, RunState::Running);
    h.evict(&key).await;
    assert!(run.succeed().await.expect_err("it was lost").is_lost());
    let last = last(job(&other).begin().await.expect("a reply"));
    assert_eq!(last.state, RunState::Failed);
    assert!(last.started_ago < HANG * 5, "{last:?}");
    let Begun::Now(run) = job(&other).retry_failed(true).begin().await.expect("a reply") else {
        panic!("the failed run was not retried")
    };
    let _ = run.succeed().await.expect("ended");
    assert!(matches!(job(&one).retry_failed(true).begin().await.expect("a reply"), Begun::Already(_)));
    assert_only_run_records(h).await;
}

/// Pruning deletes the expired records of ended and dead runs, and no others.
async fn only_expired_records_are_pruned(h) needs [Notes] {
    const KEEP: Duration = Duration::from_secs(1);
    let tenure = h.tenure().await;
    let [ended, dead, running, replaced, recent] =
        ["ended", "a}dead/run", "running", "replaced", "recent"].map(key);
    let job = |key: &tenure::Key, tick: &str| tenure.once(key).tick(tick).ttl(LONG_TTL);
    let begin = async |job: tenure::Once| job.begin().await.expect("a reply").into_run().expect("it is due");
    let run = begin(job(&running, "1").keep_for(KEEP)).await;
    for job in [
        job(&replaced, "1").keep_for(KEEP),
        job(&replaced, "2;keep=0"),
        job(&recent, "1").keep_for(HOUR),
        job(&ended, "1").keep_for(KEEP),
    ] {
        let _ = begin(job).await.succeed().await.expect("ended");
    }
    drop(begin(job(&dead, "1").keep_for(KEEP)).await);
    let inspect = async |key: &tenure::Key| tenure.inspect(key).await.expect("a view");
    eventually(HANG, "the expiry", true, || async { inspect(&dead).await.last_run().is_none() }).await;
    // Pruning is optional for an engine.
    if !tenure.prune(HOUR).await.is_err_and(|error| error.kind() == ErrorKind::Unsupported) {
        eventually(HANG, "the deletion", true, || async {
            tenure.prune(HOUR).await.expect("pruned");
            inspect(&dead).await.record.is_none() && inspect(&ended).await.record.is_none()
        })
        .await;
    }
    for (key, state) in
        [(&running, RunState::Running), (&replaced, RunState::Done), (&recent, RunState::Done)]
    {
        assert_eq!(inspect(key).await.last_run().map(|last| last.state), Some(state), "{key}");
    }
    let _ = run.succeed().await.expect("ended");
}

}
