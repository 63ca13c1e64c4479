//! Operations on sales and their stock.

use std::collections::BTreeMap;

use super::cache_updates::log_cache_failure;
use super::catalog::USABLE;
use super::{LoadReason, Refusal, Service};
use crate::cache;
use crate::database::{Finding, Restock, RestockError, Totals};
use crate::sale::{Basket, MAX_ITEMS, Name, Sale, Terms};

/// How often a change of terms is attempted while others change them concurrently.
const MAX_CHANGE_ATTEMPTS: u32 = 5;

impl Service {
    /// Creates a sale. Returns whether it is new. Idempotent.
    ///
    /// # Errors
    /// `Exists` if a different sale has that name.
    pub async fn create(&self, sale: &Sale, stock: &Basket) -> Result<bool, Refusal> {
        let _creating = self.0.creations.read().await;
        let is_new = self.database().create(sale, stock, "admin").await?;
        self.0.catalog.invalidate(&sale.id);
        if !is_new {
            let existing = self.database().sale(&sale.id).await?;
            let lines = stock.lines().iter().map(|line| (line.item.to_string(), i64::from(line.quantity)));
            let stock: BTreeMap<String, i64> = lines.collect();
            let is_same = existing == *sale && self.database().first_stock(&sale.id).await? == stock;
            return if is_same { Ok(false) } else { Err(Refusal::Exists(existing)) };
        }
        if let Some(cache) = self.usable_cache() {
            // Anything in the cache belongs to an earlier sale of the same name.
            log_cache_failure(cache.forget(&sale.id).await);
            // A cache that cannot forget is overwritten, unless a purchase is in flight.
            let reason = match cache.snapshot(&sale.id).await.ok().flatten() {
                Some(stale) if stale.reservations.is_empty() => {
                    LoadReason::WrongCounts { changes: stale.stock.changes }
                }
                stale => LoadReason::MissedOrders { epoch: stale.and_then(|stale| stale.stock.epoch) },
            };
            // After a failure, the first order or the reconciler loads the sale.
            let _ = self.load_cache_or_log(cache, &sale.id, reason).await;
        }
        Ok(true)
    }

    /// Waits until every sale that this node is creating has been loaded into the cache.
    pub(crate) async fn wait_for_creations(&self) {
        drop(self.0.creations.write().await);
    }

    /// Changes the terms of a sale, and returns the sale.
    ///
    /// # Errors
    /// `Unknown`, or `Invalid` if the new terms are invalid.
    pub async fn change(&self, id: &Name, terms: &Terms) -> Result<Sale, Refusal> {
        for _ in 0..MAX_CHANGE_ATTEMPTS {
            let seen = self.database().sale(id).await?;
            let new = terms.of(&seen);
            new.validate_change(&seen).map_err(Refusal::Invalid)?;
            if new == seen || self.database().change(&seen, &new).await? {
                self.publish_terms(id).await;
                return Ok(new);
            }
        }
        Err(Refusal::overloaded())
    }

    /// Closes a sale now, and returns it. Existing orders can still be paid.
    ///
    /// # Errors
    /// `Unknown`.
    pub async fn close(&self, id: &Name) -> Result<Sale, Refusal> {
        self.database().close(id).await?;
        self.publish_terms(id).await;
        Ok(self.database().sale(id).await?)
    }

    /// Removes a sale with its orders and ledger.
    ///
    /// # Errors
    /// `Unknown`, or `InUse` if an order is paid, can still be paid or is due a refund.
    pub async fn remove(&self, id: &Name) -> Result<(), Refusal> {
        self.database().remove(id).await?;
        self.0.catalog.remove(id);
        self.seen_epochs().forget(id);
        if let Some(cache) = self.cache() {
            log_cache_failure(cache.forget(id).await);
        }
        Ok(())
    }

    /// Adds an item without units to a sale.
    pub async fn offer(&self, sale: &Name, item: &Name) -> Result<(), Refusal> {
        item.plain().map_err(Refusal::Invalid)?;
        self.database().offer(sale, item).await?;
        self.0.catalog.invalidate(sale);
        Ok(())
    }

    /// Like [`adjust`](Service::adjust), but only adds units.
    pub async fn restock(
        &self,
        sale: &Name,
        item: &Name,
        quantity: u32,
        request: &Name,
    ) -> Result<bool, Refusal> {
        self.adjust(sale, item, quantity.into(), request).await
    }

    /// Adds units, or removes unsold units if `delta` is negative. Returns whether the request was new for this item.
    ///
    /// # Errors
    /// `Unknown`, `Reused`, or `SoldOut` if too few units are available to remove.
    pub async fn adjust(
        &self,
        sale: &Name,
        item: &Name,
        delta: i64,
        request: &Name,
    ) -> Result<bool, Refusal> {
        let filled = self.cache_filled(sale).await;
        let is_new = self.database().adjust(sale, item, delta, request, "admin").await?;
        if is_new {
            self.restock_cache(sale, item, delta, filled).await;
        }
        Ok(is_new)
    }

    /// Applies an operator's request as a whole or not at all. Returns whether the request was new.
    pub(crate) async fn apply_restock(&self, restock: &Restock<'_>) -> Result<bool, Refusal> {
        let filled = self.cache_filled(restock.sale).await;
        let is_new = self.database().apply_restock(restock).await.map_err(|error| match error {
            RestockError::TooManyItems => {
                Refusal::Invalid(format!("the sale already has {MAX_ITEMS} items, which is the limit"))
            }
            RestockError::Database(error) => error.into(),
        })?;
        if restock.may_add_item {
            self.0.catalog.invalidate(restock.sale);
        }
        if is_new {
            self.restock_cache(restock.sale, restock.item, restock.delta, filled).await;
        }
        Ok(is_new)
    }

    /// Returns the available units of each item: from the cache, which excludes reservations, or else from the
    /// database.
    pub(crate) async fn available(&self, sale: &Name) -> Result<BTreeMap<String, i64>, Refusal> {
        if let Some(cache) = self.usable_cache()
            && let Ok(Some(stock)) = cache.stock(sale).await
        {
            return Ok(stock.available.into_iter().map(|(item, units)| (item, units.max(0))).collect());
        }
        self.current_offer(sale, USABLE).await?;
        let available = self.with_buyer_connection(self.database().available(sale)).await?;
        if available.is_empty() { Err(Refusal::Unknown) } else { Ok(available) }
    }

    /// Returns all violations of a sale's invariants.
    ///
    /// # Errors
    /// `Unknown`.
    pub async fn audit(&self, sale: &Name) -> Result<Vec<Finding>, Refusal> {
        self.database().sale(sale).await?;
        Ok(self.database().audit(sale).await?)
    }

    /// Counts the units and orders of a sale.
    pub async fn totals(&self, sale: &Name) -> Result<Totals, Refusal> {
        Ok(self.database().totals(sale).await?)
    }

    /// Whether the cache agrees with the database, as it must once purchases have stopped. Returns `None` if there is
    /// no cache, or if it fails or does not know the sale.
    pub async fn cache_agrees(&self, sale: &Name) -> Result<Option<bool>, Refusal> {
        self.wait_for_settlements().await;
        match self.cache() {
            Some(cache) => Ok(cache::agrees(cache, self.database(), sale).await?),
            None => Ok(None),
        }
    }
}
