//! Decides what becomes of a reservation in the cache once its request has an outcome.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cache_updates::log_cache_failure;
use super::catalog::Offer;
use super::purchase::Outcome;
use super::refusal::{Evidence, Rejection, retry_after_seconds};
use super::{Refusal, Service};
use crate::cache::{Cache, CacheError, Decision, Open, Taken};
use crate::millis;
use crate::sale::{Line, Shortage, Wish};

/// How long a reservation outlives its `Retry-After`.
const RETRY_MARGIN: Duration = Duration::from_secs(3);
/// The shortest time between two loads of a sale's customers, each of which reads all of its orders.
const CUSTOMERS_LOAD_INTERVAL: Duration = Duration::from_secs(1);

impl Service {
    /// Ends the reservation of a committed order. Its buyer need not wait for that.
    pub(super) async fn settle_in_background(&self, wish: Arc<Wish>) {
        let pending = self.0.settlements.clone().read_owned().await;
        let service = self.clone();
        self.spawn(async move {
            if let Some(cache) = service.cache() {
                log_cache_failure(cache.settle(&wish.sale, &Open::by(&wish)).await);
            }
            drop(pending);
        });
    }

    /// Waits until the cache has been told of every order that this node has confirmed so far.
    pub(super) async fn wait_for_settlements(&self) {
        drop(self.0.settlements.write().await);
    }
}

pub(super) struct Reservation<'a> {
    pub(super) service: &'a Service,
    pub(super) cache: &'a dyn Cache,
    pub(super) offer: &'a Offer,
    pub(super) wish: &'a Wish,
    /// `Held` if this request made the reservation, or `Again` if an identical one did that may still be in flight.
    pub(super) decision: &'a Decision,
}

impl Reservation<'_> {
    /// Handles every outcome other than a live order.
    pub(super) async fn resolve(&self, outcome: &Outcome) -> Result<(), CacheError> {
        let sale = &self.wish.sale;
        let open = Open::by(self.wish);
        let is_own = self.decision.taken == Taken::Held;
        if let Err(Rejection { evidence: Some(Evidence::Shortage(shortage)), .. }) = outcome {
            return self.discard(shortage).await;
        }
        match outcome.as_ref().map_err(|rejection| &rejection.refusal) {
            Err(Refusal::Overloaded(delay) | Refusal::Away(delay)) if is_own => {
                self.cache.park(sale, &open, self.shift_ms(*delay)).await
            }
            Err(Refusal::Overloaded(delay) | Refusal::Away(delay) | Refusal::Busy(delay)) => {
                self.cache.renew(sale, &open, self.shift_ms(*delay)).await
            }
            // This request repeated an old key. The buyer's newer request will come back for its reservation.
            Ok(_) | Err(Refusal::Reused) if self.decision.is_taken_over => {
                self.cache.park(sale, &open, self.shift_ms(RETRY_MARGIN)).await
            }
            // A cache that does not compare baskets lets this happen. The first request ends its own reservation.
            Err(Refusal::Reused) if !is_own => Ok(()),
            Err(Refusal::AlreadyBought(_)) => {
                // The cache has missed this buyer's order, and must not reject a repetition of its request.
                self.cache.add_former_buyers(sale, &[self.wish.buyer.to_string()]).await?;
                self.release().await
            }
            _ => self.release().await,
        }
    }

    /// Returns the shift after which the reservation becomes abandoned one margin later than its retry is due.
    fn shift_ms(&self, retry_delay: Duration) -> i64 {
        let lifetime = Duration::from_secs(retry_after_seconds(retry_delay)) + RETRY_MARGIN;
        millis(lifetime) - millis(self.service.abandoned_after())
    }

    async fn release(&self) -> Result<(), CacheError> {
        if self.cache.undo(&self.wish.sale, &Open::by(self.wish)).await? {
            self.service.clear_sold_out_flags(&self.wish.sale);
        }
        Ok(())
    }

    /// Ends a reservation of units that the database does not have.
    ///
    /// The short item's units are not returned. Otherwise one late buyer after another would take them to the database,
    /// and the count would never stay still for long enough to be repaired. The reconciler repairs a count that is too
    /// low.
    async fn discard(&self, shortage: &Shortage) -> Result<(), CacheError> {
        let sale = &self.wish.sale;
        let mut last_load = self.offer.runtime.last_customers_load.lock().await;
        if last_load.is_none_or(|loaded| loaded.elapsed() > CUSTOMERS_LOAD_INTERVAL) {
            // The conversion logs a failure.
            let _ = self.service.load_customers(self.cache, sale).await.map_err(Refusal::from);
            *last_load = Some(Instant::now());
        }
        drop(last_load);
        let filled = self.service.cache_filled(sale).await;
        self.cache.settle(sale, &Open::by(self.wish)).await?;
        let lines = self.wish.basket.lines().iter();
        let other_lines: Vec<Line> = lines.filter(|line| line.item != shortage.item).cloned().collect();
        if self.decision.taken == Taken::Held && !other_lines.is_empty() {
            self.service.add_to_cache(sale, &other_lines, None, filled).await;
        }
        Ok(())
    }
}
