//! Asks the cache about an order, and acts on its decision.
//!
//! The cache decides who gets the units, in order of arrival. Everything after it may be slow or fail without changing
//! that decision, because a buyer who is told to retry keeps the reservation.

use std::sync::Arc;
use std::time::Duration;

use metrics::counter;
use tokio::time::{Instant, sleep, timeout_at};

use super::cache_health::Reach;
use super::cache_load::{FailedStore, LoadReason};
use super::cache_updates::log_cache_failure;
use super::catalog::Offer;
use super::epoch::{Bypass, MAX_LEASE, Standing};
use super::intake::Precedence;
use super::purchase::Outcome;
use super::refusal::{Evidence, Layer, Rejection};
use super::reservation::Reservation;
use super::write::Entitlement;
use super::{Refusal, Service};
use crate::cache::{Cache, Decision, Taken};
use crate::sale::Purchase;

/// The first and the longest pause before a request asks the cache again.
pub(super) const FIRST_POLL_DELAY: Duration = Duration::from_millis(5);
pub(super) const MAX_POLL_DELAY: Duration = Duration::from_millis(250);
/// How often a request asks a cache that fails it but passes the probes.
const MAX_CACHE_ATTEMPTS: u32 = 2;

/// What a request does after a decision of the cache.
enum Step {
    Answer(Outcome),
    /// Another request or another node is about to change the decision.
    Poll,
    AskAgain,
}

/// A request on its way through the cache.
struct Attempt<'a> {
    service: &'a Service,
    cache: &'a dyn Cache,
    offer: &'a Offer,
    purchase: &'a Arc<Purchase>,
    /// Whether the database has shown that the idempotency key has no order.
    is_key_new: bool,
    /// Kept until the cache has decided the request once.
    precedence: Precedence,
}

impl Service {
    pub(super) async fn decide(
        &self,
        offer: &Offer,
        purchase: &Arc<Purchase>,
        precedence: Precedence,
    ) -> Outcome {
        let mut outcome = match self.cache() {
            Some(cache) => {
                Attempt { service: self, cache, offer, purchase, is_key_new: false, precedence }.run().await
            }
            None => Box::pin(self.place_unreserved_order(offer, purchase, Bypass::Own, precedence)).await,
        };
        if let Err(Rejection { refusal: Refusal::Closed, evidence: evidence @ None, .. }) = &mut outcome {
            // An older copy of the hours would contradict the rejection.
            let current = self.current_offer(&purchase.sale, Duration::ZERO).await;
            let sale = current.as_ref().map_or(&offer.sale, |current| &current.sale);
            *evidence = Some(Evidence::Hours { opens_at: sale.opens_at, closes_at: sale.closes_at });
        }
        outcome
    }

    async fn place_unreserved_order(
        &self,
        offer: &Offer,
        purchase: &Arc<Purchase>,
        bypass: Bypass,
        precedence: Precedence,
    ) -> Outcome {
        if self.cache().is_some() {
            counter!("seckill_degraded_total", "without" => "cache").increment(1);
        }
        let deadline = Instant::now() + self.0.layers.patience;
        let epoch = timeout_at(deadline, self.bypass_cache(offer, bypass)).await;
        let epoch = epoch.unwrap_or_else(|_| Err(Refusal::unavailable()));
        let epoch = epoch.map_err(|refusal| Layer::Database.rejects(refusal))?;
        drop(precedence);
        let entitlement = Entitlement { epoch: Some(epoch), is_reserved: false, barriers: None };
        self.place_order(offer, purchase, entitlement, deadline).await
    }

    /// Returns the order that an earlier, identical request got, and otherwise the rejection.
    pub(super) async fn earlier_order_or(&self, purchase: &Purchase, rejection: Rejection) -> Outcome {
        let orders =
            self.existing_orders(purchase).await.map_err(|refusal| Layer::Database.rejects(refusal))?;
        orders.decide(purchase).and_then(Result::ok).ok_or(rejection)
    }
}

impl Attempt<'_> {
    async fn run(mut self) -> Outcome {
        let service = self.service;
        let start = Instant::now();
        let mut poll_delay = FIRST_POLL_DELAY;
        loop {
            let (decision, asked) = match self.ask_cache().await {
                Ok(decided) => decided,
                Err(reach) => return Box::pin(self.continue_without_cache(reach)).await,
            };
            self.precedence = Precedence::default();
            let step = match decision.taken {
                Taken::Held => Step::Answer(self.use_reservation(&decision, asked).await),
                Taken::Again if decision.is_in_flight => {
                    Step::Answer(self.use_reservation(&decision, asked).await)
                }
                Taken::Again | Taken::Already => Box::pin(self.consult_orders(&decision)).await,
                Taken::SoldOut | Taken::Closed | Taken::Unknown => Box::pin(self.reject(decision)).await,
            };
            match step {
                Step::Answer(outcome) => return outcome,
                _ if start.elapsed() > service.0.layers.patience / 2 + MAX_LEASE => {
                    return Err(Layer::Cache.rejects(Refusal::outcome_unknown()));
                }
                Step::Poll => {
                    sleep(poll_delay).await;
                    poll_delay = (poll_delay * 2).min(MAX_POLL_DELAY);
                }
                Step::AskAgain => {}
            }
        }
    }

    /// Returns the cache's decision with the time of its request, or else what is known about the cache.
    async fn ask_cache(&self) -> Result<(Decision, Instant), Reach> {
        let service = self.service;
        let mut attempts = 0;
        loop {
            let reach = service.cache_reach().await;
            if reach != Reach::Reachable {
                return Err(reach);
            }
            if attempts == MAX_CACHE_ATTEMPTS {
                // The server's errors concern every node, whereas a lossy link concerns only this one.
                return Err(if self.cache.has_lost_a_reply() { Reach::CutOff } else { reach });
            }
            attempts += 1;
            let asked = Instant::now();
            match self.load_and_reserve(asked).await {
                Ok(decision) => {
                    service.0.cache_health.failed_order.clear();
                    return Ok((decision, asked));
                }
                Err(FailedStore::Cache) => service.record_cache_failure(),
                Err(FailedStore::Database) => return Err(reach),
            }
        }
    }

    /// Bypasses a cache that is of no use to any node. A node that alone lacks it answers only the repeats of orders.
    async fn continue_without_cache(&mut self, reach: Reach) -> Outcome {
        let Attempt { service, offer, purchase, .. } = *self;
        let precedence = std::mem::take(&mut self.precedence);
        if reach != Reach::CutOff {
            return service.place_unreserved_order(offer, purchase, Bypass::Own, precedence).await;
        }
        drop(precedence);
        service.earlier_order_or(purchase, Layer::Cache.rejects(Refusal::unavailable())).await
    }

    async fn load_and_reserve(&self, asked: Instant) -> Result<Decision, FailedStore> {
        let decision = self.reserve().await?;
        if !decision.needs_load() {
            return Ok(decision);
        }
        Box::pin(self.load_cache(decision.epoch, asked)).await?;
        self.reserve().await
    }

    async fn reserve(&self) -> Result<Decision, FailedStore> {
        let decision = if self.is_key_new {
            self.cache.reserve(self.purchase).await
        } else {
            self.cache.reserve_unless_former(self.purchase).await
        };
        decision.map_err(|_| FailedStore::Cache)
    }

    /// Gives the cache the sale and a newer epoch than `epoch`, unless another request has tried that since `asked`.
    async fn load_cache(&self, epoch: Option<i64>, asked: Instant) -> Result<(), FailedStore> {
        let mut last_load = self.offer.runtime.last_cache_load.lock().await;
        if let Some((_, result)) = last_load.filter(|(ended, _)| *ended >= asked) {
            return result;
        }
        let reason = LoadReason::MissedOrders { epoch };
        let result = self.service.load_cache_or_log(self.cache, &self.purchase.sale, reason).await;
        *last_load = Some((Instant::now(), result));
        result
    }

    async fn use_reservation(&self, decision: &Decision, asked: Instant) -> Outcome {
        let Attempt { service, cache, offer, purchase, .. } = *self;
        // The reservation's age counts from a moment after `asked`, so it outlasts this deadline.
        let deadline = asked + service.0.layers.patience.saturating_sub(decision.age);
        let received = Instant::now();
        let outcome =
            Reservation { service, cache, offer, purchase, decision, received, deadline }.place_order().await;
        if let Err(Rejection { evidence: Some(Evidence::Fence(_)), .. }) = outcome
            && let Some(epoch) = decision.epoch
            && Box::pin(service.is_left_behind(offer, epoch)).await
        {
            // After a failure, the buyer's retry tries again.
            let _ = Box::pin(self.load_cache(Some(epoch), asked)).await;
        }
        outcome
    }

    /// Answers a buyer whom the cache knows with the order behind that.
    async fn consult_orders(&mut self, decision: &Decision) -> Step {
        let purchase = self.purchase;
        let orders = match self.service.existing_orders(purchase).await {
            Ok(orders) => orders,
            Err(refusal) => return Step::Answer(Err(Layer::Database.rejects(refusal))),
        };
        if let Some(decided) = orders.decide(purchase) {
            return Step::Answer(decided.map_err(|error| Layer::Cache.rejects(error.into())));
        }
        if decision.must_check_key {
            self.is_key_new = true;
            return Step::AskAgain;
        }
        if !decision.is_in_flight
            && let Ok(Some(filled)) = self.cache.filled(&purchase.sale).await
        {
            // The buyer's order has ended, and the cache missed it. The reconciler returns the units.
            log_cache_failure(self.cache.add(&purchase.sale, &[], Some(&purchase.buyer), filled).await);
        }
        Step::Poll
    }

    async fn renew_epoch(&mut self, epoch: i64, outdated: Instant) -> Step {
        match self.load_cache(Some(epoch), outdated).await {
            Ok(()) => return Step::Poll,
            Err(FailedStore::Cache) => self.service.record_cache_failure(),
            Err(FailedStore::Database) => {}
        }
        let reach = self.service.cache_reach().await;
        Step::Answer(self.continue_without_cache(reach).await)
    }

    /// Passes on the cache's rejection, if it is final.
    async fn reject(&mut self, decision: Decision) -> Step {
        let Attempt { service, offer, purchase, .. } = *self;
        let decided = Instant::now();
        if decision.taken == Taken::Unknown {
            return Step::Answer(Err(Layer::Cache.rejects(Refusal::unavailable())));
        }
        if let Some(epoch) = decision.epoch {
            match service.standing(offer, epoch, decided).await {
                Ok(Standing::Current { .. }) => {}
                Ok(Standing::Bypassed) => {
                    let order = service.place_unreserved_order(
                        offer,
                        purchase,
                        Bypass::Joined,
                        Precedence::default(),
                    );
                    return Step::Answer(Box::pin(order).await);
                }
                Ok(Standing::Loading) => return Step::Poll,
                Ok(Standing::Outdated) => return Box::pin(self.renew_epoch(epoch, decided)).await,
                Err(refusal) => return Step::Answer(Err(Layer::Database.rejects(refusal))),
            }
        }
        let rejection = if decision.taken == Taken::Closed {
            service.raise_flag(offer, None).await;
            Rejection::closed(Layer::Cache, decision.hours)
        } else {
            if let Some(shortage) = &decision.shortage {
                service.raise_flag(offer, Some(&shortage.item)).await;
            }
            Rejection::sold_out(Layer::Cache, decision.shortage)
        };
        Step::Answer(if decision.may_have_order {
            service.earlier_order_or(purchase, rejection).await
        } else {
            Err(rejection)
        })
    }
}
