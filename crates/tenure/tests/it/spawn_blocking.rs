//! Blocking work, which keeps its lock until it has ended.
//!
//! A paused clock does not advance by itself while a blocking thread runs, so these tests advance it.

use std::sync::mpsc;
use std::time::Duration;

use tenure::{Begun, ErrorKind, LeaseEnd, LossCause, Released, Tenure};
use tokio::sync::oneshot;

use crate::support::{assert_error, assert_unused, force_release, holders, ms, settle, two_clients};

/// Blocking work that reports its start, and then runs until the test drops the sender.
fn gated() -> (impl FnOnce() + Send + 'static, oneshot::Receiver<()>, mpsc::Sender<()>) {
    let (start, started) = oneshot::channel();
    let (finish, finished) = mpsc::channel();
    let work = move || {
        let _ = start.send(());
        let _ = finished.recv();
    };
    (work, started, finish)
}

/// Advances the clock in steps that let the renewals run.
async fn advance(by: Duration) {
    for _ in 0..by.as_millis() / 100 {
        tokio::time::advance(ms(100)).await;
        settle().await;
    }
}

async fn is_free(tenure: &Tenure, key: &str) -> bool {
    tenure.mutex(key).try_run(async |_| ()).await.unwrap().is_some()
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_run_keeps_the_lock_until_its_thread_ends() {
    let (ours, theirs, _) = two_clients();
    let (work, started, finish) = gated();
    let lock = ours.mutex("k").ttl(ms(1000));
    let handler = tokio::spawn(lock.run(async |lease| lease.spawn_blocking(|_| work()).await));
    started.await.unwrap();
    handler.abort();
    assert!(handler.await.unwrap_err().is_cancelled());

    let local_waiter = tokio::spawn(lock.acquire());
    advance(ms(5000)).await;
    assert!(!is_free(&theirs, "k").await && !local_waiter.is_finished());
    drop(finish);
    assert!(local_waiter.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_release_returns_but_the_lock_stays_until_the_last_thread_ends() {
    let (ours, theirs, _) = two_clients();
    let leadership = ours.election("k").campaign("me").await.unwrap();
    let watch = leadership.watch();
    let (first, _, finish_first) = gated();
    let (second, _, finish_second) = gated();
    let first = leadership.spawn_blocking(|_| first());
    let second = leadership.spawn_blocking(|lease| {
        second();
        lease.is_held()
    });
    assert_eq!(leadership.resign().await.unwrap(), Released::Released);

    drop(finish_first);
    first.await.unwrap();
    assert!(watch.is_held() && !is_free(&theirs, "k").await);
    drop(finish_second);
    assert!(second.await.unwrap());
    assert_eq!(watch.ended().await, LeaseEnd::Released);
    assert!(theirs.mutex("k").acquire().await.unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn close_releases_other_locks_and_waits_for_the_thread() {
    let (ours, _, memory) = two_clients();
    let _other = ours.mutex("other").acquire().await.unwrap();
    let leases = ours.lock_set(["a", "b"].map(|key| ours.mutex(key))).acquire().await.unwrap();
    let (work, started, finish) = gated();
    let thread = leases.spawn_blocking(|_| work());
    started.await.unwrap();

    let closing = tokio::spawn(ours.close());
    advance(ms(1000)).await;
    assert_eq!(leases.lost().await.1, LossCause::Closed);
    assert_unused(&memory, &["other"]).await;
    assert_eq!((holders(&memory, "a").await, holders(&memory, "b").await), (1, 1));
    assert!(!closing.is_finished());

    drop(finish);
    assert_error(&thread.await.unwrap_err(), ErrorKind::Lost, "the client was closed");
    closing.await.unwrap().unwrap();
    // The caller still has its leases.
    assert_unused(&memory, &["a", "b"]).await;
}

#[tokio::test(start_paused = true)]
async fn a_thread_that_outlasts_close_keeps_its_lock_renewed() {
    let (ours, theirs, _) = two_clients();
    let lease = ours.mutex("k").ttl(ms(1000)).acquire().await.unwrap();
    let (work, started, finish) = gated();
    drop(lease.spawn_blocking(|_| work()));
    started.await.unwrap();
    drop(lease);

    let closing = tokio::spawn(ours.close());
    advance(ms(8000)).await;
    assert_error(&closing.await.unwrap().unwrap_err(), ErrorKind::Unavailable, "blocking work");
    assert!(!is_free(&theirs, "k").await);
    let next = tokio::spawn(theirs.mutex("k").acquire());
    settle().await;
    drop(finish);
    assert!(next.await.unwrap().unwrap().is_held());
}

#[tokio::test(start_paused = true)]
async fn a_loss_is_visible_to_the_thread_and_reported_after_it() {
    let (tenure, operator, _) = two_clients();
    let lease = tenure.mutex("k").ttl(ms(1000)).acquire().await.unwrap();
    let (work, started, finish) = gated();
    let thread = tokio::spawn(lease.spawn_blocking(|lease| {
        work();
        assert!(!lease.is_held());
    }));
    started.await.unwrap();
    force_release(&operator, "k").await;
    advance(ms(1000)).await;
    assert!(!lease.is_held() && !thread.is_finished());
    drop(finish);
    let error = thread.await.unwrap().unwrap_err();
    assert!(error.is_lost() && error.may_have_taken_effect(), "{error}");

    let error = lease.spawn_blocking::<(), _>(|_| panic!("the lease is lost")).await.unwrap_err();
    assert_error(&error, ErrorKind::Lost, "spawn_blocking \"k\" on memory");
    assert!(!error.may_have_taken_effect());
}

#[tokio::test(start_paused = true)]
async fn a_panic_reaches_the_caller_and_frees_the_lock() {
    let (tenure, _, memory) = two_clients();
    let Begun::Now(run) = tenure.once("k").tick("1").begin().await.unwrap() else { panic!("not begun") };
    let caller = tokio::spawn(run.spawn_blocking::<(), _>(|_| panic!("in the thread")));
    assert_eq!(caller.await.unwrap_err().into_panic().downcast_ref(), Some(&"in the thread"));
    assert_eq!(run.fail().await.unwrap(), Released::Released);
    assert_unused(&memory, &["k"]).await;
    tenure.close().await.unwrap();
}

#[test]
fn work_that_waits_for_a_thread_does_not_start_after_a_loss() {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let store = tenure::testing::Store::new();
        let lease = store.client().mutex("k").acquire().await.unwrap();
        let (occupy, started, finish) = gated();
        tokio::task::spawn_blocking(occupy);
        started.await.unwrap();
        let queued = lease.spawn_blocking::<(), _>(|_| panic!("the lease is lost"));
        store.take_away("k").await.unwrap();
        lease.lost().await;
        drop(finish);
        assert_error(&queued.await.unwrap_err(), ErrorKind::Lost, "the work was not started");
    });
}
