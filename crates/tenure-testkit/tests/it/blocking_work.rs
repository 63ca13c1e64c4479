//! Blocking work keeps its lock in a real store, with the client's real threads.

use std::sync::mpsc;

use tenure::{Key, LeaseEnd, LossCause, Retry};
use tenure_testkit::harness::{Harness, RedisHarness, SqliteHarness};
use tokio::sync::oneshot;

use crate::support::in_time;

async fn the_lock_outlasts_a_cancelled_caller_and_close(harness: &dyn Harness, url: &str) {
    let retry = Retry::default();
    let ours = tenure::Tenure::builder().url(url).retry(retry).connect().await.unwrap();
    let theirs = tenure::Tenure::builder().url(url).retry(retry).connect().await.unwrap();
    let key = Key::new("report").unwrap();
    let (start, started) = oneshot::channel();
    let (finish, finished) = mpsc::channel::<()>();
    let handler = tokio::spawn(ours.mutex(&key).run(async move |lease| {
        let thread = lease.spawn_blocking(move |lease| {
            start.send((lease.watch(), lease.owner())).unwrap();
            let _ = finished.recv();
        });
        thread.await
    }));
    let (watch, owner) = in_time(started).await.unwrap();

    handler.abort();
    assert!(handler.await.unwrap_err().is_cancelled());
    // A single attempt waits for any release that its client has started.
    assert!(ours.mutex(&key).try_acquire().await.unwrap().is_none());
    assert!(watch.is_held());

    let _other = ours.mutex("released by close").acquire().await.unwrap();
    let closing = tokio::spawn(ours.close());
    assert_eq!(in_time(watch.ended()).await, LeaseEnd::Lost(LossCause::Closed));
    drop(in_time(theirs.mutex("released by close").acquire()).await.unwrap());
    assert!(theirs.mutex(&key).try_acquire().await.unwrap().is_none());
    assert_eq!(harness.truth(&key).await, [owner.to_string()]);

    drop(finish);
    assert!(in_time(theirs.mutex(&key).acquire()).await.unwrap().token() > watch.token());
    // On a busy machine, `close` may have stopped waiting before the work ended.
    let _ = closing.await.unwrap();
}

#[tokio::test]
async fn redis() {
    let harness = RedisHarness::plain();
    let url = format!("{}&timeout=60s", harness.url());
    the_lock_outlasts_a_cancelled_caller_and_close(&harness, &url).await;
}

#[tokio::test]
async fn sqlite() {
    let harness = SqliteHarness::default();
    the_lock_outlasts_a_cancelled_caller_and_close(&harness, &harness.url()).await;
}
