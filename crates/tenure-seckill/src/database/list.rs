//! Reads orders: by number, by buyer, or a page of them.

use std::collections::HashMap;

use sqlx::Row;
use sqlx::any::AnyRow;

use super::schema::{self, placeholders};
use super::{Bought, Database, DatabaseError, Query, read_name, read_text};
use crate::sale::{Line, Name, Order, Purchase, State};

/// The columns of an order `o` and one of its lines `n`. One statement reads both, so an order is never seen in part.
const COLUMNS: &str = "o.number, o.sale, o.buyer, o.state, o.pay_until, n.item, n.quantity, o.request";
const MAX_BUYERS_PER_QUERY: usize = 500;

/// Selects a page of a sale's orders.
pub(crate) struct OrderFilter<'a> {
    pub(crate) state: Option<State>,
    pub(crate) buyer: Option<&'a Name>,
    /// The number of the last order of the previous page, or empty.
    pub(crate) after: &'a str,
    pub(crate) limit: i64,
}

#[derive(Clone, Debug)]
struct StoredOrder {
    order: Order,
    /// The idempotency key of the request that created the order.
    request: String,
}

/// All orders that some buyers have in a sale, including those that have ended.
#[derive(Debug, Default)]
pub(crate) struct BuyerOrders(HashMap<Name, Vec<StoredOrder>>);

impl BuyerOrders {
    /// Returns the order that a request created.
    fn of_request(&self, buyer: &Name, request: &Name) -> Option<&Order> {
        let stored = self.0.get(buyer)?.iter().find(|stored| stored.request == request.as_str())?;
        Some(&stored.order)
    }

    /// Whether the stock in the database already excludes the units of a request.
    pub(crate) fn has_deducted(&self, buyer: &Name, request: &Name) -> bool {
        self.of_request(buyer, request).is_some_and(|order| order.state.has_units())
    }

    pub(crate) fn has_any(&self, buyer: &Name) -> bool {
        self.0.contains_key(buyer)
    }

    /// Returns the outcome of a purchase, if the buyer's existing orders already decide it.
    pub(crate) fn decide(&self, purchase: &Purchase) -> Option<Result<Bought, DatabaseError>> {
        if let Some(order) = self.of_request(&purchase.buyer, &purchase.request) {
            let is_same_basket = order.lines == purchase.basket.lines();
            return Some(if is_same_basket {
                Ok(Bought::Before(order.clone()))
            } else {
                Err(DatabaseError::Reused)
            });
        }
        let live = self.0.get(&purchase.buyer)?.iter().find(|stored| stored.order.state.has_units())?;
        Some(Err(DatabaseError::AlreadyBought(live.order.number.clone())))
    }
}

impl Database {
    /// Returns an order by its number.
    ///
    /// # Errors
    /// `Unknown`.
    pub async fn order(&self, number: &str) -> Result<Order, DatabaseError> {
        let text = format!(
            "select {COLUMNS} from seckill_orders o join seckill_lines n on n.number = o.number where o.number = ?"
        );
        let stored = self.fetch_orders(query!(self, &text, number)).await?.pop();
        Ok(stored.ok_or(DatabaseError::Unknown)?.order)
    }

    /// Returns the idempotency key of an order.
    pub(crate) async fn request_of(&self, number: &str) -> Result<Name, DatabaseError> {
        let query = query!(self, "select request from seckill_orders where number = ?", number);
        self.with_timeout(self.fetch(query, |row| read_name(row, 0)))
            .await?
            .pop()
            .ok_or(DatabaseError::Unknown)
    }

    /// Returns the order that a request created, if there is one.
    pub async fn order_of(
        &self,
        sale: &Name,
        buyer: &Name,
        request: &Name,
    ) -> Result<Option<Order>, DatabaseError> {
        Ok(self.orders_of_buyers(sale, &[buyer]).await?.of_request(buyer, request).cloned())
    }

    /// Returns up to `most` orders of a sale whose numbers sort after `after`, optionally only those in one state.
    pub async fn orders(
        &self,
        sale: &Name,
        state: Option<State>,
        after: &str,
        most: i64,
    ) -> Result<Vec<Order>, DatabaseError> {
        self.find_orders(sale, &OrderFilter { state, buyer: None, after, limit: most }).await
    }

    pub(crate) async fn find_orders(
        &self,
        sale: &Name,
        filter: &OrderFilter<'_>,
    ) -> Result<Vec<Order>, DatabaseError> {
        let mut conditions = "sale = ? and number > ?".to_owned();
        let mut values = vec![sale.as_str(), filter.after];
        if let Some(state) = filter.state {
            conditions.push_str(" and state = ?");
            values.push(state.name());
        }
        if let Some(buyer) = filter.buyer {
            conditions.push_str(" and buyer = ?");
            values.push(buyer.as_str());
        }
        let text = format!(
            "select {COLUMNS} from (select * from seckill_orders where {conditions} order by number limit ?) o
             join seckill_lines n on n.number = o.number order by o.number"
        );
        let query = values.into_iter().fold(query!(self, &text), Query::bind).bind(filter.limit);
        Ok(self.fetch_orders(query).await?.into_iter().map(|stored| stored.order).collect())
    }

    pub(crate) async fn orders_of_buyers(
        &self,
        sale: &Name,
        buyers: &[&Name],
    ) -> Result<BuyerOrders, DatabaseError> {
        let mut orders = BuyerOrders::default();
        for chunk in buyers.chunks(MAX_BUYERS_PER_QUERY) {
            let text = format!(
                "select {COLUMNS} from seckill_orders o join seckill_lines n on n.number = o.number
                 where o.sale = ? and o.buyer in ({}) order by o.number",
                placeholders(chunk.len())
            );
            // A plan that was cached while the table was empty would scan all orders, so this statement is not kept.
            let mut query = query!(self, &text, sale.as_str()).persistent(false);
            for buyer in chunk {
                query = query.bind(buyer.as_str());
            }
            for stored in self.fetch_orders(query).await? {
                orders.0.entry(stored.order.buyer.clone()).or_default().push(stored);
            }
        }
        Ok(orders)
    }

    /// Returns the buyers who have any order.
    pub(crate) async fn customers(&self, sale: &Name) -> Result<Vec<String>, DatabaseError> {
        let text = "select distinct buyer from seckill_orders where sale = ?";
        self.with_timeout(self.fetch(query!(self, text, sale.as_str()), read_text)).await
    }

    /// Runs a query that returns the lines of each order in adjacent rows.
    async fn fetch_orders(&self, query: Query<'_>) -> Result<Vec<StoredOrder>, DatabaseError> {
        let mut orders: Vec<StoredOrder> = Vec::new();
        for row in self.with_timeout(self.fetch(query, read_order_with_one_line)).await? {
            match orders.last_mut() {
                Some(last) if last.order.number == row.order.number => {
                    last.order.lines.extend(row.order.lines)
                }
                _ => orders.push(row),
            }
        }
        // Lines are sorted as in a basket, whatever the database's collation.
        for stored in &mut orders {
            stored.order.lines.sort_by(|left, right| left.item.cmp(&right.item));
        }
        Ok(orders)
    }
}

fn read_order_with_one_line(row: &AnyRow) -> Result<StoredOrder, sqlx::Error> {
    let quantity = u32::try_from(row.try_get::<i64, _>(6)?).unwrap_or(0);
    let order = Order {
        number: row.try_get(0)?,
        sale: read_name(row, 1)?,
        buyer: read_name(row, 2)?,
        lines: vec![Line { item: read_name(row, 5)?, quantity }],
        state: schema::state(row.try_get(3)?),
        pay_until: row.try_get(4)?,
    };
    Ok(StoredOrder { order, request: row.try_get(7)? })
}
