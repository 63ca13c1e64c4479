//! Places the order for a reservation, and decides what becomes of the reservation.
//!
//! A reservation outlasts the deadline of every request that uses it. Only the reconciler ends one whose outcome is
//! unknown, after it has waited for the writes in progress.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::cache_updates::log_cache_failure;
use super::catalog::Offer;
use super::decision::{FIRST_POLL_DELAY, MAX_POLL_DELAY};
use super::purchase::Outcome;
use super::refusal::{Evidence, Layer, Rejection, retry_after_seconds};
use super::settlements::Settlement;
use super::write::Entitlement;
use super::{Refusal, Service};
use crate::cache::{Cache, CacheError, Decision, Open, Taken};
use crate::crash_points::reached;
use crate::database::{Barriers, Bought};
use crate::sale::{Line, Purchase, Shortage};
use crate::{millis, now_ms};

/// How long a reservation outlives its `Retry-After`.
const RETRY_MARGIN: Duration = Duration::from_secs(3);
/// How long a reserved order waits for a database whose clock is behind that of the cache.
const MAX_WAIT_FOR_OPENING: Duration = Duration::from_secs(1);
/// The shortest time between two loads of a sale's customers, each of which reads all of its orders.
const CUSTOMERS_LOAD_INTERVAL: Duration = Duration::from_secs(1);

impl Service {
    /// Renews the reservation that a request may have, because a rate limit has told its buyer to retry.
    pub(super) fn keep_place(&self, purchase: &Purchase, retry_delay: Duration) {
        let Some(offer) = self.0.catalog.peek(&purchase.sale) else { return };
        // A flag rejects only buyers who have no reservation.
        if self.usable_cache().is_none() || self.pass_flags(&offer, purchase).is_err() {
            return;
        }
        // The limit must still protect the cache from a flood.
        let Ok(slot) = self.0.place_renewals.clone().try_acquire_owned() else { return };
        let service = self.clone();
        let sale = purchase.sale.clone();
        let open = Open::by(purchase);
        // An earlier request may be in flight, so the reservation must not get older.
        let shift_ms = self.shift_ms(retry_lifetime(retry_delay)).max(0);
        self.spawn(async move {
            if let Some(cache) = service.cache() {
                log_cache_failure(cache.renew(&sale, &open, shift_ms).await);
            }
            drop(slot);
        });
    }

    /// Returns the shift after which a reservation is abandoned `lifetime` from now.
    fn shift_ms(&self, lifetime: Duration) -> i64 {
        millis(lifetime) - millis(self.abandoned_after())
    }
}

/// Returns how long a reservation waits for a retry.
fn retry_lifetime(retry_delay: Duration) -> Duration {
    Duration::from_secs(retry_after_seconds(retry_delay)) + RETRY_MARGIN
}

pub(super) struct Reservation<'a> {
    pub(super) service: &'a Service,
    pub(super) cache: &'a dyn Cache,
    pub(super) offer: &'a Offer,
    pub(super) purchase: &'a Arc<Purchase>,
    /// `Held` if this request made the reservation, or `Again` if an identical one did that may still be in flight.
    pub(super) decision: &'a Decision,
    /// When the decision arrived.
    pub(super) received: Instant,
    pub(super) deadline: Instant,
}

impl Reservation<'_> {
    pub(super) async fn place_order(&self) -> Outcome {
        reached("after-cache");
        if let Some(wait) = self.decision.wait {
            sleep_until(self.received + wait).await;
        }
        let mut outcome = self.write(self.decision.epoch, None).await;
        if let Err(closed @ Rejection { refusal: Refusal::Closed, .. }) = outcome {
            outcome = Box::pin(self.write_after_opening(closed)).await;
        }
        if let Err(Rejection { evidence: Some(Evidence::Fence(barriers)), .. }) = outcome
            && let Some(epoch) = Box::pin(self.next_epoch()).await
        {
            outcome = Box::pin(self.write(Some(epoch), Some(barriers))).await;
        }
        match &mut outcome {
            Ok(Bought::New(order) | Bought::Before(order)) if order.state.has_units() => {
                self.service.settle_later(Settlement::Reservation(self.purchase.clone()));
                return outcome;
            }
            // This request created no order, but the one that made the reservation still may.
            Err(Rejection { refusal: refusal @ (Refusal::Overloaded(_) | Refusal::Away(_)), .. })
                if self.decision.taken == Taken::Again =>
            {
                *refusal = Refusal::outcome_unknown();
            }
            _ => {}
        }
        log_cache_failure(Box::pin(self.resolve(&outcome)).await);
        outcome
    }

    async fn write(&self, epoch: Option<i64>, barriers: Option<Barriers>) -> Outcome {
        let entitlement = Entitlement { epoch, is_reserved: true, barriers };
        self.service.place_order(self.offer, self.purchase, entitlement, self.deadline).await
    }

    /// Repeats a write that the database has rejected as `closed`, if the sale is about to open there. The units would
    /// otherwise go to a later buyer, while those in between were told `sold-out`.
    async fn write_after_opening(&self, closed: Rejection) -> Outcome {
        let service = self.service;
        // The orders that miss the close share this query. A query for each of them would overload the database.
        let current = service.current_offer(&self.purchase.sale, Duration::ZERO).await;
        if current.is_ok_and(|offer| now_ms() + millis(MAX_WAIT_FOR_OPENING) >= offer.sale.closes_at) {
            return Err(closed);
        }
        let wait =
            service.with_buyer_connection(service.database().time_until_opening(&self.purchase.sale)).await;
        let wait = wait.map_err(|refusal| Layer::Database.rejects(refusal))?;
        // The clock has whole milliseconds.
        sleep(wait.filter(|wait| *wait <= MAX_WAIT_FOR_OPENING).ok_or(closed)? + Duration::from_millis(1))
            .await;
        self.write(self.decision.epoch, None).await
    }

    /// Waits for the load of the epoch that has fenced this request. Returns that epoch if the reservation has lasted.
    ///
    /// A request whose reservation is lost must not reserve again, because a repeat may have been told `sold-out`.
    async fn next_epoch(&self) -> Option<i64> {
        let admitted = self.decision.epoch?;
        let give_up = self.deadline.min(Instant::now() + self.service.max_queue_wait());
        let mut delay = FIRST_POLL_DELAY;
        while Instant::now() < give_up {
            let epoch = self.cache.reservation_epoch(self.purchase, admitted).await.ok()??;
            if epoch != admitted {
                return Some(epoch);
            }
            if self.service.is_left_behind(self.offer, admitted).await {
                break;
            }
            sleep(delay).await;
            delay = (delay * 2).min(MAX_POLL_DELAY);
        }
        None
    }

    /// Handles every outcome other than a live order.
    async fn resolve(&self, outcome: &Outcome) -> Result<(), CacheError> {
        let service = self.service;
        let sale = &self.purchase.sale;
        let open = Open::by(self.purchase);
        if let Err(Rejection { evidence: Some(Evidence::Shortage(shortage)), .. }) = outcome {
            return self.discard(shortage).await;
        }
        match outcome.as_ref().map_err(|rejection| &rejection.refusal) {
            Err(Refusal::Overloaded(delay) | Refusal::Away(delay)) => {
                self.cache.park(sale, &open, service.shift_ms(retry_lifetime(*delay))).await
            }
            Err(Refusal::Busy(delay)) => {
                let lifetime = retry_lifetime(*delay).max(self.time_until_write_is_rejected());
                self.cache.renew(sale, &open, service.shift_ms(lifetime)).await
            }
            // This request repeated an old key. The buyer's newer request will come back for its reservation.
            Ok(_) | Err(Refusal::Reused) if self.decision.is_taken_over => {
                self.cache.park(sale, &open, service.shift_ms(retry_lifetime(RETRY_MARGIN))).await
            }
            // A cache that does not compare baskets lets this happen. The first request ends its own reservation.
            Err(Refusal::Reused) if self.decision.taken == Taken::Again => Ok(()),
            Ok(_) | Err(Refusal::AlreadyBought(_) | Refusal::Reused) => {
                // The cache has missed this buyer's order, and must not reject a repeat of its request.
                self.cache.add_former_buyers(sale, &[self.purchase.buyer.to_string()]).await?;
                self.release(open).await
            }
            // With its age, the release spares the reservation if it arrives after another request has renewed that.
            Err(_) => self.release(Open { age_ms: millis(self.received.elapsed()) - 1, ..open }).await,
        }
    }

    /// Returns how long a write that is in flight can still pass its deadline, with the margin for the clocks.
    fn time_until_write_is_rejected(&self) -> Duration {
        let service = self.service;
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        remaining.min(service.database().operation_timeout())
            + (service.abandoned_after() - service.0.layers.patience)
    }

    async fn release(&self, open: Open) -> Result<(), CacheError> {
        if self.cache.undo(&self.purchase.sale, &open).await? {
            self.offer.runtime.flags.clear_items(self.purchase.basket.lines());
        }
        Ok(())
    }

    /// Ends a reservation of units that the database does not have.
    ///
    /// The short item's units are not returned. Otherwise one late buyer after another would take them to the database,
    /// and the count would never stay still for long enough to be repaired. The reconciler repairs a count that is too
    /// low.
    async fn discard(&self, shortage: &Shortage) -> Result<(), CacheError> {
        let sale = &self.purchase.sale;
        let mut last_load = self.offer.runtime.last_customers_load.lock().await;
        if last_load.is_none_or(|loaded| loaded.elapsed() > CUSTOMERS_LOAD_INTERVAL) {
            // The conversion logs a failure.
            let _ = self.service.load_customers(self.cache, sale).await.map_err(Refusal::from);
            *last_load = Some(Instant::now());
        }
        drop(last_load);
        let filled = self.service.cache_filled(sale).await;
        self.cache.settle(sale, &Open::by(self.purchase)).await?;
        let lines = self.purchase.basket.lines().iter();
        let other_lines: Vec<Line> = lines.filter(|line| line.item != shortage.item).cloned().collect();
        if self.decision.taken == Taken::Held && !other_lines.is_empty() {
            self.service.add_to_cache(sale, &other_lines, None, filled).await;
        }
        Ok(())
    }
}
