//! Runs statements and transactions on the pool, with timeouts and retries.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use sqlx::any::{AnyPoolOptions, AnyRow};
use sqlx::{Any, AnyConnection, AssertSqlSafe, Connection, Decode, Row, Type};
use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout};

use super::endpoints::Endpoints;
use super::error::{is_conflict, timed_out};
use super::keys::UniqueKey;
use super::schema::Dialect;
use super::{Database, DatabaseError, Query, read_pair, session};
use crate::sale::Name;

/// How long to wait for a connection, unless the URL sets a timeout.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of an operation that reads or writes all rows of a sale.
pub(super) const SCAN_TIMEOUT: Duration = Duration::from_secs(60);
/// A connection that was idle for longer than this is pinged before it is used.
const PING_AFTER_IDLE: Duration = Duration::from_secs(1);
/// How often an operation is attempted while it conflicts with other transactions.
pub(super) const MAX_ATTEMPTS: u32 = 6;

/// A transaction that writes. Dropping it rolls it back.
pub(super) struct Transaction<'a> {
    inner: sqlx::Transaction<'static, Any>,
    _file_lock: Option<MutexGuard<'a, ()>>,
}

impl Transaction<'_> {
    pub(super) async fn commit(self) -> Result<(), sqlx::Error> {
        self.inner.commit().await
    }
}

impl Deref for Transaction<'_> {
    type Target = AnyConnection;

    fn deref(&self) -> &AnyConnection {
        &self.inner
    }
}

impl DerefMut for Transaction<'_> {
    fn deref_mut(&mut self) -> &mut AnyConnection {
        &mut self.inner
    }
}

impl Database {
    /// Whether the database is a local file, which one connection writes at a time.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.endpoints.dialect == Dialect::Sqlite
    }

    pub(super) fn is_pooled(&self) -> bool {
        self.endpoints.is_pooled()
    }

    pub(crate) fn operation_timeout(&self) -> Duration {
        self.endpoints.operation_timeout()
    }

    pub(super) async fn with_timeout<T, E: From<sqlx::Error>>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        within(self.operation_timeout(), work).await
    }

    pub(super) async fn begin(&self) -> Result<Transaction<'_>, sqlx::Error> {
        self.begin_with_lock_timeout(self.operation_timeout()).await
    }

    pub(super) async fn begin_with_lock_timeout(
        &self,
        limit: Duration,
    ) -> Result<Transaction<'_>, sqlx::Error> {
        let file_lock = if self.is_file() { Some(self.file_lock.lock().await) } else { None };
        let inner =
            self.pool.begin_with(AssertSqlSafe(session::begin(self.endpoints.dialect, limit))).await?;
        Ok(Transaction { inner, _file_lock: file_lock })
    }

    /// Returns the time by the database's clock, in milliseconds since 1970.
    pub(super) async fn clock(&self, connection: &mut AnyConnection) -> Result<i64, sqlx::Error> {
        query!(self, "select {now}").fetch_one(connection).await?.try_get(0)
    }

    /// Builds a statement whose text depends on a number of rows. Only the form for one row stays prepared, because the
    /// many other forms would evict everything else from the statement cache.
    pub(super) fn query_for_rows(&self, text: &str, rows: usize) -> Query<'static> {
        query!(self, text).persistent(rows == 1 && !self.is_pooled())
    }

    /// Runs a statement on its own, and converts each of its rows. It has committed when this method returns.
    pub(super) async fn fetch<T>(
        &self,
        query: Query<'_>,
        read: impl Fn(&AnyRow) -> Result<T, sqlx::Error>,
    ) -> Result<Vec<T>, DatabaseError> {
        let rows = if self.is_pooled() {
            let mut tx = self.begin().await?;
            let rows = query.fetch_all(&mut *tx).await?;
            tx.commit().await?;
            rows
        } else {
            query.fetch_all(&self.pool).await?
        };
        Ok(rows.iter().map(read).collect::<Result<_, _>>()?)
    }

    /// Runs a query whose only parameter is the sale, and whose rows consist of a key and a value.
    pub(super) async fn fetch_map<T>(
        &self,
        text: &str,
        sale: &Name,
    ) -> Result<BTreeMap<String, T>, DatabaseError>
    where
        T: for<'r> Decode<'r, Any> + Type<Any>,
    {
        let pairs = self.with_timeout(self.fetch(query!(self, text, sale.as_str()), read_pair)).await?;
        Ok(pairs.into_iter().collect())
    }

    /// Runs a statement in a transaction of its own. Returns the number of rows that it changed.
    pub(super) async fn execute(&self, query: Query<'_>) -> Result<u64, DatabaseError> {
        let mut tx = self.begin().await?;
        let result = query.execute(&mut *tx).await?;
        tx.commit().await?;
        Ok(result.rows_affected())
    }

    /// Runs an `insert {ignore}` in a transaction of its own. Fails without `key`, by which it skips an existing row.
    pub(super) async fn insert_if_absent(
        &self,
        insert: Query<'_>,
        key: UniqueKey,
    ) -> Result<(), DatabaseError> {
        let mut tx = self.begin().await?;
        if insert.execute(&mut *tx).await?.rows_affected() > 0 {
            self.require_keys(&mut tx, &[key]).await?;
        }
        Ok(tx.commit().await?)
    }

    /// Runs `work` with the operation timeout, and again after each conflict with another transaction.
    pub(super) async fn retry_conflicts<T, F>(&self, work: impl Fn() -> F) -> Result<T, DatabaseError>
    where
        F: Future<Output = Result<T, DatabaseError>>,
    {
        for attempt in 1..=MAX_ATTEMPTS {
            match self.with_timeout(work()).await {
                Err(DatabaseError::Failed(error)) if is_conflict(&error) => {}
                Err(DatabaseError::Contended) => {}
                done => return done,
            }
            back_off(attempt).await;
        }
        Err(DatabaseError::Contended)
    }
}

/// Sleeps after a conflict, with exponential backoff and jitter.
pub(super) async fn back_off(attempt: u32) {
    let longest_ms = 5_u64 << attempt.min(5);
    sleep(Duration::from_millis(rand::random_range(1..=longest_ms))).await;
}

/// Cancels `work` after `limit`. Its outcome is then unknown.
pub(super) async fn within<T, E: From<sqlx::Error>>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    timeout(limit, work).await.map_err(|_| timed_out())?
}

/// Configures a pool that keeps all of its connections open, because a sale starts with its peak load.
pub(super) fn options(connections: u32, endpoints: Arc<Endpoints>) -> AnyPoolOptions {
    let dialect = endpoints.dialect;
    AnyPoolOptions::new()
        .max_connections(connections)
        .min_connections(connections)
        .test_before_acquire(false)
        .after_connect(move |connection, _| {
            let endpoints = endpoints.clone();
            Box::pin(async move { session::configure(connection, &endpoints).await })
        })
        .before_acquire(|connection, metadata| {
            Box::pin(async move {
                if metadata.idle_for > PING_AFTER_IDLE {
                    within(CONNECT_TIMEOUT, connection.ping()).await?;
                }
                Ok(true)
            })
        })
        .after_release(move |connection, _| {
            Box::pin(within(CONNECT_TIMEOUT, session::is_reusable(connection, dialect)))
        })
}
