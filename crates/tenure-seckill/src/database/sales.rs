//! Creates, changes and removes sales.

use std::time::Duration;

use sqlx::any::AnyRow;
use sqlx::{AnyConnection, Row};

use super::error::is_conflict;
use super::ledger::Entry;
use super::pool::{SCAN_TIMEOUT, within};
use super::schema::Dialect;
use super::{Database, DatabaseError, keys, read_name};
use crate::sale::{Basket, Name, Sale};

const SELECT_SALES: &str = "select id, opens_at, closes_at, most_per_order, pay_within from seckill_sales";

impl Database {
    /// Creates a sale with its initial stock. Returns whether the sale is new; otherwise nothing is changed.
    pub async fn create(&self, sale: &Sale, stock: &Basket, actor: &str) -> Result<bool, DatabaseError> {
        within(SCAN_TIMEOUT, async {
            let mut tx = self.begin().await?;
            let id = sale.id.as_str();
            let text =
                "insert {ignore} into seckill_sales (id, opens_at, closes_at, most_per_order, pay_within)
                 values (?, ?, ?, ?, ?) {nothing}";
            let most_per_order = i64::from(sale.most_per_order);
            let insert =
                query!(self, text, id, sale.opens_at, sale.closes_at, most_per_order, sale.pay_within_ms);
            if insert.execute(&mut *tx).await?.rows_affected() == 0 {
                return Ok(false);
            }
            let mut entries = Vec::new();
            for line in stock.lines() {
                let item = line.item.as_str();
                let delta = i64::from(line.quantity);
                let text = "insert into seckill_stock (sale, item, available, version) values (?, ?, ?, 0)";
                query!(self, text, id, item, delta).execute(&mut *tx).await?;
                entries.push(Entry {
                    sale: id,
                    item,
                    request: "opening",
                    kind: "OPEN",
                    delta,
                    order: None,
                    actor,
                    reason: "first stock",
                });
            }
            self.record_unique(&mut tx, &entries).await?;
            self.require_keys(&mut tx, &[keys::SALES, keys::STOCK, keys::LEDGER]).await?;
            tx.commit().await?;
            Ok(true)
        })
        .await
    }

    /// Changes the terms of a sale if they still equal `seen`. Returns whether they did.
    pub async fn change(&self, seen: &Sale, new: &Sale) -> Result<bool, DatabaseError> {
        let text = "update seckill_sales set opens_at = ?, closes_at = ?, most_per_order = ?, pay_within = ?
                    where opens_at = ? and closes_at = ? and most_per_order = ? and pay_within = ? and id = ?";
        let mut query = query!(self, text);
        for terms in [new, seen] {
            query = query.bind(terms.opens_at).bind(terms.closes_at);
            query = query.bind(i64::from(terms.most_per_order)).bind(terms.pay_within_ms);
        }
        Ok(self.with_timeout(self.execute(query.bind(seen.id.as_str()))).await? == 1)
    }

    /// Closes a sale now by the database's clock, unless it is over. If the sale has not opened yet, its opening time
    /// moves to one second ago, so that it still precedes the closing time.
    pub async fn close(&self, sale: &Name) -> Result<(), DatabaseError> {
        let text = "update seckill_sales
                    set opens_at = case when opens_at < {now} - 1 then opens_at else {now} - 1000 end, closes_at = {now}
                    where id = ? and closes_at > {now}";
        self.with_timeout(self.execute(query!(self, text, sale.as_str()))).await?;
        Ok(())
    }

    /// Removes a sale with its orders and ledger, unless an order is paid, can still be paid or is due a refund.
    ///
    /// # Errors
    /// `Unknown`, `InUse` or `Contended`.
    pub async fn remove(&self, sale: &Name) -> Result<(), DatabaseError> {
        match within(SCAN_TIMEOUT, self.try_to_remove(sale)).await {
            Err(DatabaseError::Failed(error)) if is_conflict(&error) => Err(DatabaseError::Contended),
            result => result,
        }
    }

    async fn try_to_remove(&self, sale: &Name) -> Result<(), DatabaseError> {
        // The payment for an expired order may still be on its way, and must find the order for a day.
        const ENDED: &str = "sale = ? and (state in ('cancelled', 'refunded')
                                          or state = 'expired' and pay_until + 86400000 < {now})";
        let id = sale.as_str();
        let mut tx = self.begin().await?;
        self.lock_sale(&mut tx, sale).await?;
        // Deleting the stock first waits for purchases in progress, and later purchases find no stock.
        query!(self, "delete from seckill_stock where sale = ?", id).execute(&mut *tx).await?;
        // In the single-table form, MariaDB before 11.1 reads and locks the lines of all sales.
        let target = if self.endpoints.dialect == Dialect::Mysql { "seckill_lines " } else { "" };
        let delete_lines = format!(
            "delete {target}from seckill_lines where number in (select number from seckill_orders where {ENDED})"
        );
        query!(self, &delete_lines, id).execute(&mut *tx).await?;
        query!(self, &format!("delete from seckill_orders where {ENDED}"), id).execute(&mut *tx).await?;
        let remaining = query!(self, "select number from seckill_orders where sale = ? limit 1", id);
        if remaining.fetch_optional(&mut *tx).await?.is_some() {
            return Err(DatabaseError::InUse);
        }
        for table in ["seckill_ledger", "seckill_turns", "seckill_epochs"] {
            query!(self, &format!("delete from {table} where sale = ?"), id).execute(&mut *tx).await?;
        }
        let removed = query!(self, "delete from seckill_sales where id = ?", id).execute(&mut *tx).await?;
        if removed.rows_affected() == 0 {
            return Err(DatabaseError::Unknown);
        }
        Ok(tx.commit().await?)
    }

    /// Locks the row of a sale until the transaction ends. Purchases do not take this lock.
    pub(super) async fn lock_sale(
        &self,
        connection: &mut AnyConnection,
        sale: &Name,
    ) -> Result<(), sqlx::Error> {
        let text = "update seckill_sales set closes_at = closes_at where id = ?";
        query!(self, text, sale.as_str()).execute(connection).await?;
        Ok(())
    }

    /// Returns a sale by its id.
    ///
    /// # Errors
    /// `Unknown`.
    pub async fn sale(&self, id: &Name) -> Result<Sale, DatabaseError> {
        let query = query!(self, &format!("{SELECT_SALES} where id = ?"), id.as_str());
        self.with_timeout(self.fetch(query, read_sale)).await?.pop().ok_or(DatabaseError::Unknown)
    }

    /// Returns the time until a sale opens by the database's clock, which is zero if it is open. Returns `None` if the
    /// sale has closed, or does not exist.
    pub(crate) async fn time_until_opening(&self, id: &Name) -> Result<Option<Duration>, DatabaseError> {
        let text = "select opens_at - {now} from seckill_sales where id = ? and closes_at > {now}";
        let read = |row: &AnyRow| row.try_get::<i64, _>(0);
        let millis = self.with_timeout(self.fetch(query!(self, text, id.as_str()), read)).await?.pop();
        Ok(millis.map(|millis| Duration::from_millis(u64::try_from(millis).unwrap_or(0))))
    }

    /// Returns all sales, except those that closed more than a day ago.
    pub async fn sales(&self) -> Result<Vec<Sale>, DatabaseError> {
        let query = query!(self, &format!("{SELECT_SALES} where closes_at + 86400000 > {{now}} order by id"));
        self.with_timeout(self.fetch(query, read_sale)).await
    }

    /// Returns up to `limit` sales whose ids sort after `after`.
    pub(crate) async fn sales_after(&self, after: &str, limit: i64) -> Result<Vec<Sale>, DatabaseError> {
        let query = query!(self, &format!("{SELECT_SALES} where id > ? order by id limit ?"), after, limit);
        self.with_timeout(self.fetch(query, read_sale)).await
    }
}

fn read_sale(row: &AnyRow) -> Result<Sale, sqlx::Error> {
    Ok(Sale {
        id: read_name(row, 0)?,
        opens_at: row.try_get(1)?,
        closes_at: row.try_get(2)?,
        most_per_order: u32::try_from(row.try_get::<i64, _>(3)?).unwrap_or(u32::MAX),
        pay_within_ms: row.try_get(4)?,
    })
}
