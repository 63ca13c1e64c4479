//! The compare-and-swap engine on the memory store and a paused clock, with faults that a script injects.

mod contention;
mod costs;
mod discards;
mod expiry;
mod late_creates;
mod late_writes;
mod lost_data;
mod options;
mod other_programs;
mod pruning;
mod public_reports;
mod script;
mod sim;
mod slow_stores;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::Value;
use tenure::engine::cas::{CasEngine, Cell, Options, cell_name};
use tenure::engine::{AcquireRequest, Mode, Owner};
use tenure::{Background, Key, Lease, Lock, Tenure};
use tenure_testkit::cas::{FaultyStore, LeaseStore, MemoryStore, StoreFaults};
use tokio::time::Instant;

use self::script::Script;

const KEY: &str = "key";
/// The store's time when a test starts.
const EPOCH: Duration = seconds(1_800_000_000);
const TTL: Duration = seconds(30);
/// The default `skew` and two ticks of the store's clock.
const TAKEOVER_DELAY: Duration = seconds(12);
const HOUR: Duration = seconds(3600);

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// An empty store that has no faults until a test adds some.
struct Fixture {
    memory: MemoryStore,
    store: FaultyStore,
    clients: AtomicU64,
}

/// A client, and the script of the faults that only it meets.
struct Client {
    tenure: Tenure,
    script: Script,
}

impl Fixture {
    fn new() -> Fixture {
        let origin = Instant::now();
        let memory = MemoryStore::with_clock(move || EPOCH + origin.elapsed());
        let store = FaultyStore::new(memory.clone(), StoreFaults::default(), 1);
        Fixture { memory, store, clients: AtomicU64::new(0) }
    }

    /// Creates a store that shows its holder, and the handle through which other programs use it.
    fn with_leases() -> (Fixture, LeaseStore) {
        let plain = Fixture::new();
        let leases = LeaseStore::new(plain.memory.clone());
        (Fixture { store: FaultyStore::new(leases.clone(), StoreFaults::default(), 1), ..plain }, leases)
    }

    fn client(&self) -> Client {
        self.client_with(|_| {})
    }

    fn client_with(&self, configure: impl FnOnce(&mut Options)) -> Client {
        let mut options = Options::default();
        configure(&mut options);
        let background = Background::on_this_runtime(self.clients.fetch_add(1, Ordering::Relaxed));
        let script = Script::new(self.store.clone());
        let engine = CasEngine::new(script.clone(), options, &background).unwrap();
        Client { tenure: Tenure::with_background(Arc::new(engine), background), script }
    }

    /// Returns whether a new process acquires the key with one attempt. It releases the key again.
    async fn is_free_for_a_newcomer(&self) -> bool {
        let Some(lease) = self.client().lock().try_acquire().await.unwrap() else { return false };
        lease.release().await.unwrap().or_lost().is_ok()
    }

    fn cell(&self) -> Cell {
        self.memory.get(KEY).unwrap()
    }

    fn body(&self, key: &str) -> Value {
        serde_json::from_slice(&self.memory.get(&cell_name(key)).unwrap().body.unwrap()).unwrap()
    }

    /// Returns the number of entries in the cell, whether or not they have expired.
    fn entries(&self) -> usize {
        self.body(KEY)["holders"].as_array().unwrap().len()
    }

    /// Replaces the cell's body, as an operator or a restored backup would.
    fn overwrite(&self, body: &[u8]) {
        self.memory.put(KEY, Some(&self.cell().version), std::str::from_utf8(body).unwrap()).unwrap();
    }
}

impl Client {
    fn lock(&self) -> Lock {
        self.tenure.mutex(KEY).ttl(TTL)
    }

    async fn acquire(&self) -> Lease {
        self.lock().acquire().await.unwrap()
    }

    /// Acquires the key, and then never reaches the store again.
    async fn acquire_and_die(&self) -> Lease {
        let lease = self.acquire().await;
        self.script.disconnect();
        lease
    }
}

/// Returns an acquire request for tests at the engine interface.
fn acquire_request(owner: u128) -> AcquireRequest {
    let key = Key::new(KEY).unwrap();
    AcquireRequest::new(key, Owner::from_id(owner), Mode::Exclusive, TTL)
}

async fn release(lease: Lease) {
    lease.release().await.unwrap().or_lost().unwrap();
}
