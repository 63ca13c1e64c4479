//! The statements of [`Fence`](super::Fence) on the PostgreSQL engine's own connection, which sqlx cannot use.

use tokio_postgres::Row;
use tokio_postgres::types::{ToSql, Type};

use super::failure::classify;
use super::statements::Statements;
use super::{CREATE, MAX_LISTED, RESET, SHOW, Shown, stored_token, with_prefix};
use crate::base::error::{ErrorKind, Result};
use crate::engine::postgres::admin::AdminConnection;
use crate::fence::sql::Dialect;
use crate::fence::sql::verdict::{ENTER, lock_of, unconfirmed};
use crate::fence::{FenceError, Mark, Stamp};

/// The table of high-water marks in one schema, for the command.
///
/// The methods behave and fail like those of [`Fence`](super::Fence).
#[derive(Debug)]
pub struct PostgresMarks {
    statements: Statements,
}

impl PostgresMarks {
    /// Selects the table in `schema`.
    pub fn in_schema(schema: &str) -> Result<PostgresMarks> {
        Ok(PostgresMarks { statements: Statements::new(Dialect::Postgres, Some(schema))? })
    }

    /// Creates the table, unless it exists.
    pub async fn create(&self, connection: &AdminConnection) -> Result<(), FenceError> {
        match self.list(connection, "", None, 0).await {
            Ok(_) => Ok(()),
            // The script would skip another application's table, and so seem to succeed.
            Err(FenceError::Store(error)) if error.kind() == ErrorKind::Unsupported => {
                Err(FenceError::Store(error.called(CREATE)))
            }
            Err(_) => {
                let created = connection.client().batch_execute(&self.statements.create).await;
                created.map_err(|error| self.failure(CREATE, error))
            }
        }
    }

    /// Returns the mark of the resource `name`.
    pub async fn show(&self, connection: &AdminConnection, name: &str) -> Result<Option<Shown>, FenceError> {
        Ok(self.read(connection, &self.statements.show, &[(&name, Type::TEXT)]).await?.pop())
    }

    /// Returns one page of the marks whose names start with `starts_with`.
    pub async fn list(
        &self,
        connection: &AdminConnection,
        starts_with: &str,
        after: Option<&str>,
        limit: u16,
    ) -> Result<Vec<Shown>, FenceError> {
        let after = after.unwrap_or_default();
        let limit = i64::from(limit.min(MAX_LISTED));
        let values: &[Typed<'_>] = &[(&starts_with, Type::TEXT), (&after, Type::TEXT), (&limit, Type::INT8)];
        Ok(with_prefix(self.read(connection, &self.statements.list, values).await?, starts_with))
    }

    /// Deletes the mark of the resource `name`, and returns it.
    pub async fn reset(&self, connection: &AdminConnection, name: &str) -> Result<Option<Shown>, FenceError> {
        let shown = self.show(connection, name).await?;
        let deleted = connection.client().query_typed(&self.statements.reset, &[(&name, Type::TEXT)]).await;
        deleted.map_err(|error| self.failure(RESET, error))?;
        Ok(shown)
    }

    /// Raises the mark for an exclusive holder in the open transaction, without explaining a rejection.
    ///
    /// `tenure bench` measures this call. Like `Fence::enter`, it therefore prepares the statement each time.
    pub async fn enter(
        &self,
        connection: &AdminConnection,
        name: &str,
        stamp: &Stamp,
    ) -> Result<(), FenceError> {
        let [engine, realm, key] = lock_of(stamp);
        let token = i64::try_from(stamp.token().get()).unwrap_or(i64::MAX);
        let client = connection.client();
        let changed = client.execute(&*self.statements.write, &[&name, &engine, &realm, &key, &token]).await;
        match changed.map_err(|error| self.failure(ENTER, error))? {
            1 => Ok(()),
            _ => Err(unconfirmed().into()),
        }
    }

    async fn read(
        &self,
        connection: &AdminConnection,
        query: &str,
        values: &[Typed<'_>],
    ) -> Result<Vec<Shown>, FenceError> {
        let rows = connection.client().query_typed(query, values).await;
        rows.and_then(|rows| rows.iter().map(shown).collect()).map_err(|error| self.failure(SHOW, error))
    }

    fn failure(&self, operation: &'static str, error: tokio_postgres::Error) -> FenceError {
        let code = error.code().map_or("", |code| code.code()).to_owned();
        let message = error.as_db_error().map_or("", |error| error.message()).to_owned();
        classify(operation, &self.statements.table, &code, &message, error)
    }
}

type Typed<'a> = (&'a (dyn ToSql + Sync), Type);

fn shown(row: &Row) -> Result<Shown, tokio_postgres::Error> {
    let number = |column: usize| row.try_get(column).map(stored_token);
    Ok(Shown {
        name: row.try_get(0)?,
        engine: row.try_get(1)?,
        realm: row.try_get(2)?,
        key: row.try_get(3)?,
        mark: Mark { writers: number(4)?, readers: number(5)? },
    })
}
