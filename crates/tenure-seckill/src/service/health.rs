//! Probes the stores for `/ready` and the dashboard, so that an outage shows whether or not orders arrive.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use serde::Serialize;
use tokio::time::timeout;

use super::Service;
use super::cache_health::Reach;
use crate::cache::Snapshot;
use crate::sale::Name;
use crate::turns::Turns;

/// Bounds each probe, whatever the timeout in the store's URL, because the node's own figures wait for the probes.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The probe only reads this key. No buyer's lock has it, because those keys have three parts.
const PROBE_KEY: &str = "seckill/health";

/// The state of a store, as one node sees it. The names are those of `/ready`, plus `slow`.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
enum Health {
    Ok,
    /// The probe got no answer within [`PROBE_TIMEOUT`].
    Slow,
    /// The probe failed.
    Away,
    /// The node does not use such a store.
    None,
}

/// The state of each store.
#[derive(Debug, Serialize)]
struct Stores {
    database: Health,
    cache: Health,
    lock: Health,
}

/// The units of an item in the cache.
#[derive(Debug, Default, Serialize)]
struct CachedItem {
    /// The units that buyers can still get.
    left: i64,
    /// The units that are held for requests without a confirmed order.
    reserved: i64,
}

/// What the stores have answered to one round of probes.
#[derive(Debug, Serialize)]
pub(crate) struct Probes {
    stores: Stores,
    /// By sale and item. A sale is missing if the cache does not know it or has not answered.
    cached: BTreeMap<Name, BTreeMap<String, CachedItem>>,
}

/// The answer to `/ready`.
#[derive(Debug, Serialize)]
pub(crate) struct Readiness {
    #[serde(skip)]
    pub(crate) is_ready: bool,
    database: Health,
    cache: Health,
}

impl Service {
    /// A node is ready if its database is, unless it lacks a cache that other nodes reach.
    pub(crate) async fn readiness(&self) -> Readiness {
        let (has_database, reach) = tokio::join!(
            self.database().is_ready(),
            OptionFuture::from(self.cache().map(|cache| self.probe_cache_briefly(cache)))
        );
        Readiness {
            is_ready: has_database && reach != Some(Reach::CutOff),
            // A failed write leaves the node ready, because only another order could show that it has passed.
            database: if has_database && !self.0.failed_write.is_present() {
                Health::Ok
            } else {
                Health::Away
            },
            cache: match reach {
                None => Health::None,
                Some(Reach::Reachable) if !self.0.cache_health.failed_order.is_present() => Health::Ok,
                Some(_) => Health::Away,
            },
        }
    }

    /// Probes all stores concurrently, and reads the cache's counts of `sales`. Takes at most [`PROBE_TIMEOUT`].
    pub(crate) async fn probe_stores(&self, sales: Vec<Name>) -> Probes {
        let (database, cache, lock, cached) = tokio::join!(
            probe(Some(async { self.database().is_ready().await && !self.0.failed_write.is_present() })),
            probe(self.cache().map(|cache| async move {
                cache.ping().await.is_ok() && !self.0.cache_health.failed_order.is_present()
            })),
            probe(self.0.layers.turns.as_ref().map(lock_store_answers)),
            join_all(sales.into_iter().map(|sale| self.cached_items(sale))),
        );
        Probes { stores: Stores { database, cache, lock }, cached: cached.into_iter().flatten().collect() }
    }

    async fn cached_items(&self, sale: Name) -> Option<(Name, BTreeMap<String, CachedItem>)> {
        let snapshot = timeout(PROBE_TIMEOUT, self.cache()?.snapshot(&sale)).await.ok()?.ok()??;
        Some((sale, count_items(snapshot)))
    }
}

async fn probe(check: Option<impl Future<Output = bool>>) -> Health {
    let Some(check) = check else { return Health::None };
    match timeout(PROBE_TIMEOUT, check).await {
        Ok(true) => Health::Ok,
        Ok(false) => Health::Away,
        Err(_) => Health::Slow,
    }
}

async fn lock_store_answers(turns: &Turns) -> bool {
    let Some(tenure) = turns.locks().get() else { return false };
    tenure.inspect(PROBE_KEY).await.is_ok()
}

fn count_items(snapshot: Snapshot) -> BTreeMap<String, CachedItem> {
    let mut items = BTreeMap::<String, CachedItem>::new();
    for (item, units) in snapshot.stock.available {
        items.entry(item).or_default().left = units.max(0);
    }
    for line in snapshot.reservations.iter().flat_map(|reservation| &reservation.lines) {
        items.entry(line.item.to_string()).or_default().reserved += i64::from(line.quantity);
    }
    items
}
