//! Sales and their stock, as the operator sets them.

use std::collections::BTreeMap;

use sqlx::Row;
use sqlx::any::AnyRow;

use super::{Books, BooksError, Change, LONG, is_passing, is_twice, name, within};
use crate::sale::{Basket, Name, Sale};

/// Locks the row of a sale until the transaction ends, so that no item is added while the sale is removed.
const HOLD: &str = "update seckill_sales set closes_at = closes_at where id = ?";

impl Books {
    /// Opens a sale with its first stock. Repeating it changes nothing. Returns whether the sale is new.
    pub async fn create(&self, sale: &Sale, stock: &Basket, actor: &str) -> Result<bool, BooksError> {
        // A long list takes its time.
        within(LONG, async {
            let mut tx = self.pool.begin().await?;
            let (id, most) = (sale.id.as_str(), i64::from(sale.most_per_order));
            let text =
                "insert {ignore} into seckill_sales (id, opens_at, closes_at, most_per_order, pay_within)
                        values (?, ?, ?, ?, ?) {nothing}";
            let made = query!(self, text, id, sale.opens_at, sale.closes_at, most, sale.pay_within_ms);
            if made.execute(&mut *tx).await?.rows_affected() == 0 {
                return Ok(false);
            }
            for line in stock.lines() {
                let (item, delta) = (line.item.as_str(), i64::from(line.quantity));
                let text = "insert into seckill_stock (sale, item, available, version) values (?, ?, ?, 0)";
                query!(self, text, id, item, delta).execute(&mut *tx).await?;
                let what = Change { sale: id, item, delta, kind: "OPEN", number: None };
                self.note(&mut tx, &what, "opening", actor, "first stock").await?;
            }
            tx.commit().await?;
            Ok(true)
        })
        .await
    }

    /// What a sale began with.
    pub async fn first_stock(&self, sale: &Name) -> Result<BTreeMap<String, i64>, BooksError> {
        self.pairs("select item, delta from seckill_ledger where sale = ? and kind = 'OPEN'", sale).await
    }

    /// Changes the terms of a sale if they still equal `seen`. Returns whether they did.
    pub async fn change(&self, seen: &Sale, new: &Sale) -> Result<bool, BooksError> {
        let text = "update seckill_sales set opens_at = ?, closes_at = ?, most_per_order = ?, pay_within = ?
                    where id = ? and opens_at = ? and closes_at = ? and most_per_order = ? and pay_within = ?";
        let (most, before) = (i64::from(new.most_per_order), i64::from(seen.most_per_order));
        let query = query!(self, text, new.opens_at, new.closes_at, most, new.pay_within_ms);
        let query = query.bind(seen.id.as_str()).bind(seen.opens_at).bind(seen.closes_at);
        Ok(self.in_time(self.execute(query.bind(before).bind(seen.pay_within_ms))).await? == 1)
    }

    /// Ends a sale now, by the database's clock, if it is not over.
    pub async fn close(&self, sale: &Name) -> Result<(), BooksError> {
        let text = "update seckill_sales set closes_at = {now} where id = ? and closes_at > {now}";
        self.in_time(self.execute(query!(self, text, sale.as_str()))).await.map(drop)
    }

    /// Removes a sale and all that is known of it, but for one with an order that may be paid, was paid or is to be paid back.
    ///
    /// # Errors
    /// `Unknown`, `InUse`, `Contended` or `Failed`.
    pub async fn remove(&self, sale: &Name) -> Result<(), BooksError> {
        // It may have many orders.
        match within(LONG, self.try_to_remove(sale)).await {
            Err(BooksError::Failed(error)) if is_passing(&error) => Err(BooksError::Contended),
            removed => removed,
        }
    }

    async fn try_to_remove(&self, sale: &Name) -> Result<(), BooksError> {
        const ENDED: &str = "sale = ? and state in ('cancelled', 'expired', 'refunded')";
        let (id, mut tx) = (sale.as_str(), self.pool.begin().await?);
        query!(self, HOLD, id).execute(&mut *tx).await?;
        // Stock first: this waits for purchases in progress, and later ones find no stock.
        query!(self, "delete from seckill_stock where sale = ?", id).execute(&mut *tx).await?;
        // Without the name MariaDB before 11.1 reads, and locks, the lines of all sales.
        let which = if self.endpoints.dialect == super::Dialect::Mysql { "seckill_lines " } else { "" };
        let lines = format!(
            "delete {which}from seckill_lines where number in (select number from seckill_orders where {ENDED})"
        );
        query!(self, &lines, id).execute(&mut *tx).await?;
        query!(self, &format!("delete from seckill_orders where {ENDED}"), id).execute(&mut *tx).await?;
        let left = query!(self, "select number from seckill_orders where sale = ? limit 1", id);
        if left.fetch_optional(&mut *tx).await?.is_some() {
            return Err(BooksError::InUse);
        }
        for table in ["seckill_ledger", "seckill_turns"] {
            query!(self, &format!("delete from {table} where sale = ?"), id).execute(&mut *tx).await?;
        }
        let removed = query!(self, "delete from seckill_sales where id = ?", id).execute(&mut *tx).await?;
        if removed.rows_affected() == 0 {
            return Err(BooksError::Unknown);
        }
        Ok(tx.commit().await?)
    }

    /// Lets a sale have one more item, of which there is nothing yet.
    pub async fn offer(&self, sale: &Name, item: &Name) -> Result<(), BooksError> {
        self.in_time(async {
            let text = "insert {ignore} into seckill_stock (sale, item, available, version)
                        select id, ?, 0, 0 from seckill_sales where id = ? {nothing}";
            let mut tx = self.pool.begin().await?;
            query!(self, HOLD, sale.as_str()).execute(&mut *tx).await?;
            query!(self, text, item.as_str(), sale.as_str()).execute(&mut *tx).await?;
            Ok(tx.commit().await?)
        })
        .await
    }

    /// As [`adjust`](Books::adjust), to add units.
    pub async fn restock(
        &self,
        sale: &Name,
        item: &Name,
        quantity: u32,
        request: &Name,
        actor: &str,
    ) -> Result<bool, BooksError> {
        self.adjust(sale, item, quantity.into(), request, actor).await
    }

    /// Adds units during a sale or, with a negative `delta`, takes back unsold ones. Repeating a request changes nothing.
    /// Returns whether the request was new.
    ///
    /// # Errors
    /// `Unknown` if the sale has no such item, `SoldOut` if there is not so much to take back, `Reused` if the request was about another
    /// quantity, or `Failed`.
    pub async fn adjust(
        &self,
        sale: &Name,
        item: &Name,
        delta: i64,
        request: &Name,
        actor: &str,
    ) -> Result<bool, BooksError> {
        let key = (sale.as_str(), item.as_str(), request.as_str());
        self.in_time(async {
            let mut tx = self.pool.begin().await?;
            let what = Change { sale: key.0, item: key.1, delta, kind: "RESTOCK", number: None };
            match self.note(&mut tx, &what, key.2, actor, "restocked").await {
                Err(error) if is_twice(&error) => {
                    tx.rollback().await?;
                    let text = "select delta from seckill_ledger
                                where sale = ? and item = ? and request = ? and kind = 'RESTOCK'";
                    let before =
                        self.fetch(query!(self, text, key.0, key.1, key.2), |row| row.try_get::<i64, _>(0));
                    let is_same = before.await?.pop().ok_or(sqlx::Error::RowNotFound)? == delta;
                    return if is_same { Ok(false) } else { Err(BooksError::Reused) };
                }
                noted => noted?,
            }
            if !self.add(&mut tx, key.0, key.1, delta).await? {
                tx.rollback().await?;
                let is_there = self.available(sale).await?.contains_key(key.1);
                return Err(if is_there { BooksError::SoldOut(item.clone()) } else { BooksError::Unknown });
            }
            tx.commit().await?;
            Ok(true)
        })
        .await
    }

    /// A sale by its name.
    ///
    /// # Errors
    /// `Unknown` or `Failed`.
    pub async fn sale(&self, id: &Name) -> Result<Sale, BooksError> {
        let text =
            "select id, opens_at, closes_at, most_per_order, pay_within from seckill_sales where id = ?";
        let mut found = self.in_time(self.fetch(query!(self, text, id.as_str()), sale_of)).await?;
        found.pop().ok_or(BooksError::Unknown)
    }

    /// Sales that are not over for longer than a day.
    pub async fn sales(&self) -> Result<Vec<Sale>, BooksError> {
        let text = "select id, opens_at, closes_at, most_per_order, pay_within from seckill_sales
                        where closes_at + 86400000 > {now} order by id";
        self.in_time(self.fetch(query!(self, text), sale_of)).await
    }
}

fn sale_of(row: &AnyRow) -> Result<Sale, sqlx::Error> {
    Ok(Sale {
        id: name(row, 0)?,
        opens_at: row.try_get(1)?,
        closes_at: row.try_get(2)?,
        most_per_order: u32::try_from(row.try_get::<i64, _>(3)?).unwrap_or(u32::MAX),
        pay_within_ms: row.try_get(4)?,
    })
}
