//! An engine of another crate gets everything that the built-in ones get, through the public trait alone.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use tenure::engine::memory::Memory;
use tenure::engine::{
    AcquireRequest, Answer, Cursor, Engine, Interest, LockEntry, Page, Released, RenewRequest, Renewed, View,
};
use tenure::{Background, Error, ErrorKind, Guarantees, Key, Result, Tenure};
use tokio::time::sleep;

const TIMEOUT: Duration = Duration::from_secs(2);
const TTL: Duration = Duration::from_secs(30);
/// How long a renewal takes, and how long an acquire request waits for its turn.
const LATENCY: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct SlowStore {
    store: Memory,
    heeds_interest: bool,
    sent_acquires: AtomicU32,
}

fn client(heeds_interest: bool) -> (Tenure, Arc<SlowStore>) {
    let background = Background::on_this_runtime(1);
    let store = Memory::new(&background);
    let engine = Arc::new(SlowStore { store, heeds_interest, sent_acquires: AtomicU32::new(0) });
    (Tenure::with_background(engine.clone(), background), engine)
}

#[async_trait]
impl Engine for SlowStore {
    fn guarantees(&self) -> Guarantees {
        Guarantees::new("slow", Duration::from_secs(1)..=TTL)
    }

    async fn acquire(&self, request: &AcquireRequest) -> Result<Answer> {
        sleep(LATENCY).await;
        request.demand.confirm()?;
        self.sent_acquires.fetch_add(1, Ordering::SeqCst);
        self.store.acquire(request).await
    }

    async fn renew(&self, request: &RenewRequest) -> Vec<Renewed> {
        let interest = if self.heeds_interest { request.interest.clone() } else { Interest::default() };
        let reply = interest.timeout(TIMEOUT, async {
            sleep(LATENCY).await;
            self.store.renew(request).await
        });
        reply
            .await
            .unwrap_or_else(|| request.unknown(&Error::new(ErrorKind::Unavailable, "no reply").maybe()))
    }

    async fn release(&self, entry: &LockEntry) -> Result<Released> {
        self.store.release(entry).await
    }

    async fn inspect(&self, _key: &Key) -> Result<View> {
        Err(Error::new(ErrorKind::Denied, "reading is not allowed"))
    }

    async fn list(&self, starts_with: &str, after: Option<Cursor>) -> Result<Page> {
        self.store.list(starts_with, after).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_lease_survives_a_slow_store_if_the_engine_heeds_the_interest() {
    for heeds_interest in [true, false] {
        let (tenure, _) = client(heeds_interest);
        let lease = tenure.mutex("k").ttl(TTL).acquire().await.unwrap();
        sleep(TTL * 4).await;
        assert_eq!(lease.is_held(), heeds_interest);
    }
}

#[tokio::test(start_paused = true)]
async fn a_queued_request_is_not_sent_after_its_caller_has_left() {
    let (tenure, engine) = client(true);
    let lock = tenure.mutex("k");
    assert!(tokio::time::timeout(LATENCY / 2, lock.acquire()).await.is_err());
    sleep(LATENCY * 2).await;
    assert_eq!(engine.sent_acquires.load(Ordering::SeqCst), 0);

    let _lease = lock.acquire().await.unwrap();
    assert_eq!(engine.sent_acquires.load(Ordering::SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn requests_are_validated_and_errors_get_their_context() {
    let (tenure, engine) = client(true);
    let too_long = tenure.mutex("k").ttl(TTL * 2).acquire().await.unwrap_err();
    assert_eq!(too_long.kind(), ErrorKind::Invalid);
    assert_eq!(engine.sent_acquires.load(Ordering::SeqCst), 0);

    let denied = tenure.inspect("k").await.unwrap_err();
    assert_eq!(denied.to_string(), "inspect \"k\" on slow: reading is not allowed");
}
