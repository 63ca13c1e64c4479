//! A thread pauses in the middle of a release, just after it has closed the owner's mailbox.
//!
//! A client releases a handoff that has no mailbox. That release must not overtake the caller's own, which would then
//! report a loss although nothing was lost.

use std::pin::Pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use tenure::Key;
use tenure::engine::{AcquireRequest, Answer, Mode, Owner, Released};
use tenure::internals::unpoisoned::Mutex;
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::{EtcdServer, PostgresServer, RedisServer, can_run};
use tenure_testkit::harness::{EtcdHarness, Harness, PostgresHarness, RedisHarness};
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::support::in_time;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_reports_no_loss() {
    if can_run(PostgresServer::missing()) {
        hand_off_during_a_release(&PostgresHarness::plain()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_reports_no_loss() {
    if can_run(EtcdServer::missing()) {
        hand_off_during_a_release(&EtcdHarness::plain()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redis_reports_no_loss() {
    if can_run(RedisServer::missing()) {
        hand_off_during_a_release(&RedisHarness::plain()).await;
    }
}

/// A waker that pauses the thread that drops it. Closing a mailbox drops its waker.
struct Pause {
    begun: Arc<Notify>,
    /// The pause ends when the sender is dropped, also if the test fails.
    end: Mutex<mpsc::Receiver<()>>,
}

#[expect(clippy::manual_noop_waker, reason = "unlike `Waker::noop`, this waker acts when it is dropped")]
impl Wake for Pause {
    fn wake(self: Arc<Self>) {}
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.begun.notify_one();
        let _ = self.end.lock().recv();
    }
}

fn request(key: &Key, owner: u128) -> AcquireRequest {
    AcquireRequest::new(key.clone(), Owner::from_id(owner), Mode::Exclusive, Duration::from_secs(3600))
        .with_join(true)
}

async fn hand_off_during_a_release(harness: &dyn Harness) {
    let key = Key::new("paused-release").unwrap();
    let (holder, held) = (harness.engine().await, request(&key, 1));
    let (waiter, awaited) = (harness.engine().await, request(&key, 2));
    assert!(matches!(holder.acquire(&held).await, Ok(Answer::Granted(_))));
    let Ok(Answer::Busy(mut busy)) = waiter.acquire(&awaited).await else { panic!("the key is not busy") };

    let begun = Arc::new(Notify::new());
    let (resume, end) = mpsc::channel();
    let waker = Waker::from(Arc::new(Pause { begun: begun.clone(), end: Mutex::new(end) }));
    let release = tokio::task::spawn_blocking(move || {
        assert!(Pin::new(&mut busy.wake).poll(&mut Context::from_waker(&waker)).is_pending());
        drop(waker);
        Handle::current().block_on(waiter.release(&awaited.lock_entry()))
    });
    in_time(begun.notified()).await;
    holder.release(&held.lock_entry()).await.unwrap();
    until("the key is free", HANG, async || harness.truth(&key).await.is_empty()).await;
    drop(resume);

    assert_eq!(in_time(release).await.unwrap().unwrap(), Released::Released);
    harness.passed();
}
