//! Acquire requests whose callers leave while all of the client's request slots are in use.

use std::iter::repeat_n;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::cas::{CasEngine, Options};
use tenure::engine::{
    AcquireRequest, Answer, Cursor, Engine, EventListener, LockEntry, Page, Record, Released, RenewRequest,
    Renewed, View,
};
use tenure::{Background, Guarantees, Key, Lock, Policy, Result, Tenure};
use tokio::time::{sleep, timeout};

use super::script::{ReadFault, Script, WriteFault};
use super::{Client, Fixture, HOUR, KEY, release, seconds};

/// The number of concurrent requests of a client.
const SLOTS: usize = 64;
/// This is within the request timeout of 2 s.
const SLOW_READ: Duration = Duration::from_millis(1500);
/// This is too late for the retry after a broken connection, which would hide an error.
const ERROR_DELAY: Duration = seconds(2);
/// Every queued request has ended after this time.
const SETTLING: Duration = seconds(5);

/// Passes an acquire request's error on late, so that a task can join between a discard and the end of its acquisition.
#[derive(Debug)]
struct LateErrors(Arc<dyn Engine>);

#[async_trait]
impl Engine for LateErrors {
    fn guarantees(&self) -> Guarantees {
        self.0.guarantees()
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        let answer = self.0.acquire(request).await;
        if answer.is_err() {
            sleep(ERROR_DELAY).await;
        }
        answer
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        self.0.renew(request).await
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.0.release(entry).await
    }

    async fn write_record(&self, entry: &LockEntry, record: &Record) -> Result<()> {
        self.0.write_record(entry, record).await
    }

    async fn inspect(&self, key: &Key) -> Result<View> {
        self.0.inspect(key).await
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.0.list(starts_with, after).await
    }

    fn subscribe(&self, listener: EventListener) {
        self.0.subscribe(listener);
    }
}

/// Starts to acquire a lock, and leaves before the store can answer.
async fn abandon(lock: Lock) {
    assert!(timeout(Duration::from_millis(1), lock.acquire()).await.is_err(), "the caller was answered");
}

fn guarded(tenure: &Tenure, key: &str, failures: u32) -> Lock {
    tenure.mutex(key).policy(Policy::new().breaker(failures, Duration::from_secs(3600)))
}

async fn assert_breaker_is_open(tenure: &Tenure, failures: u32) {
    let error = guarded(tenure, "later", failures).try_acquire().await.expect_err("the breaker is closed");
    assert!(error.to_string().contains("the circuit breaker is open"), "{error}");
}

/// Starts one slow read for each slot.
async fn occupy_slots(client: &Client) {
    client.script.reads(repeat_n(ReadFault::Slow(SLOW_READ), SLOTS));
    for _ in 0..SLOTS {
        let engine = client.tenure.engine().clone();
        tokio::spawn(async move { engine.inspect(&Key::new("other").unwrap()).await.map(drop) });
    }
    sleep(Duration::from_millis(1)).await;
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_acquire_is_not_sent() {
    let fixture = Fixture::new();
    let client = fixture.client();
    occupy_slots(&client).await;
    abandon(client.lock()).await;
    sleep(SETTLING).await;
    let requests = fixture.store.take_requests();
    assert_eq!((requests.reads, requests.writes), (SLOTS as u64, 0));
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_acquire_that_has_read_does_not_write() {
    let fixture = Fixture::new();
    let client = fixture.client();
    release(client.acquire().await).await;
    let _ = fixture.store.take_requests();
    client.script.reads([ReadFault::Slow(SLOW_READ / 2)]);
    abandon(client.lock()).await;
    occupy_slots(&client).await;
    sleep(SETTLING).await;
    let requests = fixture.store.take_requests();
    assert_eq!((requests.reads, requests.writes), (SLOTS as u64 + 1, 0));
    release(client.acquire().await).await;
}

#[tokio::test(start_paused = true)]
async fn a_task_that_joins_a_discarded_acquisition_is_served() {
    let fixture = Fixture::new();
    let background = Background::on_this_runtime(1);
    let script = Script::new(fixture.store.clone());
    let engine = CasEngine::new(script.clone(), Options::default(), &background).unwrap();
    let tenure = Tenure::with_background(Arc::new(LateErrors(Arc::new(engine))), background);
    let client = Client { tenure, script };
    occupy_slots(&client).await;
    abandon(client.lock()).await;
    sleep(SLOW_READ + ERROR_DELAY / 2).await;
    assert!(fixture.memory.get(KEY).is_none(), "the request was sent");
    release(client.acquire().await).await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_acquires_open_the_breaker_while_the_store_is_silent() {
    let client = Fixture::new().client();
    release(client.acquire().await).await;
    client.script.disconnect();
    occupy_slots(&client).await;
    for key in ["first", "second", "third"] {
        abandon(guarded(&client.tenure, key, 3)).await;
    }
    sleep(SETTLING).await;
    assert_breaker_is_open(&client.tenure, 3).await;
}

#[tokio::test(start_paused = true)]
async fn a_discard_does_not_close_the_breaker() {
    let fixture = Fixture::new();
    let client = fixture.client();
    client.script.reads([ReadFault::Slow(HOUR)]);
    abandon(guarded(&client.tenure, "unanswered", 1)).await;
    sleep(seconds(1)).await;
    // These replies keep the timeout from failing the requests that wait for a slot.
    release(client.tenure.mutex("answered").acquire().await.unwrap()).await;
    occupy_slots(&client).await;
    abandon(guarded(&client.tenure, KEY, 1)).await;
    sleep(SETTLING).await;
    assert!(fixture.memory.get(KEY).is_none(), "the request was sent");
    assert_breaker_is_open(&client.tenure, 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_acquire_is_released_if_it_may_have_written() {
    for fault in [WriteFault::Retried(SLOW_READ / 2), WriteFault::Unanswered] {
        let fixture = Fixture::new();
        let client = fixture.client();
        client.script.writes([fault]);
        abandon(client.lock()).await;
        assert_eq!(fixture.entries(), 1, "{fault:?}");
        occupy_slots(&client).await;
        sleep(SETTLING).await;
        assert_eq!(fixture.entries(), 0, "{fault:?}");
    }
}
