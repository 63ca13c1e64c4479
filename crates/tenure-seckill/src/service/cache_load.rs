//! Loads a sale from the database into the cache.
//!
//! Each new epoch rejects the writes of the previous one. Nodes that all find the cache empty therefore take a *load
//! lock* in it, so that one of them opens an epoch and the others use it. Safety does not depend on that lock, so a
//! node that has waited for too long loads without it.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::Service;
use super::cache_updates::log_cache_failure;
use super::epoch::MAX_LEASE;
use crate::cache::{Cache, Contents, LoadLock};
use crate::database::{DatabaseError, Inventory, NewEpoch};
use crate::reconcile::RepairError;
use crate::sale::Name;

/// The buyers of the node that loads can overtake those of a waiting node by this long.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Why a sale is loaded.
#[derive(Clone, Copy)]
pub(crate) enum LoadReason {
    /// The cache knows all buyers, but its counts are wrong. They are replaced if its change count is still this one.
    WrongCounts { changes: i64 },
    /// The cache may have missed orders, so it needs a newer epoch than this one, which is `None` if it lacks the sale.
    MissedOrders { epoch: Option<i64> },
}

/// The store because of which the cache gave no decision.
#[derive(Clone, Copy)]
pub(super) enum FailedStore {
    Cache,
    Database,
}

impl Service {
    /// Loads a sale from the database, as [`Cache::install`] does. Returns what was loaded, if this call has replaced
    /// the counts.
    pub(crate) async fn load_cache(
        &self,
        cache: &dyn Cache,
        id: &Name,
        reason: LoadReason,
    ) -> Result<Option<Inventory>, RepairError> {
        match reason {
            LoadReason::WrongCounts { changes } => self.install(cache, id, Some(changes), None).await,
            LoadReason::MissedOrders { epoch } if cache.has_epochs() => {
                self.replace_epoch(cache, id, epoch.unwrap_or(0)).await
            }
            LoadReason::MissedOrders { .. } => {
                // A write of this node's previous process may still be in flight.
                self.database().raise_barrier(id, None).await?;
                self.install(cache, id, None, None).await
            }
        }
    }

    /// Like [`load_cache`](Service::load_cache), but logs a failure and returns only the store that has caused it.
    pub(super) async fn load_cache_or_log(
        &self,
        cache: &dyn Cache,
        sale: &Name,
        reason: LoadReason,
    ) -> Result<(), FailedStore> {
        match self.load_cache(cache, sale, reason).await {
            Ok(_) | Err(RepairError::Database(DatabaseError::Unknown)) => Ok(()),
            Err(error) => {
                tracing::warn!(%error, %sale, "the sale could not be loaded into the cache");
                Err(if matches!(error, RepairError::Cache(_)) {
                    FailedStore::Cache
                } else {
                    FailedStore::Database
                })
            }
        }
    }

    async fn replace_epoch(
        &self,
        cache: &dyn Cache,
        id: &Name,
        outdated: i64,
    ) -> Result<Option<Inventory>, RepairError> {
        // If this load fails and the cache lacks the sale, the reconciler repeats it.
        self.seen_epochs().record(id, 0);
        let load = rand::random();
        let ttl = self.load_allowance(id).min(self.max_queue_wait());
        // The wait outlasts the lock of a dead node, so that one waiter takes over instead of all.
        let give_up = Instant::now() + ttl * 3 / 2;
        loop {
            match cache.lock_load(id, outdated, load, ttl).await? {
                LoadLock::Needless => return Ok(None),
                LoadLock::Busy if Instant::now() < give_up => sleep(LOCK_POLL_INTERVAL).await,
                LoadLock::Busy | LoadLock::Acquired => break,
            }
        }
        let result = self.install_new_epoch(cache, id).await;
        // A cache that has failed would only cost another timeout.
        if !matches!(result, Err(RepairError::Cache(_))) {
            log_cache_failure(cache.unlock_load(id, load).await);
        }
        result
    }

    async fn install_new_epoch(
        &self,
        cache: &dyn Cache,
        id: &Name,
    ) -> Result<Option<Inventory>, RepairError> {
        let offer = self.0.catalog.peek(id);
        let start = Instant::now();
        let epoch = self.database().open_epoch(id).await?;
        self.seen_epochs().record(id, epoch.number);
        if let Some(offer) = &offer {
            offer.runtime.epoch.invalidate();
        }
        let inventory = self.install(cache, id, None, Some(epoch)).await?;
        if let Some(offer) = &offer {
            offer.runtime.epoch.record_load(start.elapsed());
        }
        Ok(inventory)
    }

    async fn install(
        &self,
        cache: &dyn Cache,
        id: &Name,
        changes: Option<i64>,
        epoch: Option<NewEpoch>,
    ) -> Result<Option<Inventory>, RepairError> {
        let database = self.database();
        let inventory = database.inventory(id).await?;
        // These are read after the live orders, so they include every order that has ended or was revived in between.
        let customers = database.customers(id).await?;
        let hold =
            if epoch.is_some_and(|epoch| epoch.previous.is_some()) { MAX_LEASE } else { Duration::ZERO };
        let contents = Contents { sale: database.sale(id).await?, inventory, customers, epoch, hold };
        if !cache.install(&contents, changes).await? {
            return Ok(None);
        }
        // A change of the hours has had no effect on a cache that did not know the sale yet.
        if database.sale(id).await? != contents.sale {
            self.copy_hours(cache, id).await?;
        }
        Ok(Some(contents.inventory))
    }
}
