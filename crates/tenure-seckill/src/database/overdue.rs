//! Finds the orders whose payment deadline has passed.

use std::collections::BTreeMap;

use sqlx::any::AnyRow;

use super::row_locks::Items;
use super::schema::placeholders;
use super::{Database, DatabaseError, read_name, read_pair, read_text};
use crate::sale::Name;

/// In a subquery the clock is read once, so that PostgreSQL can use it as a bound of the index.
const IS_OVERDUE: &str = "o.state = 'reserved' and o.pay_until <= (select {now})";

impl Database {
    /// Returns the numbers of up to `most` orders whose payment deadline has passed, the oldest first.
    pub async fn overdue(&self, most: i64) -> Result<Vec<String>, DatabaseError> {
        let text =
            format!("select number from seckill_orders o where {IS_OVERDUE} order by pay_until limit ?");
        self.with_timeout(self.fetch(query!(self, &text, most), read_text)).await
    }

    /// Returns the items of the overdue orders of each sale.
    pub(crate) async fn overdue_items(&self) -> Result<BTreeMap<Name, Items>, DatabaseError> {
        let text = format!(
            "select distinct o.sale, n.item from seckill_orders o join seckill_lines n on n.number = o.number
             where {IS_OVERDUE}"
        );
        let read = |row: &AnyRow| Ok((read_name(row, 0)?, read_name(row, 1)?));
        // A plan that was cached while the tables were empty would scan them, so this statement is not kept.
        let query = query!(self, &text).persistent(false);
        let mut items = BTreeMap::<Name, Items>::new();
        for (sale, item) in self.with_timeout(self.fetch(query, read)).await? {
            items.entry(sale).or_default().insert(item.to_string());
        }
        Ok(items)
    }

    /// Returns for how many milliseconds the oldest overdue order of each sale has been overdue.
    pub(crate) async fn overdue_ages(&self) -> Result<BTreeMap<String, i64>, DatabaseError> {
        let text = format!(
            "select sale, {{now}} - min(pay_until) from seckill_orders o where {IS_OVERDUE} group by sale"
        );
        let query = query!(self, &text).persistent(false);
        Ok(self.with_timeout(self.fetch(query, read_pair)).await?.into_iter().collect())
    }

    /// Returns up to `most` overdue orders of a sale that have none of the `stuck` items, the oldest first.
    pub(crate) async fn overdue_in_sale(
        &self,
        sale: &Name,
        stuck: &Items,
        most: i64,
    ) -> Result<Vec<String>, DatabaseError> {
        // No item has the empty name, which keeps the list valid SQL.
        let text = format!(
            "select number from seckill_orders o where {IS_OVERDUE} and o.sale = ?
                 and not exists (select 1 from seckill_lines n where n.number = o.number and n.item in ({}))
             order by pay_until limit ?",
            placeholders(stuck.len() + 1)
        );
        let mut query = query!(self, &text, sale.as_str(), "").persistent(false);
        for item in stuck {
            query = query.bind(item.as_str());
        }
        self.with_timeout(self.fetch(query.bind(most), read_text)).await
    }

    /// Returns whether another transaction has locked the row of an order right now.
    pub(crate) async fn is_order_locked(&self, number: &str) -> Result<bool, DatabaseError> {
        if self.is_file() {
            return Ok(false);
        }
        let query =
            query!(self, "select number from seckill_orders where number = ? for update skip locked", number);
        Ok(self.with_timeout(self.fetch(query, read_text)).await?.is_empty())
    }
}
