//! The connection on which the command administers a database. It reaches the server that the engine reaches.

use std::sync::Arc;

use tokio::task::JoinSet;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Row};

use super::connection::{Connection, Purpose, check_server, dial_for, drive};
use super::failure::failure;
use super::options::{Hold, Options};
use super::{schema, with_context};
use crate::base::error::{Error, Result};
use crate::engine_common::sql::unique_keys::{KeyScope, MissingKeys};

/// A connection for administrative statements. Its requests have no timeout.
///
/// Each request is one exchange, so it needs no transaction to stay in one session of a pooler.
pub struct AdminConnection {
    client: Arc<Client>,
    options: Options,
    /// The task that drives the connection. Dropping it closes the connection.
    _driver: JoinSet<Error>,
}

impl AdminConnection {
    /// Connects on the caller's runtime. If the URL leaves no choice of server, that server may be read-only.
    ///
    /// # Errors
    /// As for [`Options::connect`], except that the schema is not checked.
    pub async fn open(options: &Options) -> Result<AdminConnection> {
        let dialed = dial_for(Purpose::Administration, options).await;
        let Connection { client, mut messages } =
            dialed.map_err(|error| options.redactor.error(error)).map_err(with_context("connect"))?;
        let mut driver = JoinSet::new();
        driver.spawn(async move { drive(&mut messages, |_| {}).await });
        Ok(AdminConnection { client, options: options.clone(), _driver: driver })
    }

    /// Returns the driver's client, whose errors are neither classified nor redacted.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the name of the URL's schema.
    #[must_use]
    pub fn schema(&self) -> &str {
        &self.options.schema
    }

    /// Runs statements without parameters.
    ///
    /// # Errors
    /// If the server rejects a statement, or the connection fails.
    pub async fn execute(&self, statements: &str) -> Result<()> {
        self.client.batch_execute(statements).await.map_err(|error| self.failure(error))
    }

    /// Runs one statement, whose parameters are texts.
    ///
    /// # Errors
    /// As for [`execute`](AdminConnection::execute).
    pub async fn query(&self, statement: &str, texts: &[&str]) -> Result<Vec<Row>> {
        let values: Vec<_> = texts.iter().map(|text| (text as &(dyn ToSql + Sync), Type::TEXT)).collect();
        self.client.query_typed(statement, &values).await.map_err(|error| self.failure(error))
    }

    /// Runs a query that has exactly one row.
    ///
    /// # Errors
    /// As for [`execute`](AdminConnection::execute).
    pub async fn query_one(&self, query: &str) -> Result<Row> {
        self.client.query_typed_one(query, &[]).await.map_err(|error| self.failure(error))
    }

    /// Fails unless the server accepts writes.
    ///
    /// # Errors
    /// `Unavailable` if the server or the session is read-only.
    pub async fn check_writable(&self) -> Result<()> {
        check_server(&self.client, Hold::Rows).await.map_err(|error| self.options.redactor.error(error))
    }

    /// Finds the unique keys that the schema's tables lack.
    ///
    /// # Errors
    /// `Denied` if the user may not read the catalogs.
    pub async fn missing_keys(&self, scope: KeyScope) -> Result<MissingKeys> {
        let mut missing = MissingKeys::default();
        for row in self.query(&schema::missing_keys_query(self.schema(), scope), &[]).await? {
            missing.add(row.get(0), row.get(1));
        }
        Ok(missing)
    }

    /// Returns whether the schema is complete and current.
    ///
    /// # Errors
    /// As for [`execute`](AdminConnection::execute).
    pub async fn is_current(&self) -> Result<bool> {
        Ok(self.query_one(&schema::is_current_query(self.schema())).await?.get(0))
    }

    /// Returns whether the schema has functions that acquires reject.
    ///
    /// # Errors
    /// As for [`execute`](AdminConnection::execute).
    pub async fn has_earlier_revision(&self) -> Result<bool> {
        let row = self.query_one(&schema::outdated_revision_query(self.schema())).await?;
        Ok(row.get::<_, Option<i64>>(0).is_some())
    }

    fn failure(&self, error: tokio_postgres::Error) -> Error {
        self.options.redactor.error(failure(error))
    }
}

impl std::fmt::Debug for AdminConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("AdminConnection").field(&self.options).finish()
    }
}
