//! Services that pass their leader's work to `start`.

use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tenure::testing::Store;
use tenure::{ErrorKind, JobHandle, Leadership, Tenure};
use tokio::time::{Instant, sleep};

use crate::support::{assert_error, ms};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// A message is sent, and only some time later marked as sent.
#[derive(Default)]
struct Outbox {
    sent: Mutex<Vec<usize>>,
    marked: Mutex<usize>,
}

impl Outbox {
    fn start(self: &Arc<Self>, tenure: &Tenure) -> JobHandle {
        let outbox = self.clone();
        tenure.election("k").start("me", async move |leadership| outbox.send(&leadership).await).unwrap()
    }

    async fn send(&self, leadership: &Leadership) {
        while !leadership.is_stopping() {
            let message = *self.marked.lock().unwrap();
            self.sent.lock().unwrap().push(message);
            sleep(ms(300)).await;
            *self.marked.lock().unwrap() = message + 1;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_rolling_deployment_sends_no_message_twice() {
    let store = Store::new();
    let outbox = Arc::<Outbox>::default();
    let mut leader = outbox.start(&store.client());
    for _ in 0..9 {
        sleep(ms(100)).await;
        let follower = outbox.start(&store.client());
        sleep(SECOND).await;
        assert!(leader.is_active() && !follower.is_active());
        leader.stop().await;
        assert!(!leader.is_active() && leader.last_error().is_none());
        leader = follower;
    }
    leader.stop().await;
    let sent = outbox.sent.lock().unwrap().clone();
    assert!(sent.len() > 30 && sent.iter().copied().eq(0..sent.len()), "{sent:?}");
    assert_eq!(store.client().election("k").leader().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_follower_stops_immediately_and_leaves_the_queue() {
    let store = Store::new();
    let _leadership = store.client().election("k").campaign("other").await.unwrap();
    let handle = Arc::<Outbox>::default().start(&store.client());
    sleep(SECOND).await;
    let began = Instant::now();
    handle.stop().await;
    assert_eq!(began.elapsed(), Duration::ZERO);
    sleep(ms(10)).await;
    assert!(store.client().inspect("k").await.unwrap().waiters.is_empty());
}

#[tokio::test(start_paused = true)]
async fn work_that_keeps_ending_is_elected_with_a_backoff() {
    let began = Instant::now();
    let starts = Arc::new(Mutex::new(Vec::new()));
    let own_starts = starts.clone();
    let handle = Store::new().client().election("k").start("me", async move |_| {
        own_starts.lock().unwrap().push(began.elapsed().as_secs());
        let count = own_starts.lock().unwrap().len();
        match count {
            1 => return Ok(()),
            2 => panic!("a bug"),
            7 => sleep(MINUTE).await,
            _ => {}
        }
        Err("no broker")
    });
    sleep(SECOND * 97).await;
    assert_eq!(*starts.lock().unwrap(), [0, 1, 3, 7, 15, 25, 35, 96]);
    assert_error(&handle.unwrap().last_error().unwrap(), ErrorKind::RunFailed, "no broker");
}

#[tokio::test(start_paused = true)]
async fn the_handles_of_a_leader_and_a_follower_show_an_outage_until_it_ends() {
    let store = Store::new();
    let outbox = Arc::<Outbox>::default();
    let handles = [outbox.start(&store.client()), outbox.start(&store.client())];
    sleep(SECOND).await;
    store.set_available(false);
    sleep(MINUTE * 2).await;
    for handle in &handles {
        assert!(!handle.is_active() && handle.last_error().unwrap().is_unavailable());
    }
    store.set_available(true);
    sleep(MINUTE).await;
    assert!(handles.iter().all(|handle| handle.last_error().is_none()));
    assert_eq!(handles.iter().filter(|handle| handle.is_active()).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_next_campaign_and_a_stop_wait_for_work_that_has_outlived_a_loss() {
    let store = Store::new();
    let escaped = Arc::new(Mutex::new(Vec::new()));
    let own_escaped = escaped.clone();
    let handle = store.client().election("k").start("me", async move |leadership| {
        own_escaped.lock().unwrap().push(leadership);
        pending::<()>().await;
    });
    let handle = handle.unwrap();
    sleep(SECOND).await;
    store.take_away("k").await.unwrap();
    sleep(MINUTE * 2).await;
    assert!(!handle.is_active() && handle.last_error().unwrap().is_lost());
    escaped.lock().unwrap().clear();
    sleep(SECOND * 2).await;
    assert!(handle.is_active() && handle.last_error().is_none());
    store.take_away("k").await.unwrap();
    assert!(tokio::time::timeout(MINUTE * 2, handle.stop()).await.is_err());
    escaped.lock().unwrap().clear();
    handle.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_deadline_or_closing_the_client_ends_work_that_ignores_the_signal() {
    let store = Store::new();
    let tenure = store.client();
    let start = || tenure.election("k").start("me", async |_| pending::<()>().await).unwrap();
    let handle = start();
    sleep(SECOND).await;
    let began = Instant::now();
    handle.stop_within(MINUTE).await;
    assert_eq!((began.elapsed(), tenure.election("k").leader().await.unwrap()), (MINUTE, None));
    let handle = start();
    sleep(SECOND).await;
    tenure.clone().close().await.unwrap();
    handle.stop().await;
    assert_eq!(store.client().election("k").leader().await.unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_value_is_rejected_without_the_store() {
    let started = Store::new().client().election("k").start(vec![0; 100_000], async |_| {});
    assert_error(&started.unwrap_err(), ErrorKind::Invalid, "at most 65536 bytes");
}
