//! Changes the state of existing orders: payment, cancellation, expiry, shipment and refund.

use sqlx::AnyConnection;

use super::error::is_unique_violation;
use super::ledger::{Entry, NO_ITEM};
use super::{Database, DatabaseError, keys};
use crate::sale::{Order, State};

/// The condition for an order that has ended without a payment.
const HAS_LAPSED: &str = "state in ('expired', 'cancelled')";

/// The result of a payment.
pub(crate) struct Payment {
    pub(crate) order: Order,
    /// Whether this call expired the order, which returned its units.
    pub(crate) has_expired: bool,
    /// Whether this call revived the order, which took its units again.
    pub(crate) has_revived: bool,
}

impl Database {
    /// Ends an order and returns its units to the stock. Returns whether this call ended the order.
    ///
    /// `Cancelled` ends an unpaid order, `Expired` ends an overdue one, and `RefundDue` ends a paid one.
    ///
    /// # Errors
    /// `Contended`.
    pub async fn end(&self, order: &Order, state: State) -> Result<bool, DatabaseError> {
        let largest_order = match self.sale(&order.sale).await {
            // The sale was removed with all of its orders.
            Err(DatabaseError::Unknown) => return Ok(false),
            sale => i64::from(sale?.most_per_order),
        };
        self.retry_conflicts(|| self.try_to_end(order, state, largest_order)).await
    }

    async fn try_to_end(
        &self,
        order: &Order,
        state: State,
        largest_order: i64,
    ) -> Result<bool, DatabaseError> {
        // An order that was paid late can end a second time, so a paid order has its own kind of ledger entry.
        let (condition, kind) = match state {
            State::Expired => ("state = 'reserved' and pay_until <= {now}", "RESTORE"),
            State::RefundDue => ("state = 'paid'", "RETURN"),
            _ => ("state = 'reserved'", "RESTORE"),
        };
        let mut tx = self.begin().await?;
        if !self.enter_state(&mut tx, order, state, condition).await? {
            return Ok(false);
        }
        let entries = Entry::for_order(order, kind, 1, state.name());
        self.record(&mut tx, &entries).await?;
        for entry in &entries {
            self.add_units(&mut tx, entry, largest_order).await?;
        }
        tx.commit().await?;
        Ok(true)
    }

    /// Records that the operator cancelled an order, so that a later payment cannot revive it.
    pub(crate) async fn void(&self, order: &Order) -> Result<(), DatabaseError> {
        self.retry_conflicts(|| async {
            let mut tx = self.begin().await?;
            // A concurrent payment holds the same row lock while it looks for the entry.
            let text = "update seckill_orders set state = state where number = ?";
            query!(self, text, order.number.as_str()).execute(&mut *tx).await?;
            if !self.is_void(&mut tx, order).await? {
                let entry = Entry {
                    sale: order.sale.as_str(),
                    item: NO_ITEM,
                    request: &order.number,
                    kind: "VOID",
                    delta: 0,
                    order: Some(&order.number),
                    actor: "admin",
                    reason: "cancelled by the operator",
                };
                self.record(&mut tx, &[entry]).await?;
            }
            Ok(tx.commit().await?)
        })
        .await
    }

    async fn is_void(&self, connection: &mut AnyConnection, order: &Order) -> Result<bool, sqlx::Error> {
        let text =
            "select kind from seckill_ledger where sale = ? and item = ? and request = ? and kind = 'VOID'";
        let query = query!(self, text, order.sale.as_str(), NO_ITEM, order.number.as_str());
        Ok(query.fetch_optional(connection).await?.is_some())
    }

    /// Records a payment and returns the order.
    ///
    /// An order that has ended gets its units again if they are available, its buyer has no other live order, and the
    /// operator did not cancel it. Otherwise a refund is due.
    ///
    /// # Errors
    /// `Unknown` or `Contended`.
    pub async fn pay(&self, number: &str) -> Result<Order, DatabaseError> {
        Ok(self.record_payment(&self.order(number).await?).await?.order)
    }

    /// Like [`pay`](Database::pay), and tells how this call has changed the stock.
    pub(crate) async fn record_payment(&self, order: &Order) -> Result<Payment, DatabaseError> {
        let number = &order.number;
        self.change_state(order, State::Paid, "state = 'reserved' and pay_until > {now}").await?;
        let mut order = self.order(number).await?;
        let mut has_expired = false;
        if order.state == State::Reserved {
            has_expired = self.end(&order, State::Expired).await?;
            order = self.order(number).await?;
        }
        if !matches!(order.state, State::Expired | State::Cancelled) {
            return Ok(Payment { order, has_expired, has_revived: false });
        }
        let has_revived = self.retry_conflicts(|| self.try_to_revive(&order)).await?;
        if !has_revived {
            self.change_state(&order, State::RefundDue, HAS_LAPSED).await?;
        }
        Ok(Payment { order: self.order(number).await?, has_expired, has_revived })
    }

    /// Marks an ended order as paid and deducts its units again. Returns false if that is not possible.
    async fn try_to_revive(&self, order: &Order) -> Result<bool, DatabaseError> {
        let mut tx = self.begin().await?;
        let is_revived = match self.enter_state(&mut tx, order, State::Paid, HAS_LAPSED).await {
            // The buyer has another live order by now.
            Err(error) if is_unique_violation(&error) => return Ok(false),
            result => result?,
        };
        if !is_revived || self.is_void(&mut tx, order).await? {
            return Ok(false);
        }
        let entries = Entry::for_order(order, "DEDUCT-LATE", -1, "bought");
        self.record_unique(&mut tx, &entries).await?;
        self.require_keys(&mut tx, &[keys::LIVE_ORDER, keys::LEDGER]).await?;
        for entry in &entries {
            if !self.add_units(&mut tx, entry, 0).await? {
                return Ok(false);
            }
        }
        tx.commit().await?;
        Ok(true)
    }

    /// Records that a paid order was shipped (`Shipped`), or that a due refund was made (`Refunded`). Returns the
    /// order, which is unchanged if it was in any other state.
    ///
    /// # Errors
    /// `Unknown` or `Contended`.
    pub async fn settle(&self, number: &str, state: State) -> Result<Order, DatabaseError> {
        let (state, condition) = match state {
            State::Shipped => (State::Shipped, "state = 'paid'"),
            _ => (State::Refunded, "state = 'refund-due'"),
        };
        self.change_state(&self.order(number).await?, state, condition).await?;
        self.order(number).await
    }

    /// Like [`enter_state`](Database::enter_state), for a change that moves no units.
    async fn change_state(&self, order: &Order, state: State, condition: &str) -> Result<(), DatabaseError> {
        self.retry_conflicts(|| async {
            let mut tx = self.begin().await?;
            self.enter_state(&mut tx, order, state, condition).await?;
            Ok(tx.commit().await?)
        })
        .await
    }

    /// Changes the state of an order if it meets `condition`, and stores the event. Returns whether it did.
    async fn enter_state(
        &self,
        connection: &mut AnyConnection,
        order: &Order,
        state: State,
        condition: &str,
    ) -> Result<bool, sqlx::Error> {
        let live = if state.has_units() { "buyer" } else { "null" };
        let text =
            format!("update seckill_orders set state = ?, live = {live} where number = ? and {condition}");
        let update = query!(self, &text, state.name(), order.number.as_str());
        if update.execute(&mut *connection).await?.rows_affected() == 0 {
            return Ok(false);
        }
        self.record_events(connection, std::slice::from_ref(order), state).await?;
        Ok(true)
    }
}
