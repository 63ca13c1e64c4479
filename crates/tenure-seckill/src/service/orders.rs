//! Operations on existing orders.

use super::{Refusal, Service};
use crate::database::Payment;
use crate::now_ms;
use crate::sale::{Name, Order, State};

impl Service {
    /// Returns an order to its buyer.
    ///
    /// # Errors
    /// `Unknown`, even if the order exists and belongs to another buyer.
    pub async fn order(&self, number: &str, buyer: &Name) -> Result<Order, Refusal> {
        let order = self.with_buyer_connection(self.database().order(number)).await?;
        if order.buyer == *buyer { Ok(order) } else { Err(Refusal::Unknown) }
    }

    /// Cancels an unpaid order for its buyer. Idempotent.
    ///
    /// # Errors
    /// `Unknown` if the order belongs to another buyer, or `Settled` if it is paid.
    pub async fn cancel(&self, number: &str, buyer: &Name) -> Result<Order, Refusal> {
        let order = self.order(number, buyer).await?;
        self.with_buyer_connection(async {
            self.end(&order, State::Cancelled).await?;
            self.ended_order(number).await
        })
        .await
    }

    /// Cancels an order for the operator. If the order is paid, or is paid later, a refund is due. Idempotent.
    ///
    /// # Errors
    /// `Unknown`, or `Settled` if the order is shipped.
    #[doc(alias = "void")]
    pub async fn call_off(&self, number: &str) -> Result<Order, Refusal> {
        let order = self.database().order(number).await?;
        if matches!(order.state, State::Reserved | State::Cancelled | State::Expired) {
            self.database().void(&order).await?;
        }
        self.end(&order, State::Cancelled).await?;
        self.end(&order, State::RefundDue).await?;
        self.ended_order(number).await
    }

    /// Records that an order was shipped (`Shipped`) or refunded (`Refunded`). Idempotent.
    ///
    /// # Errors
    /// `Unknown`, or `Settled` if the order was not paid or not due a refund.
    pub async fn settle(&self, number: &str, state: State) -> Result<Order, Refusal> {
        let order = self.database().settle(number, state).await?;
        if order.state == state { Ok(order) } else { Err(Refusal::Settled(order.state)) }
    }

    /// Ends an order if its payment deadline has passed.
    pub async fn expire(&self, number: &str) -> Result<(), Refusal> {
        self.end(&self.database().order(number).await?, State::Expired).await
    }

    /// Records a payment. The caller must have learned of it from the payment provider, not from the buyer.
    ///
    /// # Errors
    /// `Unknown`.
    pub async fn pay(&self, number: &str) -> Result<Order, Refusal> {
        let before = self.database().order(number).await?;
        // A punctual payment moves no units, so it does not wait for the cache. If this node's clock is wrong about
        // that, the reconciler repairs the count.
        let is_late =
            !before.state.has_units() || (before.state == State::Reserved && before.pay_until <= now_ms());
        let filled = if is_late { self.cache_filled(&before.sale).await } else { None };
        let Payment { order, has_expired, has_revived } = self.database().record_payment(&before).await?;
        if has_revived && !has_expired {
            self.revive_in_cache(&order, filled).await;
        } else if has_expired && !has_revived {
            let former_buyer = (!order.state.has_units()).then_some(&order.buyer);
            self.add_to_cache(&order.sale, &order.lines, former_buyer, filled).await;
        }
        Ok(order)
    }

    /// Ends an order unless it has already ended, and puts its units back on sale.
    async fn end(&self, order: &Order, state: State) -> Result<(), Refusal> {
        // The cache lets the buyer order again only once the order's reservation has ended.
        self.wait_for_settlements().await;
        let filled = self.cache_filled(&order.sale).await;
        if self.database().end(order, state).await? {
            self.add_to_cache(&order.sale, &order.lines, Some(&order.buyer), filled).await;
        }
        Ok(())
    }

    /// Returns an order that should have ended, or `Settled` if it still holds its units.
    async fn ended_order(&self, number: &str) -> Result<Order, Refusal> {
        let order = self.database().order(number).await?;
        if order.state.has_units() { Err(Refusal::Settled(order.state)) } else { Ok(order) }
    }
}
