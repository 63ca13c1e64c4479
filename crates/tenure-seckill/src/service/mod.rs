//! Combines the layers of the flash sale.
//!
//! `purchase` is where an order starts, `orders` changes existing orders, and `sales` holds the operator's operations.
//!
//! Buyers cannot use up the database's connections. Batches of orders take at most [`Layers::writers`] of them, and
//! all other requests of buyers take at most four. The rest are left to the operator and the reconciler.

mod activity;
mod cache_health;
mod cache_load;
mod cache_updates;
mod catalog;
mod database;
mod decision;
mod epoch;
mod flags;
mod health;
mod intake;
mod orders;
mod preparation;
mod purchase;
mod read_mostly;
mod recent_failure;
mod refusal;
mod reservation;
mod sales;
mod settlements;
mod stock_copy;
mod write;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::{RwLock, Semaphore};
use tokio::task::JoinHandle;
use tokio_util::task::TaskTracker;

pub(crate) use self::activity::ActivityReport;
use self::cache_health::CacheHealth;
pub(crate) use self::cache_load::LoadReason;
use self::catalog::Catalog;
use self::database::DatabaseQueues;
pub(crate) use self::epoch::MIN_LOAD_ALLOWANCE;
use self::epoch::SeenEpochs;
pub(crate) use self::health::Probes;
use self::purchase::CrowdCounters;
use self::recent_failure::RecentFailure;
pub use self::refusal::Refusal;
pub(crate) use self::refusal::{Evidence, Rejection, retry_after_seconds};
use self::settlements::Settlements;
use crate::admission::Admission;
use crate::breaker::Breaker;
use crate::cache::Cache;
use crate::database::Database;
use crate::turns::Turns;

/// The most rate-limited requests whose reservations are renewed concurrently.
const MAX_PLACE_RENEWALS: usize = 256;

/// The configuration of the layers.
pub struct Layers {
    /// The blocklist and rate limits.
    pub admission: Admission,
    /// The cache in front of the database, if there is one.
    pub cache: Option<Arc<dyn Cache>>,
    /// How long this node trusts the cache's answer that an item is sold out or the sale is closed, up to 500 ms. Zero
    /// disables these flags.
    pub sold_out_for: Duration,
    /// The locks of buyers, if they are used.
    pub turns: Option<Turns>,
    /// The database.
    pub database: Database,
    /// How many batches are written concurrently, and how many further orders may wait. Each sale writes one batch at
    /// a time.
    pub writers: (usize, usize),
    /// The timeout of an order. It must be the same on all nodes, because the [reconciler](crate::reconcile) of any
    /// node releases the order's reservation a little later.
    pub patience: Duration,
}

/// The flash sale service. Cheap to clone.
///
/// Every method that queries the database can return [`Refusal::Busy`]. Each method lists its other errors.
#[derive(Clone)]
pub struct Service(Arc<Inner>);

struct Inner {
    layers: Layers,
    catalog: Catalog,
    cache_health: CacheHealth,
    seen_epochs: SeenEpochs,
    database_breaker: Breaker,
    failed_write: RecentFailure,
    /// One permit for each order between admission and its answer, over all sales.
    backlog_slots: Semaphore,
    place_renewals: Arc<Semaphore>,
    queues: DatabaseQueues,
    /// The requests that continue even if their callers disconnect.
    in_flight: TaskTracker,
    runtime: OnceLock<Handle>,
    settlements: Settlements,
    crowd_counters: CrowdCounters,
    /// Each creation of a sale holds this for reading, until it has loaded the cache.
    creations: RwLock<()>,
    /// Whether the lock store was unavailable at the last order, so that an outage is logged once.
    is_lock_store_down: AtomicBool,
}

impl Service {
    /// Creates a service.
    #[must_use]
    pub fn new(layers: Layers) -> Service {
        let (writers, waiting) = layers.writers;
        if let Some(cache) = &layers.cache {
            cache.belongs_to(layers.database.shop());
        }
        Service(Arc::new(Inner {
            catalog: Catalog::default(),
            cache_health: CacheHealth::default(),
            seen_epochs: SeenEpochs::default(),
            failed_write: RecentFailure::default(),
            database_breaker: Breaker::default(),
            backlog_slots: Semaphore::new(writers.saturating_add(waiting).min(Semaphore::MAX_PERMITS)),
            place_renewals: Arc::new(Semaphore::new(MAX_PLACE_RENEWALS)),
            queues: DatabaseQueues::new(if layers.database.is_file() { 1 } else { writers }),
            in_flight: TaskTracker::new(),
            runtime: OnceLock::new(),
            settlements: Settlements::default(),
            crowd_counters: CrowdCounters::default(),
            creations: RwLock::default(),
            is_lock_store_down: AtomicBool::new(false),
            layers,
        }))
    }

    /// Runs everything that waits for the cache or the database on this runtime, instead of on each caller's. A server
    /// that accepts its clients on another runtime keeps selling while they flood it. Only the first call has an
    /// effect.
    pub fn run_on(&self, runtime: Handle) {
        self.0.runtime.get_or_init(|| runtime);
    }

    /// Starts a task that [`finish`](Service::finish) waits for.
    pub(crate) fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        match self.0.runtime.get() {
            Some(runtime) => self.0.in_flight.spawn_on(task, runtime),
            None => self.0.in_flight.spawn(task),
        }
    }

    /// Returns the database.
    #[must_use]
    pub fn database(&self) -> &Database {
        &self.0.layers.database
    }

    /// Returns the blocklist and rate limits.
    #[must_use]
    pub fn admission(&self) -> &Admission {
        &self.0.layers.admission
    }

    /// Returns the cache, if there is one.
    #[must_use]
    pub fn cache(&self) -> Option<&dyn Cache> {
        self.0.layers.cache.as_deref()
    }

    /// Returns the age at which a reservation counts as abandoned, because its request has timed out or its node has
    /// died.
    #[must_use]
    pub fn abandoned_after(&self) -> Duration {
        self.0.layers.patience + self.0.layers.patience / 4
    }

    /// The longest that a request should wait in a queue. It leaves most of the timeout for the work itself.
    fn max_queue_wait(&self) -> Duration {
        self.0.layers.patience / 4
    }

    /// Waits for all orders that are in flight.
    pub async fn finish(&self) {
        self.0.in_flight.close();
        self.0.in_flight.wait().await;
    }
}
