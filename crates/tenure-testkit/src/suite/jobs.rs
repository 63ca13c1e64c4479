//! The order in which jobs run and write their records, and what an operator can see of them.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tenure::engine::Record;
use tenure::internals::unpoisoned::Mutex;
use tenure::{ErrorKind, Once, Run, RunState, Tenure};
use tenure_lab::patience::HANG;
use tokio::task::JoinSet;

use super::tools::assertions::assert_only_run_records;
use super::tools::clients::within;
use super::tools::keys::{LONG_TTL, key, short_ttl};
use super::tools::requests::{acquire_free, release};
use super::tools::scenarios::wait_until_queued;

const HOUR: Duration = Duration::from_secs(3600);

cases! { jobs:

/// Ticks that arrive in order during a run all run, in that order, whether or not their callers share a client.
async fn callers_of_a_job_wait_in_order(h) needs [Notes, Queue] {
    let clients = [h.tenure().await, h.tenure().await];
    let key = key("ticks");
    let job = |tick: usize| clients[tick / 2 % 2].once(&key).tick(tick.to_string()).ttl(LONG_TTL);
    let first = begin(job(0)).await;
    let ran = Arc::new(Mutex::new(Vec::new()));
    let mut callers = JoinSet::new();
    for tick in 1..=5 {
        let job = job(tick);
        let ran = ran.clone();
        callers.spawn(async move {
            let run = begin(job).await;
            ran.lock().push(tick);
            let _ = run.succeed().await.expect("ended");
        });
        wait_until_queued(&clients[0], &key, tick).await;
    }
    let _ = first.succeed().await.expect("ended");
    within(HANG, "the runs", callers.join_all()).await;
    assert_eq!(*ran.lock(), [1, 2, 3, 4, 5]);
    assert_only_run_records(h).await;
}

/// The server is paused from before the job is due until after that. One of the waiting replicas then runs it.
async fn a_service_runs_its_job_after_an_outage_across_the_due_time(h) needs [Notes, Faults] is [Disruptive] {
    let faults = h.faults().expect("the case needs faults");
    let period = Duration::from_secs(3);
    let key = key("service");
    let mut jobs = Vec::new();
    for _ in 0..3 {
        jobs.push(h.tenure().await.once(&key).every(period).ttl(short_ttl(h).max(period * 3)));
    }
    let first = within(HANG, "the first run", jobs[0].next_run()).await.expect("a job without a record is due");
    let first_token = first.lease().token();
    let _ = first.succeed().await.expect("ended");
    let mut replicas: JoinSet<_> = jobs.iter().map(Once::next_run).collect();
    faults.pause().await;
    tokio::time::sleep(period * 2).await;
    faults.resume().await;

    let second = within(HANG, "the second run", replicas.join_next()).await.expect("three replicas");
    let second = second.expect("no panic").expect("an outage is no error");
    assert!(second.lease().token() > first_token);
    // The others keep waiting, because runs never overlap.
    assert!(tokio::time::timeout(period, replicas.join_next()).await.is_err() || !second.lease().is_held());
}

/// A caller leaves the queue once it can skip the job, although the lock is still held.
async fn a_waiting_caller_skips_as_soon_as_it_can(h) needs [Notes] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("retried");
    let job = |tenure: &Tenure| tenure.once(&key).tick("1").retry_failed(true).ttl(LONG_TTL);
    let run = begin(job(&one)).await;
    let waiting = tokio::spawn(job(&other).begin());
    wait_until_queued(&one, &key, 1).await;
    run.record_success().await.expect("recorded");
    let begun = within(HANG, "the skip", waiting).await.expect("no panic").expect("a reply");
    assert_eq!(begun.into_run().expect_err("it has run").state, RunState::Done);
    assert_eq!(one.inspect(&key).await.expect("a view").waiters, []);
    let _ = run.succeed().await.expect("ended");
    assert_only_run_records(h).await;
}

/// A caller of a tick waits for its run, and fails if that run has failed or died.
async fn a_caller_of_a_tick_fails_with_its_run(h) needs [Notes] {
    let one = h.tenure().await;
    let other = h.tenure().await;
    let key = key("failed-tick");
    for (tick, is_recorded) in [("1", true), ("2", false)] {
        let job = |tenure: &Tenure| tenure.once(&key).tick(tick).ttl(LONG_TTL);
        let run = begin(job(&one)).await;
        let waiting = tokio::spawn(job(&other).begin());
        wait_until_queued(&one, &key, 1).await;
        if is_recorded {
            run.record_failure().await.expect("recorded");
        }
        drop(run);
        let error = within(HANG, "the outcome", waiting).await.expect("no panic").expect_err("the tick has failed");
        assert_eq!(error.kind(), ErrorKind::RunFailed, "{error}");
    }
}

/// A write that arrives after a later one of the same owner changes nothing. Another owner counts from the start.
async fn r19_a_late_write_never_replaces_a_newer_record(h) needs [Notes] {
    let engine = h.engine().await;
    let key = key("late-record");
    let stored = async || engine.inspect(&key).await.expect("a view").record.map(|(record, _)| record);
    // The second is the record of a run that was withdrawn.
    for (state, expiry) in [("done 5", ""), ("failed 5", ";keep=0"), ("done 5", ";keep=3600000")] {
        let entry = acquire_free(&*engine, &key, LONG_TTL).await;
        let record = |state: &str, write: u32, expiry: &str| {
            Record(format!("run1 {state} 1@host;owner={};write={write:010}{expiry} 7", entry.owner).into())
        };
        let running = record("running 0", 9, "");
        let ended = record(state, 10, expiry);
        for (written, expected) in [(&running, &running), (&ended, &ended), (&running, &ended)] {
            engine.write_record(&entry, written).await.expect("accepted");
            assert_eq!(stored().await.as_ref(), Some(expected));
        }
        release(&*engine, &entry).await;
    }
}

/// A run that has died is not in progress, even while another client holds its key.
async fn a_dead_run_has_failed_while_another_client_holds_the_key(h) needs [Notes] {
    let tenure = h.tenure().await;
    let key = key("repaired");
    let state = async || tenure.job_status(&key).await.expect("a reply").expect("a record").state;
    let run = begin(tenure.once(&key).every(HOUR).ttl(LONG_TTL)).await;
    assert_eq!(state().await, RunState::Running);
    drop(run);
    let lease = tenure.mutex(&key).ttl(LONG_TTL).acquire().await.expect("acquired");
    assert_eq!(state().await, RunState::Failed);
    let _ = lease.release().await.expect("released");
}

/// A listing has the jobs with its prefix, and neither plain locks nor forgotten jobs.
async fn jobs_are_listed_and_forgotten(h) needs [Notes] {
    let tenure = h.tenure().await;
    let base = key("listed");
    let [plain, odd, forgotten, outside] = ["/a", "/{*}%_ü/b", "/c", "-d"].map(|name| format!("{base}{name}"));
    for key in [&plain, &odd, &forgotten, &outside] {
        let _ = begin(tenure.once(key).every(HOUR).ttl(LONG_TTL)).await.succeed().await.expect("ended");
    }
    let lease = tenure.mutex(format!("{base}/lock")).ttl(LONG_TTL).acquire().await.expect("acquired");
    assert!(tenure.forget_job(&forgotten, HANG).await.expect("a reply"));
    assert!(!tenure.forget_job(&forgotten, HANG).await.expect("a reply"));
    assert_eq!(listed(&tenure, &format!("{base}/")).await, BTreeSet::from([plain, odd.clone()]));
    assert_eq!(listed(&tenure, &format!("{base}/{{*}}%_")).await, BTreeSet::from([odd]));
    let _ = begin(tenure.once(&forgotten).every(HOUR).ttl(LONG_TTL)).await.succeed().await.expect("ended");
    let _ = lease.release().await.expect("released");
}

/// A listing tells a run in progress from one that has died, and dates each run as `job_status` does.
async fn a_listing_agrees_with_the_status_of_each_job(h) needs [Notes] {
    let tenure = h.tenure().await;
    let base = key("states");
    let job = |name: &str| tenure.once(format!("{base}/{name}")).every(HOUR).ttl(LONG_TTL);
    let _ = begin(job("done")).await.succeed().await.expect("ended");
    drop(begin(job("failed")).await);
    let lease = tenure.mutex(format!("{base}/failed")).ttl(LONG_TTL).acquire().await.expect("acquired");
    let run = begin(job("running")).await;
    let mut states = HashSet::new();
    let mut jobs = tenure.list_jobs(base.as_str());
    while let Some(listed) = jobs.next().await.expect("listed") {
        assert_eq!(listed.key.as_str(), format!("{base}/{}", listed.state));
        let alone = tenure.job_status(&listed.key).await.expect("a reply").expect("a record");
        let [one, other] = [&listed, &alone].map(|job| job.started_at.expect("a date"));
        assert!(one.max(other) < one.min(other) + HANG, "{listed:?} and {alone:?}");
        states.insert(listed.state);
    }
    assert_eq!(states.len(), 3, "{states:?}");
    let _ = run.succeed().await.expect("ended");
    let _ = lease.release().await.expect("released");
}

}

async fn begin(job: Once) -> Run {
    job.begin().await.expect("a reply").into_run().expect("it is due")
}

pub(super) async fn listed(tenure: &Tenure, starts_with: &str) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let mut jobs = tenure.list_jobs(starts_with);
    while let Some(job) = jobs.next().await.expect("listed") {
        keys.insert(job.key.to_string());
    }
    keys
}
