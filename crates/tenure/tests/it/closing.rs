//! Closing a client while it runs work under a lock.

use std::future::pending;
use std::pin::pin;

use futures_util::FutureExt as _;
use futures_util::future::poll_immediate;
use tenure::engine::memory::Memory;
use tenure::{Background, ErrorKind, Result, RunState, Tenure};

use crate::support::{another, assert_error, client, client_on, holders, ms, settle};

/// Closes the client while `run` is not polled, like work that is inside a synchronous step.
async fn lock_outlasts<T>(tenure: Tenure, memory: &Memory, run: impl Future<Output = Result<T>>) {
    let mut run = pin!(run);
    assert!(poll_immediate(&mut run).await.is_none());
    let closing = tokio::spawn(tenure.close());
    tokio::time::sleep(ms(2000)).await;
    assert_eq!(holders(memory, "k").await, 1);
    assert!(!closing.is_finished());
    assert!(run.await.is_err_and(|error| error.is_lost()));
    closing.await.unwrap().unwrap();
    assert_eq!(holders(memory, "k").await, 0);
}

#[tokio::test(start_paused = true)]
async fn every_form_of_run_keeps_its_lock_until_the_work_is_dropped() {
    let (tenure, memory) = client();
    let lock = tenure.mutex("k").ttl(ms(600));
    lock_outlasts(tenure, &memory, lock.run(async |_| pending::<()>().await)).await;

    let (tenure, memory) = client();
    let lease = tenure.semaphore("k", 2).acquire().await.unwrap();
    lock_outlasts(tenure, &memory, lease.run(pending::<()>())).await;

    let (tenure, memory) = client();
    let set = tenure.lock_set([tenure.mutex("a"), tenure.mutex("k")]);
    lock_outlasts(tenure, &memory, set.run(async |_| pending::<()>().await)).await;

    let (tenure, memory) = client();
    let election = tenure.election("k");
    lock_outlasts(tenure, &memory, election.run("a", async |_| pending::<()>().await)).await;

    let (tenure, memory) = client();
    let job = tenure.once("k").tick("1");
    lock_outlasts(tenure, &memory, job.run(async |_| pending::<Result<()>>().await)).await;
}

#[tokio::test(start_paused = true)]
async fn close_fails_if_the_work_does_not_end_and_the_lock_is_released_with_it() {
    let (tenure, memory) = client();
    let lease = tenure.mutex("k").ttl(ms(600)).acquire().await.unwrap();
    let mut run = Box::pin(lease.run(pending::<()>()));
    assert!(poll_immediate(&mut run).await.is_none());
    assert_error(&tenure.close().await.unwrap_err(), ErrorKind::Unavailable, "drop the future of `run`");
    assert_eq!(holders(&memory, "k").await, 1);
    drop(run);
    settle().await;
    assert_eq!(holders(&memory, "k").await, 0);
}

#[test]
fn close_waits_for_the_work_and_releases_after_the_runtime_has_shut_down() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (tenure, memory) = runtime.block_on(async { client_on(Background::current_runtime().unwrap()) });
    let lease = runtime.block_on(tenure.mutex("k").ttl(ms(3_600_000)).acquire()).unwrap();
    drop(runtime);
    tenure::blocking::wait(async {
        let mut run = Box::pin(lease.run(pending::<()>()));
        assert!(poll_immediate(&mut run).await.is_none());
        let mut closing = pin!(tenure.close());
        assert!(poll_immediate(&mut closing).await.is_none());
        assert_eq!(holders(&memory, "k").await, 1);
        drop(run);
        assert_eq!(closing.await.unwrap_err().kind(), ErrorKind::Closed);
        assert_eq!(holders(&memory, "k").await, 0);
    });
}

#[test]
fn a_waiter_fails_if_the_runtime_shuts_down_before_it_has_taken_over_the_wait() {
    let new_runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (first, second) = (new_runtime(), new_runtime());
    let tenure =
        first.block_on(tenure::Tenure::builder().url("memory:").current_runtime().connect()).unwrap();
    let _held = first.block_on(tenure.mutex("k").acquire()).unwrap();
    let mut waiter = Box::pin(tenure.election("k").campaign("me"));
    let mut wait = |milliseconds| {
        let timeout = std::time::Duration::from_millis(milliseconds);
        second.block_on(async { tokio::time::timeout(timeout, &mut waiter).await })
    };
    // The waiter hands its job to the first runtime, which no thread drives.
    assert!(wait(1).is_err());
    drop(first);
    let error = wait(60_000).expect("the waiter hangs").unwrap_err();
    assert_eq!(error.kind(), tenure::ErrorKind::Closed);
}

#[tokio::test(start_paused = true)]
async fn a_job_that_close_has_stopped_has_failed_and_its_record_says_why() {
    for form in ["returns", "blocks", "is cancelled"] {
        let (tenure, memory) = client();
        let job = tenure.once("k").tick("1");
        let close = move || {
            assert!(tenure.close().now_or_never().is_none());
            Ok::<_, ()>(())
        };
        let outcome = match form {
            "returns" => job.run(async move |_| close()).await,
            "blocks" => job.run_blocking(move |_| close()).await,
            _ => job.run(async move |_| close().and(pending().await)).await,
        };
        assert!(outcome.unwrap_err().is_lost());
        let status = another(&memory, 2).job_status("k").await.unwrap().unwrap();
        assert_eq!(
            (status.state, status.cause.as_deref()),
            (RunState::Failed, Some("the client was closed")),
            "{form}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_run_cannot_record_a_success_after_close() {
    let (tenure, memory) = client();
    let run = tenure.once("k").tick("1").begin().await.unwrap().into_run().unwrap();
    let work = async {
        assert!(tenure.close().now_or_never().is_none());
        run.record_success().await
    };
    assert!(run.run(work).await.unwrap_err().is_lost());
    settle().await;
    assert_eq!(another(&memory, 2).job_status("k").await.unwrap().unwrap().state, RunState::Failed);
}
