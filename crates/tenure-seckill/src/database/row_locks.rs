//! Locks stock rows, to wait for the writes in progress and to find the items that are stuck.
//!
//! A write checks its deadline while it holds the locks of its stock rows, and keeps them until its commit has ended.
//! So whoever has had such a lock after the deadline knows that the write has committed or never will.

use std::collections::BTreeSet;
use std::time::Duration;

use sqlx::AnyConnection;

use super::error::is_conflict;
use super::schema::{Dialect, placeholders};
use super::{Database, DatabaseError, Query, read_text};
use crate::sale::Name;

/// How long to wait for the rows of a sale. The batches of a healthy sale keep a row for a few milliseconds each.
const BRIEF_WAIT: Duration = Duration::from_millis(200);

/// Names of items.
pub(crate) type Items = BTreeSet<String>;

impl Database {
    /// Waits briefly for the writes in progress. Returns those of `items` whose rows stay locked.
    pub(crate) async fn stuck_items(&self, sale: &Name, items: &Items) -> Result<Items, DatabaseError> {
        let lock_all = self.with_timeout(async {
            let mut tx = self.begin_with_lock_timeout(BRIEF_WAIT).await?;
            self.lock_stock(&mut tx, sale, Some(items)).await?;
            tx.commit().await
        });
        match lock_all.await {
            Ok(()) => Ok(Items::new()),
            Err(error) if is_conflict(&error) && self.is_file() => Ok(items.clone()),
            Err(error) if is_conflict(&error) => self.locked_items(sale, items).await,
            Err(error) => Err(error.into()),
        }
    }

    /// Raises the barrier of the given items, or of all items of the sale. When this method returns, each write that
    /// was sent earlier has committed or never will.
    pub(crate) async fn raise_barrier(
        &self,
        sale: &Name,
        items: Option<&Items>,
    ) -> Result<(), DatabaseError> {
        self.with_timeout(async {
            let mut tx = self.begin_with_lock_timeout(self.operation_timeout() / 4).await?;
            self.lock_stock(&mut tx, sale, items).await?;
            let text = format!(
                "update seckill_stock set barrier = barrier + 1 where sale = ? {}",
                item_filter(items)
            );
            self.query_for_items(&text, sale, items).execute(&mut *tx).await?;
            tx.commit().await
        })
        .await?;
        Ok(())
    }

    /// Returns those of `items` whose rows another transaction has locked right now. SQLite locks no single rows.
    pub(super) async fn locked_items(&self, sale: &Name, items: &Items) -> Result<Items, DatabaseError> {
        if self.is_file() {
            return Ok(Items::new());
        }
        self.with_timeout(async {
            let mut tx = self.begin_with_lock_timeout(BRIEF_WAIT).await?;
            let existing = self.select_items(&mut tx, sale, Some(items), "").await?;
            let free = self.select_items(&mut tx, sale, Some(items), "for update skip locked").await?;
            tx.commit().await?;
            Ok(&existing - &free)
        })
        .await
    }

    /// Locks the given stock rows of a sale, or all of them, in the order that every transaction uses.
    pub(super) async fn lock_stock(
        &self,
        connection: &mut AnyConnection,
        sale: &Name,
        items: Option<&Items>,
    ) -> Result<(), sqlx::Error> {
        let clause = match self.endpoints.dialect {
            Dialect::Postgres => "order by item collate \"C\" for update",
            Dialect::Mysql => "order by item for update",
            // The transaction has locked the whole file.
            Dialect::Sqlite => return Ok(()),
        };
        self.select_items(connection, sale, items, clause).await.map(drop)
    }

    async fn select_items(
        &self,
        connection: &mut AnyConnection,
        sale: &Name,
        items: Option<&Items>,
        clause: &str,
    ) -> Result<Items, sqlx::Error> {
        let text = format!("select item from seckill_stock where sale = ? {} {clause}", item_filter(items));
        self.query_for_items(&text, sale, items).fetch_all(connection).await?.iter().map(read_text).collect()
    }

    fn query_for_items<'q>(&self, text: &str, sale: &'q Name, items: Option<&'q Items>) -> Query<'q> {
        let query = self.query_for_rows(text, items.map_or(1, Items::len)).bind(sale.as_str());
        items.into_iter().flatten().fold(query, |query, item| query.bind(item.as_str()))
    }
}

fn item_filter(items: Option<&Items>) -> String {
    match items {
        Some(items) if items.is_empty() => "and 1 = 0".to_owned(),
        Some(items) => format!("and item in ({})", placeholders(items.len())),
        None => String::new(),
    }
}
