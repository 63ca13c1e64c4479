//! Reads and changes the stock of a sale.

use std::collections::BTreeMap;

use sqlx::{AnyConnection, Row};

use super::ledger::Entry;
use super::{Database, DatabaseError, keys, read_pair};
use crate::sale::{MAX_ITEMS, Name};

/// The state of a sale in the database, from which the cache is loaded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The available units of each item.
    pub available: BTreeMap<String, i64>,
    /// The buyers with a live order, each with the order's idempotency key.
    pub buyers: BTreeMap<String, String>,
}

impl Inventory {
    /// Reduces the buyers to their number.
    #[must_use]
    pub fn tally(&self) -> Tally {
        Tally { available: self.available.clone(), buyers: self.buyers.len() }
    }
}

/// An [`Inventory`] with the number of buyers instead of their names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// The available units of each item.
    pub available: BTreeMap<String, i64>,
    /// The number of buyers with a live order.
    pub buyers: usize,
}

/// An operator's request to add or remove units. One idempotency key stands for one item and quantity.
pub(crate) struct Restock<'a> {
    pub(crate) sale: &'a Name,
    pub(crate) item: &'a Name,
    pub(crate) delta: i64,
    pub(crate) request: &'a Name,
    /// Whether to add the item to the sale if the sale does not have it.
    pub(crate) may_add_item: bool,
}

/// Why a [`Restock`] was not applied.
#[derive(Debug)]
pub(crate) enum RestockError {
    TooManyItems,
    Database(DatabaseError),
}

impl<E: Into<DatabaseError>> From<E> for RestockError {
    fn from(error: E) -> RestockError {
        RestockError::Database(error.into())
    }
}

impl Database {
    /// Returns the available stock and the buyers.
    pub async fn inventory(&self, sale: &Name) -> Result<Inventory, DatabaseError> {
        // The buyers are read first. A purchase in between is then missing from the buyers, but is counted in the
        // stock.
        let text = "select live, request from seckill_orders where sale = ? and live is not null";
        let buyers = self.fetch_map(text, sale).await?;
        Ok(Inventory { buyers, available: self.available(sale).await? })
    }

    /// Returns the available stock and the number of buyers.
    pub async fn tally(&self, sale: &Name) -> Result<Tally, DatabaseError> {
        let text =
            "select 'all', cast(count(*) as {int}) from seckill_orders where sale = ? and live is not null";
        let buyers = self.fetch_map::<i64>(text, sale).await?.into_values().next().unwrap_or(0);
        Ok(Tally { buyers: usize::try_from(buyers).unwrap_or(0), available: self.available(sale).await? })
    }

    /// Returns the available units of each item.
    pub async fn available(&self, sale: &Name) -> Result<BTreeMap<String, i64>, DatabaseError> {
        self.fetch_map("select item, available from seckill_stock where sale = ?", sale).await
    }

    /// Returns the stock with which a sale was created.
    pub async fn first_stock(&self, sale: &Name) -> Result<BTreeMap<String, i64>, DatabaseError> {
        self.fetch_map("select item, delta from seckill_ledger where sale = ? and kind = 'OPEN'", sale).await
    }

    /// Adds an item without units to a sale.
    pub async fn offer(&self, sale: &Name, item: &Name) -> Result<(), DatabaseError> {
        self.with_timeout(async {
            let mut tx = self.begin().await?;
            self.lock_sale(&mut tx, sale).await?;
            self.insert_item(&mut tx, sale, item).await?;
            Ok(tx.commit().await?)
        })
        .await
    }

    /// Like [`adjust`](Database::adjust), but only adds units.
    pub async fn restock(
        &self,
        sale: &Name,
        item: &Name,
        quantity: u32,
        request: &Name,
        actor: &str,
    ) -> Result<bool, DatabaseError> {
        self.adjust(sale, item, quantity.into(), request, actor).await
    }

    /// Adds units, or removes unsold units if `delta` is negative. Returns whether the request was new for this item.
    /// Repeating a request changes nothing.
    ///
    /// # Errors
    /// `Unknown` if the sale has no such item, `SoldOut` if too few units are available to remove, or `Reused` if the
    /// request was made with another quantity.
    pub async fn adjust(
        &self,
        sale: &Name,
        item: &Name,
        delta: i64,
        request: &Name,
        actor: &str,
    ) -> Result<bool, DatabaseError> {
        let restock = Restock { sale, item, delta, request, may_add_item: false };
        self.with_timeout(async {
            let mut tx = self.begin().await?;
            let earlier = self.earlier_restocks(&mut tx, &restock).await?;
            if let Some(earlier_delta) = earlier.get(item.as_str()) {
                return if *earlier_delta == delta { Ok(false) } else { Err(DatabaseError::Reused) };
            }
            self.write_restock(&mut tx, &restock, actor).await?;
            tx.commit().await?;
            Ok(true)
        })
        .await
    }

    /// Applies an operator's request as a whole or not at all. Returns whether the request was new.
    pub(crate) async fn apply_restock(&self, restock: &Restock<'_>) -> Result<bool, RestockError> {
        self.with_timeout(async {
            let mut tx = self.begin().await?;
            let earlier = self.earlier_restocks(&mut tx, restock).await?;
            if earlier.get(restock.item.as_str()) == Some(&restock.delta) {
                return Ok(false);
            }
            if !earlier.is_empty() {
                return Err(DatabaseError::Reused.into());
            }
            if restock.may_add_item && self.insert_item(&mut tx, restock.sale, restock.item).await? {
                let text = "select item from seckill_stock where sale = ?";
                if query!(self, text, restock.sale.as_str()).fetch_all(&mut *tx).await?.len() > MAX_ITEMS {
                    return Err(RestockError::TooManyItems);
                }
            }
            self.write_restock(&mut tx, restock, "admin").await?;
            tx.commit().await?;
            Ok(true)
        })
        .await
    }

    /// Locks the sale, so that restocks run one at a time. Returns the quantity by item of those with the same key.
    async fn earlier_restocks(
        &self,
        connection: &mut AnyConnection,
        restock: &Restock<'_>,
    ) -> Result<BTreeMap<String, i64>, sqlx::Error> {
        self.lock_sale(connection, restock.sale).await?;
        // The subquery looks up the whole primary key of the ledger for each item, so it does not scan the sale's
        // entries.
        let text = "select s.item, (select l.delta from seckill_ledger l
                        where l.sale = s.sale and l.item = s.item and l.request = ? and l.kind = 'RESTOCK')
                    from seckill_stock s where s.sale = ?";
        let query = query!(self, text, restock.request.as_str(), restock.sale.as_str());
        let mut earlier = BTreeMap::new();
        for row in query.fetch_all(connection).await? {
            if let (item, Some(delta)) = read_pair::<Option<i64>>(&row)? {
                earlier.insert(item, delta);
            }
        }
        Ok(earlier)
    }

    async fn write_restock(
        &self,
        connection: &mut AnyConnection,
        restock: &Restock<'_>,
        actor: &str,
    ) -> Result<(), DatabaseError> {
        let entry = Entry {
            sale: restock.sale.as_str(),
            item: restock.item.as_str(),
            request: restock.request.as_str(),
            kind: "RESTOCK",
            delta: restock.delta,
            order: None,
            actor,
            reason: "restocked",
        };
        self.record(connection, std::slice::from_ref(&entry)).await?;
        let text = "select most_per_order from seckill_sales where id = ?";
        let terms = query!(self, text, entry.sale).fetch_optional(&mut *connection).await?;
        let largest_order = terms.ok_or(DatabaseError::Unknown)?.try_get(0)?;
        if self.add_units(connection, &entry, largest_order).await? {
            return Ok(());
        }
        let text = "select item from seckill_stock where sale = ? and item = ?";
        match query!(self, text, entry.sale, entry.item).fetch_optional(connection).await? {
            Some(_) => Err(DatabaseError::SoldOut(restock.item.clone())),
            None => Err(DatabaseError::Unknown),
        }
    }

    /// Returns whether the item is new.
    async fn insert_item(
        &self,
        connection: &mut AnyConnection,
        sale: &Name,
        item: &Name,
    ) -> Result<bool, sqlx::Error> {
        let text = "insert {ignore} into seckill_stock (sale, item, available, version)
                    select id, ?, 0, 0 from seckill_sales where id = ? {nothing}";
        let result = query!(self, text, item.as_str(), sale.as_str()).execute(&mut *connection).await?;
        let is_new = result.rows_affected() == 1;
        if is_new {
            self.require_keys(connection, &[keys::STOCK]).await?;
        }
        Ok(is_new)
    }

    /// Adds `delta`, which may be negative. Returns false if the item is unknown or too few units are available.
    ///
    /// An addition raises the barrier if fewer than `scarce_below` units were available, because a buyer may have
    /// been told that the item is sold out.
    pub(super) async fn add_units(
        &self,
        connection: &mut AnyConnection,
        entry: &Entry<'_>,
        scarce_below: i64,
    ) -> Result<bool, sqlx::Error> {
        // MySQL evaluates the assignments in order, so `barrier` must come before `available`.
        let text = "update seckill_stock
                    set barrier = barrier + case when available < ? then 1 else 0 end,
                        available = available + ?, version = version + 1
                    where sale = ? and item = ? and available + ? >= 0";
        let scarce_below = if entry.delta > 0 { scarce_below } else { 0 };
        let update = query!(self, text, scarce_below, entry.delta, entry.sale, entry.item, entry.delta);
        Ok(update.execute(connection).await?.rows_affected() == 1)
    }
}
