//! The last layers of an order: admission, the buyer's lock, and the database.
//!
//! Admission comes before the lock, so a request that is shed costs the lock store and the database nothing.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use metrics::{counter, histogram};
use tenure::Lease;
use tokio::time::{Instant, timeout_at};

use super::catalog::Offer;
use super::purchase::Outcome;
use super::refusal::{Layer, Rejection};
use super::settlements::Settlement;
use super::{Refusal, Service};
use crate::database::{Barriers, Bought, DatabaseError, OrderFailure, OrderOutcome, OrderRequest};
use crate::sale::Purchase;
use crate::turns::NoTurn;

/// What entitles a request to be written.
#[derive(Clone, Copy)]
pub(super) struct Entitlement {
    /// The epoch in which the request was admitted, if the sale's cache has epochs.
    pub(super) epoch: Option<i64>,
    /// Whether the cache has reserved the request's units. Otherwise the request bypasses the cache.
    pub(super) is_reserved: bool,
    /// For the repeat of a fenced write, the barriers that must be unchanged.
    pub(super) barriers: Option<Barriers>,
}

impl Service {
    /// Passes admission, the lock and the database. No order is written after `deadline`.
    pub(super) async fn place_order(
        &self,
        offer: &Offer,
        purchase: &Arc<Purchase>,
        entitlement: Entitlement,
        deadline: Instant,
    ) -> Outcome {
        let overloaded = || Layer::Admission.rejects(Refusal::overloaded());
        let _slot = self.0.backlog_slots.try_acquire().map_err(|_| overloaded())?;
        let ticket = offer.runtime.activity.admit(self.max_queue_wait()).ok_or_else(overloaded)?;
        if !self.0.database_breaker.allows_request() {
            return Err(Layer::Admission.rejects(Refusal::unavailable()));
        }
        let outcome = timeout_at(deadline, self.lock_and_write(offer, purchase, entitlement, deadline)).await;
        let outcome = outcome.unwrap_or_else(|_| Err(Layer::Admission.rejects(Refusal::outcome_unknown())));
        match &outcome {
            Ok(Bought::New(_)) => self.0.failed_write.clear(),
            Err(Rejection { has_lost_race: true, .. }) => {}
            Err(Rejection { refusal: Refusal::Busy(_), layer, .. }) if *layer != Layer::Lock => {
                self.0.failed_write.record()
            }
            // Behind a commit that never ends, all other writes find their rows locked.
            Err(Rejection { refusal: Refusal::Overloaded(_), layer: Layer::Database, .. }) => {
                self.0.failed_write.record()
            }
            _ => {}
        }
        if !outcome.as_ref().is_err_and(|rejection| rejection.refusal.is_transient()) {
            ticket.complete();
        }
        outcome
    }

    async fn lock_and_write(
        &self,
        offer: &Offer,
        purchase: &Arc<Purchase>,
        entitlement: Entitlement,
        deadline: Instant,
    ) -> Outcome {
        let Entitlement { epoch, is_reserved, barriers } = entitlement;
        // Without a reservation, the order of the writes decides who wins, and the lock store would change that order.
        let lease = if is_reserved { self.lock_buyer(purchase).await? } else { None };
        let token = lease.as_ref().and_then(|lease| i64::try_from(lease.token().get()).ok());
        let request = |token| OrderRequest {
            purchase: purchase.clone(),
            token,
            epoch,
            is_reserved,
            barriers,
            deadline: Some(deadline.into_std()),
        };
        let start = Instant::now();
        let mut outcome = self.write(request(token)).await?;
        // Nobody can have a newer token while this lease is valid, so the lock store has restarted its tokens.
        if matches!(outcome, Err(OrderFailure::Database(DatabaseError::Stale)))
            && lease.as_ref().is_some_and(Lease::is_held)
        {
            counter!("seckill_degraded_total", "without" => "lock").increment(1);
            tracing::warn!(
                sale = %purchase.sale,
                "the lock store has issued a lower fencing token than before, so it has lost its data; this order is \
                 written without a token; run `delete from seckill_turns` to fence such orders again"
            );
            outcome = self.write(request(None)).await?;
        }
        match (&outcome, lease) {
            (Ok(Bought::New(_)), Some(lease)) => self.settle_later(Settlement::Lock(lease)),
            (Err(OrderFailure::Fenced(_)), _) => offer.runtime.epoch.invalidate(),
            _ => {}
        }
        let bought = outcome?;
        histogram!("seckill_order_seconds").record(start.elapsed());
        Ok(bought)
    }

    async fn write(&self, request: OrderRequest) -> Result<OrderOutcome, Rejection> {
        let outcome = self.write_in_batch(request).await;
        let outcome = outcome.ok_or_else(|| Layer::Database.rejects(Refusal::outcome_unknown()))?;
        match &outcome {
            // An error about this order alone says nothing about the database's health.
            Err(OrderFailure::Database(error @ DatabaseError::Failed(_))) if !error.concerns_one_order() => {
                self.0.database_breaker.record_failure();
            }
            _ => self.0.database_breaker.record_success(),
        }
        Ok(outcome)
    }

    /// Acquires the buyer's lock. Returns `None` if no lock is configured or its store is unavailable.
    async fn lock_buyer(&self, purchase: &Purchase) -> Result<Option<Lease>, Rejection> {
        let Some(turns) = &self.0.layers.turns else { return Ok(None) };
        match turns.take(purchase).await {
            Ok(lease) => {
                if self.0.is_lock_store_down.swap(false, Ordering::Relaxed) {
                    tracing::warn!("orders are created under locks again");
                }
                Ok(Some(lease))
            }
            Err(NoTurn::Busy) => Err(Layer::Lock.rejects(Refusal::outcome_unknown())),
            // The database's unique keys keep each buyer to one order without the lock.
            Err(NoTurn::Away(error)) => {
                counter!("seckill_degraded_total", "without" => "lock").increment(1);
                if !self.0.is_lock_store_down.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%error, "orders are created without locks until the lock store is available");
                }
                Ok(None)
            }
        }
    }
}
