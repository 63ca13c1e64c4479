//! Orders as they are read: one, or a page of them.

use sqlx::Row;
use sqlx::any::AnyRow;

use super::{Books, BooksError, name, schema};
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
        let rows = self.in_time(async { Ok(self.fetch_all(query!(self, text, number)).await?) }).await?;
        orders(&rows)?.pop().ok_or(BooksError::Unknown)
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
        self.in_time(async {
            let query = query!(self, text, sale.as_str(), after, state, state, most);
            Ok(orders(&self.fetch_all(query).await?)?)
        })
        .await
    }
}

/// Rows of items, those of one order together.
fn orders(rows: &[AnyRow]) -> Result<Vec<Order>, sqlx::Error> {
    let mut orders: Vec<Order> = Vec::new();
    for row in rows {
        let number: String = row.try_get(0)?;
        let quantity = u32::try_from(row.try_get::<i64, _>(6)?).unwrap_or(0);
        let line = Line { item: name(row, 5)?, quantity };
        match orders.last_mut().filter(|order| order.number == number) {
            Some(order) => order.lines.push(line),
            None => orders.push(Order {
                number,
                sale: name(row, 1)?,
                buyer: name(row, 2)?,
                lines: vec![line],
                state: schema::state(row.try_get(3)?),
                pay_until: row.try_get(4)?,
            }),
        }
    }
    Ok(orders)
}
