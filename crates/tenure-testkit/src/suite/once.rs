//! Run-once jobs through the public API, and the run records that outlive their locks.

use std::time::Duration;

use tenure::{Begun, ErrorKind, RunState};

use super::tools::*;

const HOUR: Duration = Duration::from_secs(3600);

cases! { once:

/// Many clients start a job at the same moment, and it runs once, though it ends at once.
async fn many_start_it_and_one_runs_it(h) needs [Notes] {
    let key = key("job");
    let mut clients = Vec::new();
    for _ in 0..4 {
        clients.push(h.tenure().await);
    }
    for tick in 0..rounds(10) {
        let mut tasks = tokio::task::JoinSet::new();
        for tenure in clients.iter().cycle().take(12) {
            let once = tenure.once(&key).tick(format!("{tick}")).ttl(LONG);
            tasks.spawn(async move {
                match once.begin().await.expect("an answer") {
                    Begun::Already(_) => 0,
                    Begun::Now(run) => {
                        let _ = run.end(true).await.expect("ended");
                        1
                    }
                }
            });
        }
        let runs: u32 = within(HANG, "an end", tasks.join_all()).await.iter().sum();
        assert_eq!(runs, 1, "tick {tick}");
    }
    is_free(h, &key).await;
}

/// A day begins at the named time by the store's clock, less the slack. A run before that takes nothing from it.
async fn a_day_has_one_run_from_its_beginning_on(h) needs [Notes] {
    let (tenure, key) = (h.tenure().await, key("nightly"));
    let now = || async { tenure.engine().time(&key).await.expect("a time").as_secs() };
    // The day begins at any second that is wanted: a whole minute, less the slack.
    let day = |begins: u64| {
        let minute = begins.div_ceil(60);
        let time = format!("{:02}:{:02}", minute / 60 % 24, minute % 60);
        let slack = Duration::from_secs(minute * 60 - begins);
        tenure.once(&key).daily_at(time).slack(slack).ttl(LONG)
    };
    let Begun::Now(run) = day(now().await - 1).begin().await.expect("an answer") else { panic!("it never ran") };
    let _ = run.end(true).await.expect("ended");
    let begins = now().await + 1;
    assert!(matches!(day(begins + 3600).begin().await.expect("an answer"), Begun::Already(_)), "it ran that day");
    eventually(HANG, "the next day", true, || async { now().await > begins }).await;
    let Begun::Now(run) = day(begins).begin().await.expect("an answer") else { panic!("its day has begun") };
    let _ = run.end(true).await.expect("ended");
    assert!(matches!(day(begins).begin().await.expect("an answer"), Begun::Already(_)));
    let other = tenure.once(&key).daily_at("02:00 Europe/Berlin").begin().await.expect_err("another zone");
    assert!(other.to_string().contains("in the time zone UTC, not Europe/Berlin"), "{other}");
    nothing_but_records(h).await;
}

/// The record tells how the last run ended, even if its client lost the key before it could write that.
async fn a_run_that_was_lost_has_failed(h) needs [Notes] {
    let (one, other, key) = (h.tenure().await, h.tenure().await, key("lost-job"));
    let job = |tenure: &tenure::Tenure| tenure.once(&key).every(HOUR).ttl(LONG);
    let Begun::Now(run) = job(&one).begin().await.expect("an answer") else { panic!("it never ran") };
    let last = |begun: Begun| match begun {
        Begun::Already(last) => last,
        Begun::Now(_) => panic!("it runs twice within an hour"),
    };
    assert_eq!(last(job(&other).begin().await.expect("an answer")).state, RunState::Running);
    h.evict(&key).await;
    assert!(run.end(true).await.expect_err("it was lost").is_lost());
    let last = last(job(&other).begin().await.expect("an answer"));
    assert_eq!(last.state, RunState::Failed);
    assert!(last.started_ago < HANG * 5, "{last:?}");
    let Begun::Now(run) = job(&other).retry_failed(true).begin().await.expect("an answer") else {
        panic!("it failed, and is not tried again")
    };
    let _ = run.end(true).await.expect("ended");
    assert!(matches!(job(&one).retry_failed(true).begin().await.expect("an answer"), Begun::Already(_)));
    nothing_but_records(h).await;
}

/// Pruning deletes the expired records of ended and dead runs, and no others.
async fn only_expired_records_are_pruned(h) needs [Notes] {
    const KEEP: Duration = Duration::from_secs(1);
    let tenure = h.tenure().await;
    let [ended, dead, running, replaced, recent] = ["ended", "a}dead/run", "running", "replaced", "recent"].map(key);
    let job = |key: &tenure::Key, tick: &str| tenure.once(key).tick(tick).ttl(LONG);
    let begin = async |job: tenure::Once| job.begin().await.expect("an answer").into_run().expect("it is due");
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
    let look = async |key: &tenure::Key| tenure.look(key).await.expect("a view");
    eventually(HANG, "the expiry", true, || async { look(&dead).await.last_run().is_none() }).await;
    // Pruning is optional for an engine.
    if !tenure.prune(HOUR).await.is_err_and(|error| error.kind() == ErrorKind::Unsupported) {
        eventually(HANG, "the deletion", true, || async {
            tenure.prune(HOUR).await.expect("pruned");
            look(&dead).await.note.is_none() && look(&ended).await.note.is_none()
        })
        .await;
    }
    for (key, state) in [(&running, RunState::Running), (&replaced, RunState::Done), (&recent, RunState::Done)] {
        assert_eq!(look(key).await.last_run().map(|last| last.state), Some(state), "{key}");
    }
    let _ = run.succeed().await.expect("ended");
}

}
