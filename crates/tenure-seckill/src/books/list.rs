//! Orders as they are read: one, or a page of them.

use sqlx::Row;
use sqlx::any::AnyRow;

use super::{Books, BooksError, Query, name, schema};
use crate::sale::{Line, Name, Order, State};

impl Books {
    /// An order by its number.
    ///
    /// # Errors
    /// `Unknown` or `Failed`.
    pub async fn order(&self, number: &str) -> Result<Order, BooksError> {
        // One statement: an order is seen with all it is about, or not at all.
        let text = "select o.number, o.sale, o.buyer, o.state, o.pay_until, n.item, n.quantity
                    from seckill_orders o join seckill_lines n on n.number = o.number
                    where o.number = ? order by n.item";
        self.fetch_orders(query!(self, text, number)).await?.pop().ok_or(BooksError::Unknown)
    }

    /// Orders of a sale by their numbers, from behind one on, at most so many; of one state, if that is named.
    pub async fn orders(
        &self,
        sale: &Name,
        state: Option<State>,
        after: &str,
        most: i64,
    ) -> Result<Vec<Order>, BooksError> {
        let text = "select o.number, o.sale, o.buyer, o.state, o.pay_until, n.item, n.quantity from (
                        select number, sale, buyer, state, pay_until from seckill_orders
                        where sale = ? and number > ? and (state = ? or ? = '') order by number limit ?
                    ) o join seckill_lines n on n.number = o.number order by o.number, n.item";
        let state = state.map_or("", State::name);
        self.fetch_orders(query!(self, text, sale.as_str(), after, state, state, most)).await
    }

    /// Reads rows of items, of which those of one order come together.
    async fn fetch_orders(&self, query: Query<'_>) -> Result<Vec<Order>, BooksError> {
        let mut orders: Vec<Order> = Vec::new();
        for part in self.in_time(self.fetch(query, order_of_one_line)).await? {
            match orders.last_mut().filter(|order| order.number == part.number) {
                Some(order) => order.lines.extend(part.lines),
                None => orders.push(part),
            }
        }
        Ok(orders)
    }
}

fn order_of_one_line(row: &AnyRow) -> Result<Order, sqlx::Error> {
    let quantity = u32::try_from(row.try_get::<i64, _>(6)?).unwrap_or(0);
    Ok(Order {
        number: row.try_get(0)?,
        sale: name(row, 1)?,
        buyer: name(row, 2)?,
        lines: vec![Line { item: name(row, 5)?, quantity }],
        state: schema::state(row.try_get(3)?),
        pay_until: row.try_get(4)?,
    })
}
