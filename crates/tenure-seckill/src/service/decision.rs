//! Asks the cache about an order, and acts on its decision.
//!
//! The cache decides who gets the units, in order of arrival. Everything after it may be slow or fail without changing
//! that decision, because a buyer who is told to retry keeps the reservation.

use std::sync::Arc;
use std::time::Duration;

use metrics::counter;
use tokio::time::{Instant, sleep};

use super::cache_updates::log_cache_failure;
use super::catalog::Offer;
use super::epoch::{Bypass, MAX_LEASE, Standing};
use super::purchase::Outcome;
use super::refusal::{Evidence, Layer, Rejection};
use super::reservation::Reservation;
use super::write::Entitlement;
use super::{Refusal, Service};
use crate::cache::{Cache, CacheError, Decision, Taken};
use crate::sale::Wish;

/// The first and the longest pause before a request asks the cache again.
const FIRST_POLL_DELAY: Duration = Duration::from_millis(5);
const MAX_POLL_DELAY: Duration = Duration::from_millis(250);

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
    wish: &'a Arc<Wish>,
    /// Whether the database has shown that the idempotency key has no order.
    is_key_new: bool,
}

impl Service {
    pub(super) async fn decide(&self, offer: &Offer, wish: &Arc<Wish>) -> Outcome {
        let mut outcome = match self.cache() {
            Some(cache) => Attempt { service: self, cache, offer, wish, is_key_new: false }.run().await,
            None => self.place_unreserved_order(offer, wish, Bypass::Own).await,
        };
        if let Err(Rejection { refusal: Refusal::Closed, evidence: evidence @ None, .. }) = &mut outcome {
            // An older copy of the hours would contradict the rejection.
            let current = self.current_offer(&wish.sale, Duration::ZERO).await;
            let sale = current.as_ref().map_or(&offer.sale, |current| &current.sale);
            *evidence = Some(Evidence::Hours { opens_at: sale.opens_at, closes_at: sale.closes_at });
        }
        outcome
    }

    async fn place_unreserved_order(&self, offer: &Offer, wish: &Arc<Wish>, bypass: Bypass) -> Outcome {
        let deadline = Instant::now() + self.0.layers.patience;
        Box::pin(self.place_order(offer, wish, Entitlement::Bypass(bypass), deadline)).await
    }

    /// Returns the order that an earlier, identical request got, and otherwise the rejection.
    pub(super) async fn earlier_order_or(&self, wish: &Wish, rejection: Rejection) -> Outcome {
        let orders = self.existing_orders(wish).await.map_err(|refusal| Layer::Database.rejects(refusal))?;
        orders.decide(wish).and_then(Result::ok).ok_or(rejection)
    }
}

impl Attempt<'_> {
    async fn run(mut self) -> Outcome {
        let service = self.service;
        let start = Instant::now();
        let mut poll_delay = FIRST_POLL_DELAY;
        loop {
            let asked = Instant::now();
            let Some(decision) = self.ask_cache().await else {
                counter!("seckill_degraded_total", "without" => "cache").increment(1);
                return service.place_unreserved_order(self.offer, self.wish, Bypass::Own).await;
            };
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

    /// Returns the cache's decision, or `None` if the cache is unavailable or cannot be loaded.
    async fn ask_cache(&self) -> Option<Decision> {
        let breaker = &self.service.0.cache_breaker;
        if !breaker.allows_request() {
            return None;
        }
        let asked = Instant::now();
        let mut decision = self.reserve().await;
        if decision.as_ref().is_ok_and(Decision::needs_load) {
            if !Box::pin(self.load_cache(asked)).await {
                return None;
            }
            decision = self.reserve().await;
        }
        match decision {
            Ok(_) => breaker.record_success(),
            Err(_) => breaker.record_failure(),
        }
        decision.ok()
    }

    async fn reserve(&self) -> Result<Decision, CacheError> {
        let mut decision = if self.is_key_new {
            self.cache.reserve(self.wish).await?
        } else {
            self.cache.reserve_unless_former(self.wish).await?
        };
        // A user's wrapper passes on the decisions of Redis, but never gives it an epoch.
        decision.epoch = decision.epoch.filter(|_| self.cache.has_epochs());
        Ok(decision)
    }

    /// Gives the cache the sale and a new epoch, unless another request has tried that since `asked`. Returns false if
    /// a store has failed.
    async fn load_cache(&self, asked: Instant) -> bool {
        let mut last_load = self.offer.runtime.last_cache_load.lock().await;
        if let Some((_, is_loaded)) = last_load.filter(|(ended, _)| *ended >= asked) {
            return is_loaded;
        }
        let is_loaded = self.service.load_cache_or_log(self.cache, &self.wish.sale, None).await;
        *last_load = Some((Instant::now(), is_loaded));
        is_loaded
    }

    async fn use_reservation(&self, decision: &Decision, asked: Instant) -> Outcome {
        let Attempt { service, cache, offer, wish, .. } = *self;
        // The reservation's age counts from a moment after `asked`, so it outlasts this deadline.
        let deadline = asked + service.0.layers.patience.saturating_sub(decision.age);
        let received = Instant::now();
        let outcome =
            Reservation { service, cache, offer, wish, decision, received, deadline }.place_order().await;
        // The database has rejected the write for its epoch.
        if let Err(Rejection { refusal: Refusal::Away(_), layer: Layer::Database, .. }) = outcome
            && let Some(epoch) = decision.epoch
            && Box::pin(service.is_left_behind(offer, epoch)).await
        {
            Box::pin(self.load_cache(asked)).await;
        }
        outcome
    }

    /// Answers a buyer whom the cache knows with the order behind that.
    async fn consult_orders(&mut self, decision: &Decision) -> Step {
        let wish = self.wish;
        let orders = match self.service.existing_orders(wish).await {
            Ok(orders) => orders,
            Err(refusal) => return Step::Answer(Err(Layer::Database.rejects(refusal))),
        };
        if let Some(decided) = orders.decide(wish) {
            return Step::Answer(decided.map_err(|error| Layer::Cache.rejects(error.into())));
        }
        if decision.must_check_key {
            self.is_key_new = true;
            return Step::AskAgain;
        }
        if !decision.is_in_flight
            && let Ok(Some(filled)) = self.cache.filled(&wish.sale).await
        {
            // The buyer's order has ended, and the cache missed it. The reconciler returns the units.
            log_cache_failure(self.cache.add(&wish.sale, &[], Some(&wish.buyer), filled).await);
        }
        Step::Poll
    }

    /// Passes on the cache's rejection, if it is final.
    async fn reject(&self, decision: Decision) -> Step {
        let Attempt { service, offer, wish, .. } = *self;
        let decided = Instant::now();
        if let Some(wait) = decision.wait
            && let Ok(_slot) = service.0.lease_waiters.try_acquire()
        {
            sleep(wait).await;
            return Step::AskAgain;
        }
        if decision.taken == Taken::Unknown {
            return Step::Answer(Err(Layer::Cache.rejects(Refusal::unavailable())));
        }
        if let Some(epoch) = decision.epoch {
            match service.standing(offer, epoch, decided).await {
                Ok(Standing::Current { .. }) => {}
                Ok(Standing::Bypassed) => {
                    return Step::Answer(service.place_unreserved_order(offer, wish, Bypass::Joined).await);
                }
                Ok(Standing::Loading) => return Step::Poll,
                Ok(Standing::Outdated) if self.load_cache(decided).await => return Step::Poll,
                Ok(Standing::Outdated) => {
                    return Step::Answer(service.place_unreserved_order(offer, wish, Bypass::Own).await);
                }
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
            service.earlier_order_or(wish, rejection).await
        } else {
            Err(rejection)
        })
    }
}
