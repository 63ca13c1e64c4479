//! A store that serves requests in order at a fixed rate, even those whose client has given up.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use tenure::engine::Cursor;
use tenure::engine::cas::{CasEngine, CellStore, Options, Profile, Reading, Write, Written};
use tenure::{Background, Lease, Result, Tenure};
use tenure_testkit::cas::FaultyStore;
use tokio::time::{Instant, sleep, sleep_until};

use super::script::WriteFault;
use super::{Fixture, HOUR, TTL, seconds};

const SERVICE_TIME: Duration = Duration::from_millis(40);

#[derive(Clone, Debug)]
struct Limited {
    store: FaultyStore,
    service_time: Duration,
    /// `None` until the limit applies.
    busy_until: Arc<Mutex<Option<Instant>>>,
}

impl Limited {
    fn with_client(timeout: Duration) -> (Limited, Tenure) {
        Limited::serving_in(SERVICE_TIME, timeout)
    }

    fn serving_in(service_time: Duration, timeout: Duration) -> (Limited, Tenure) {
        let limited = Limited { store: Fixture::new().store, service_time, busy_until: Arc::default() };
        let background = Background::on_this_runtime(1);
        let mut options = Options::default();
        options.timeout = timeout;
        let engine = CasEngine::new(limited.clone(), options, &background).unwrap();
        (limited, Tenure::with_background(Arc::new(engine), background))
    }

    fn stall(&self, duration: Duration) {
        *self.busy_until.lock().unwrap() = Some(Instant::now() + duration);
    }

    fn next_turn(&self) -> Instant {
        let mut busy_until = self.busy_until.lock().unwrap();
        *busy_until = busy_until.map(|until| until.max(Instant::now()) + self.service_time);
        busy_until.unwrap_or_else(Instant::now)
    }
}

#[async_trait]
impl CellStore for Limited {
    fn profile(&self) -> Profile {
        self.store.profile()
    }

    async fn read(&self, name: &str) -> Result<Reading> {
        sleep_until(self.next_turn()).await;
        self.store.read(name).await
    }

    async fn write(&self, write: &Write) -> Result<Written> {
        let turn = self.next_turn();
        let store = self.store.clone();
        let write = write.clone();
        let executing = tokio::spawn(async move {
            sleep_until(turn).await;
            store.write(&write).await
        });
        executing.await.unwrap()
    }

    async fn list(&self, after: Option<Cursor>) -> Result<(Vec<String>, Option<Cursor>)> {
        self.store.list(after).await
    }
}

fn held(leases: &[Lease]) -> usize {
    leases.iter().filter(|lease| lease.is_held()).count()
}

#[tokio::test(start_paused = true)]
async fn r22_a_stall_at_80_percent_load_costs_no_lease() {
    // The renewals are spread evenly, or are all due at the start of the stall.
    for (interval, stall) in [(50, TTL / 6), (50, TTL / 3), (0, TTL / 6)] {
        let (limited, tenure) = Limited::with_client(seconds(2));
        let begun = Instant::now();
        let mut leases = Vec::new();
        for number in 0..200 {
            leases.push(tenure.mutex(format!("key-{number}")).acquire().await.unwrap());
            sleep(Duration::from_millis(interval)).await;
        }
        sleep_until(begun + TTL / 3 - SERVICE_TIME).await;
        limited.stall(stall);
        sleep(stall * 5 + TTL / 3).await;
        let _ = limited.store.take_requests();
        sleep(TTL / 3).await;
        assert_eq!(held(&leases), 200, "{interval} ms apart, a stall of {stall:?}");
        let requests = limited.store.take_requests();
        assert!(requests.reads + requests.writes <= 210, "{interval} ms apart, {stall:?}: {requests:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn r22_writes_that_are_slower_than_the_timeout_cost_no_lease() {
    for latency in [2500, 7000, 13_000].map(Duration::from_millis) {
        let fixture = Fixture::new();
        let client = fixture.client();
        let lease = client.acquire().await;
        client.script.writes([WriteFault::Slow(latency); 100]);
        sleep(TTL * 5).await;
        assert!(lease.is_held(), "{latency:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn r22_a_second_attempt_may_be_slow_too() {
    let fixture = Fixture::new();
    let client = fixture.client();
    let lease = client.acquire().await;
    client.script.writes([WriteFault::Held].into_iter().chain([WriteFault::Slow(seconds(3)); 100]));
    sleep(TTL * 2).await;
    assert!(lease.is_held());
}

#[tokio::test(start_paused = true)]
async fn r23_requests_wait_their_turn_while_the_store_answers() {
    // The timeout must cover the 64 requests that the client sends concurrently.
    let (limited, tenure) = Limited::with_client(seconds(3));
    let inspect_all = || join_all((0..1000).map(|number| tenure.inspect(format!("key-{number}"))));
    limited.stall(Duration::ZERO);
    assert_eq!(inspect_all().await.iter().flatten().count(), 1000);

    limited.stall(HOUR);
    let begun = Instant::now();
    assert!(inspect_all().await.into_iter().all(|view| view.unwrap_err().is_unavailable()));
    assert!(begun.elapsed() <= seconds(4), "the queue fails together, not after {:?}", begun.elapsed());
}

/// A new key costs more requests than its renewal, so a burst of them can exceed the store's capacity for a whole TTL.
#[tokio::test(start_paused = true)]
async fn a_burst_of_new_keys_keeps_its_leases_only_within_the_capacity() {
    for (keys, per_second, are_kept) in [(200, 150, true), (200, 100, false), (50, 40, true)] {
        let (limited, tenure) = Limited::serving_in(seconds(1) / per_second, seconds(60));
        limited.stall(Duration::ZERO);
        let locks = (0..keys).map(|number| tenure.mutex(format!("key-{number}")).ttl(seconds(6)).acquire());
        let leases: Vec<Lease> = join_all(locks).await.into_iter().flatten().collect();
        sleep(seconds(8)).await;
        assert_eq!(held(&leases) == keys, are_kept, "{keys} keys at {per_second} requests per second");
    }
}
