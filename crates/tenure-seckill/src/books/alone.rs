//! Statements that stand alone, outside of any transaction of ours.
//!
//! A pooler gives each transaction to another session, and a statement with values takes two steps in one session. So
//! behind a pooler each of them gets a transaction.

use std::sync::atomic::Ordering;

use sqlx::any::{AnyArguments, AnyRow};
use sqlx::{Any, Error};

use super::Books;

type Query<'q> = sqlx::query::Query<'q, Any, AnyArguments>;

impl Books {
    pub(super) async fn fetch_all(&self, query: Query<'_>) -> Result<Vec<AnyRow>, Error> {
        if !self.endpoints.is_pooled.load(Ordering::SeqCst) {
            return query.fetch_all(&self.pool).await;
        }
        let mut tx = self.pool.begin().await?;
        let rows = query.fetch_all(&mut *tx).await?;
        tx.commit().await.map(|()| rows)
    }

    pub(super) async fn fetch_optional(&self, query: Query<'_>) -> Result<Option<AnyRow>, Error> {
        Ok(self.fetch_all(query).await?.into_iter().next())
    }

    pub(super) async fn fetch_one(&self, query: Query<'_>) -> Result<AnyRow, Error> {
        self.fetch_optional(query).await?.ok_or(Error::RowNotFound)
    }

    /// Returns how many rows the statement changed.
    pub(super) async fn execute(&self, query: Query<'_>) -> Result<u64, Error> {
        if !self.endpoints.is_pooled.load(Ordering::SeqCst) {
            return Ok(query.execute(&self.pool).await?.rows_affected());
        }
        let mut tx = self.pool.begin().await?;
        let changed = query.execute(&mut *tx).await?;
        tx.commit().await.map(|()| changed.rows_affected())
    }
}
