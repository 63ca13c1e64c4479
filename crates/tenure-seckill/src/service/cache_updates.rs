//! Repeats changes of the database in the cache. The reconciler makes up for any that fail.

use super::{Refusal, Service};
use crate::cache::{Cache, CacheError};
use crate::database::DatabaseError;
use crate::sale::{Line, Name, Order};

/// How often the hours are copied while the cache keeps changing.
const MAX_HOURS_ATTEMPTS: u32 = 5;
/// The most names in one call of [`Cache::add_former_buyers`].
const FORMER_BUYERS_PER_CALL: usize = 1000;

/// The database is authoritative, so a failed update of the cache fails no request.
pub(super) fn log_cache_failure(result: Result<(), CacheError>) {
    if let Err(error) = result {
        tracing::debug!(%error, "the reconciler will repair the cache");
    }
}

impl Service {
    /// Returns [`Cache::filled`], if there is a cache and it replies.
    pub(super) async fn cache_filled(&self, sale: &Name) -> Option<i64> {
        self.usable_cache()?.filled(sale).await.ok()?
    }

    /// Adds units that the database has put on sale.
    pub(super) async fn add_to_cache(
        &self,
        sale: &Name,
        lines: &[Line],
        buyer: Option<&Name>,
        filled: Option<i64>,
    ) {
        if let Some((cache, filled)) = self.cache().zip(filled) {
            // A cache that has missed these units must not keep rejecting their buyers.
            log_cache_failure(
                cache.add(sale, lines, buyer, filled).await.inspect_err(|_| self.doubt_cache()),
            );
        }
        if let Some(offer) = self.0.catalog.peek(sale) {
            offer.runtime.flags.clear_items(lines);
            offer.runtime.stock.invalidate();
        }
    }

    /// Removes units that the database has taken off sale.
    async fn withdraw_from_cache(&self, sale: &Name, lines: &[Line], filled: Option<i64>) {
        if let Some((cache, filled)) = self.cache().zip(filled) {
            log_cache_failure(cache.withdraw(sale, lines, filled).await);
        }
        if let Some(offer) = self.0.catalog.peek(sale) {
            offer.runtime.stock.invalidate();
        }
    }

    /// Removes the units of an order that a late payment has revived, and restores its buyer. Without the buyer, the
    /// reconciler would load the whole sale again.
    pub(super) async fn revive_in_cache(&self, order: &Order, filled: Option<i64>) {
        if let Some((cache, filled)) = self.cache().zip(filled) {
            log_cache_failure(match self.database().request_of(&order.number).await {
                Ok(request) => cache.revive(order, &request, filled).await,
                Err(_) => cache.withdraw(&order.sale, &order.lines, filled).await,
            });
        }
        if let Some(offer) = self.0.catalog.peek(&order.sale) {
            offer.runtime.stock.invalidate();
        }
    }

    /// Applies a restock, whose `delta` is negative if it removed units.
    pub(super) async fn restock_cache(&self, sale: &Name, item: &Name, delta: i64, filled: Option<i64>) {
        // A quantity that does not fit into a line is left to the reconciler.
        let Ok(quantity) = u32::try_from(delta.unsigned_abs()) else { return };
        let lines = [Line { item: item.clone(), quantity }];
        if delta >= 0 {
            self.add_to_cache(sale, &lines, None, filled).await;
        } else {
            self.withdraw_from_cache(sale, &lines, filled).await;
        }
    }

    pub(crate) fn clear_flags(&self, sale: &Name) {
        if let Some(offer) = self.0.catalog.peek(sale) {
            offer.runtime.flags.clear();
        }
    }

    /// Invalidates this node's copy of a sale, and updates its hours in the cache.
    pub(super) async fn publish_terms(&self, sale: &Name) {
        self.0.catalog.invalidate(sale);
        if let Some(cache) = self.usable_cache() {
            // The conversion logs the error.
            let _ = self.copy_hours(cache, sale).await.map_err(Refusal::from);
        }
    }

    /// Copies the hours from the database to the cache. The cache rejects the copy if it has received another one since
    /// this one was read, so an old copy never replaces a newer one.
    pub(crate) async fn copy_hours(&self, cache: &dyn Cache, id: &Name) -> Result<(), DatabaseError> {
        for _ in 0..MAX_HOURS_ATTEMPTS {
            let Ok(Some(stock)) = cache.stock(id).await else { break };
            let sale = self.database().sale(id).await?;
            if !matches!(cache.replace_hours(&sale, stock.generation).await, Ok(false)) {
                break;
            }
        }
        self.clear_flags(id);
        Ok(())
    }

    /// Makes the cache send every buyer who has an order to the database before it rejects them.
    ///
    /// A count that is too high means that the cache has missed orders. This must precede lowering the count, or their
    /// buyers would be told that the item is sold out when they repeat their requests.
    pub(crate) async fn load_customers(&self, cache: &dyn Cache, sale: &Name) -> Result<(), DatabaseError> {
        for buyers in self.database().customers(sale).await?.chunks(FORMER_BUYERS_PER_CALL) {
            log_cache_failure(cache.add_former_buyers(sale, buyers).await);
        }
        Ok(())
    }
}
