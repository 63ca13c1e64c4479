//! The entry of an order: the checks that need no server, and the metrics of its outcome.
//!
//! An order that passes them continues in `intake`, `decision` and `write`, in that order.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metrics::{Counter, counter};

use super::catalog::{FRESH, Offer, USABLE};
use super::refusal::{Layer, Rejection};
use super::{Refusal, Service};
use crate::admission::Rejected;
use crate::database::Bought;
use crate::sale::{Order, Purchase};

pub(super) type Outcome = Result<Bought, Rejection>;

/// The counters of the rejections that come in crowds. Looking them up would take a twentieth of a rejection's time.
#[derive(Default)]
pub(super) struct CrowdCounters {
    sold_out: OnceLock<Counter>,
    closed: OnceLock<Counter>,
    by_flag: OnceLock<Counter>,
}

impl Service {
    /// Places an order. Repeating a request with the same idempotency key returns the same order.
    ///
    /// # Cancel safety
    /// Once the request has passed the rules, the order continues even if the future is dropped.
    ///
    /// # Errors
    /// The reason why there is no order.
    pub async fn buy(&self, purchase: Purchase, address: IpAddr) -> Result<Order, Refusal> {
        let order = self.purchase(purchase, address).await.map_err(|rejection| rejection.refusal)?;
        self.wait_for_settlements().await;
        Ok(order)
    }

    /// Like [`buy`](Service::buy), but returns an order before the cache has been told of it.
    pub(crate) async fn purchase(&self, purchase: Purchase, address: IpAddr) -> Result<Order, Rejection> {
        let admission = self.admission().check(&purchase.buyer, address);
        match admission.ok().and_then(|()| self.reject_from_memory(&purchase)) {
            Some(rejection) => Err(rejection),
            // The box keeps the future of a rejection small, which the server copies for each request.
            None => Box::pin(self.screen_and_submit(purchase, admission)).await,
        }
    }

    /// Decides most requests of a crowd, without a lock that another reader must wait for.
    fn reject_from_memory(&self, purchase: &Purchase) -> Option<Rejection> {
        self.0.catalog.with_fresh(&purchase.sale, |offer| {
            check_terms(offer, purchase).ok()?;
            let rejection = offer.runtime.flags.fresh_rejection(purchase)?;
            self.count_rejection(&rejection);
            offer.runtime.activity.record_rejected(&rejection);
            Some(rejection)
        })
    }

    async fn screen_and_submit(
        &self,
        purchase: Purchase,
        admission: Result<(), Rejected>,
    ) -> Result<Order, Rejection> {
        let outcome = match self.screen(&purchase, admission).await {
            Ok(offer) => match self.pass_flags(&offer, &purchase) {
                Err(rejection) => self.recorded(Some(&offer), Err(rejection)),
                Ok(pass) => self.submit_order(&offer, purchase, pass).await,
            },
            Err(refusal) => {
                let rejection = Layer::Rules.rejects(refusal);
                let outcome = match rejection.refusal {
                    // The terms may have changed since an earlier request with this key got its order.
                    Refusal::TooMany(_) => Box::pin(self.earlier_order_or(&purchase, rejection)).await,
                    _ => Err(rejection),
                };
                self.recorded(self.0.catalog.peek(&purchase.sale).as_deref(), outcome)
            }
        };
        outcome.map(|(Bought::New(order) | Bought::Before(order))| order)
    }

    /// Applies the rules and the sale's terms.
    async fn screen(
        &self,
        purchase: &Purchase,
        admission: Result<(), Rejected>,
    ) -> Result<Arc<Offer>, Refusal> {
        if let Err(rejected) = admission {
            if let Rejected::TooOften(delay) = rejected {
                self.keep_place(purchase, delay);
            }
            return Err(rejected.into());
        }
        let mut offer = self.current_offer(&purchase.sale, USABLE).await?;
        if check_terms(&offer, purchase).is_err() {
            // Another node may have changed the sale a moment ago.
            offer = self.current_offer(&purchase.sale, FRESH).await?;
            check_terms(&offer, purchase)?;
        }
        Ok(offer)
    }

    /// Counts an outcome that no new order has.
    pub(super) fn recorded(&self, offer: Option<&Offer>, outcome: Outcome) -> Outcome {
        self.record(offer, Duration::ZERO, &outcome);
        outcome
    }

    pub(super) fn record(&self, offer: Option<&Offer>, latency: Duration, outcome: &Outcome) {
        let activity = offer.map(|offer| &offer.runtime.activity);
        match outcome {
            Ok(Bought::New(_)) => {
                counter!("seckill_orders_total", "outcome" => "accepted").increment(1);
                if let Some(activity) = activity {
                    activity.record_accepted(latency);
                }
            }
            Ok(Bought::Before(_)) => {
                counter!("seckill_orders_total", "outcome" => "repeated").increment(1);
                if let Some(activity) = activity {
                    activity.record_repeated();
                }
            }
            Err(rejection) => {
                self.count_rejection(rejection);
                if let Some(activity) = activity {
                    activity.record_rejected(rejection);
                }
            }
        }
    }

    fn count_rejection(&self, rejection: &Rejection) {
        let outcome = || counter!("seckill_orders_total", "outcome" => rejection.refusal.code());
        let layer = || counter!("seckill_stopped_total", "layer" => rejection.layer.label());
        let crowd = &self.0.crowd_counters;
        match rejection.refusal {
            Refusal::SoldOut => crowd.sold_out.get_or_init(outcome).increment(1),
            Refusal::Closed => crowd.closed.get_or_init(outcome).increment(1),
            _ => outcome().increment(1),
        }
        match rejection.layer {
            Layer::Flag => crowd.by_flag.get_or_init(layer).increment(1),
            _ => layer().increment(1),
        }
    }
}

fn check_terms(offer: &Offer, purchase: &Purchase) -> Result<(), Refusal> {
    if let Some(line) = purchase.basket.lines().iter().find(|line| !offer.items.contains(line.item.as_str()))
    {
        return Err(Refusal::NoItem(line.item.clone()));
    }
    if purchase.basket.units() > u64::from(offer.sale.most_per_order) {
        return Err(Refusal::TooMany(offer.sale.most_per_order));
    }
    Ok(())
}
