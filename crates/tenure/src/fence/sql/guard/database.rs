//! The database operations that a fence needs, implemented for each sqlx driver.

use std::sync::Arc;

use async_trait::async_trait;
use sqlx::query::Query;
use sqlx::{AssertSqlSafe, Encode, Row as _, Type};

use crate::fence::Mark;
use crate::fence::sql::{Dialect, Shown};

/// A parameter of a statement.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// A name.
    Text(&'a str),
    /// A fencing token or a row limit.
    Number(i64),
}

/// What a statement did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It admitted the holder, or changed a row.
    Passed,
    /// It rejected the holder, or changed no row.
    Rejected,
    /// MySQL found no duplicate and inserted a row, which it always does if the table lacks its key.
    #[cfg_attr(not(feature = "sqlx-mysql"), allow(dead_code))]
    Inserted,
}

/// An sqlx database that can store high-water marks. This trait is sealed.
#[async_trait]
pub trait Database: sqlx::Database + private::Sealed {
    /// The database's SQL dialect.
    const DIALECT: Dialect;

    /// Returns whether sqlx has started a transaction on the connection.
    #[doc(hidden)]
    fn is_in_transaction(connection: &Self::Connection) -> bool;

    /// Runs statements that have no parameters.
    #[doc(hidden)]
    async fn script(connection: &mut Self::Connection, text: &Arc<str>) -> sqlx::Result<()>;

    /// Runs one statement that writes.
    #[doc(hidden)]
    async fn pass(
        connection: &mut Self::Connection,
        text: &Arc<str>,
        values: &[Value<'_>],
    ) -> sqlx::Result<Outcome>;

    /// Runs a query that returns high-water marks.
    #[doc(hidden)]
    async fn marks(
        connection: &mut Self::Connection,
        text: &Arc<str>,
        values: &[Value<'_>],
    ) -> sqlx::Result<Vec<Shown>>;
}

mod private {
    pub trait Sealed {}
}

/// Binds `values` to a statement. Text values are bound as the type `Name`.
fn bound<'q, DB: sqlx::Database, Name>(text: &Arc<str>, values: &[Value<'_>]) -> Query<'q, DB, DB::Arguments>
where
    Name: for<'a> From<&'a str> + Encode<'q, DB> + Type<DB>,
    i64: Encode<'q, DB> + Type<DB>,
{
    values.iter().fold(sqlx::query(AssertSqlSafe(text.clone())), |query, value| match *value {
        Value::Text(text) => query.bind(Name::from(text)),
        Value::Number(number) => query.bind(number),
    })
}

/// Implements [`Database`] for one driver. `$name` is the Rust type of text columns, and `$outcome` converts a query
/// result.
macro_rules! database {
    ($database:ty, $dialect:expr, $name:ty, $outcome:expr) => {
        impl private::Sealed for $database {}

        #[async_trait]
        impl Database for $database {
            const DIALECT: Dialect = $dialect;

            fn is_in_transaction(connection: &Self::Connection) -> bool {
                sqlx::Connection::is_in_transaction(connection)
            }

            async fn script(connection: &mut Self::Connection, text: &Arc<str>) -> sqlx::Result<()> {
                sqlx::raw_sql(AssertSqlSafe(text.clone())).execute(connection).await.map(|_| ())
            }

            async fn pass(
                connection: &mut Self::Connection,
                text: &Arc<str>,
                values: &[Value<'_>],
            ) -> sqlx::Result<Outcome> {
                // Behind a PostgreSQL pooler, the name of a cached statement would clash with another client's.
                let is_cached = Self::DIALECT != Dialect::Postgres;
                bound::<Self, $name>(text, values)
                    .persistent(is_cached)
                    .execute(connection)
                    .await
                    .map($outcome)
            }

            async fn marks(
                connection: &mut Self::Connection,
                text: &Arc<str>,
                values: &[Value<'_>],
            ) -> sqlx::Result<Vec<Shown>> {
                // The statement is not cached, because its name could clash behind a pooler and it runs rarely.
                let rows = bound::<Self, $name>(text, values).persistent(false).fetch_all(connection).await?;
                let shown = |row: <Self as sqlx::Database>::Row| {
                    let text = |name: $name| String::from_utf8_lossy(name.as_ref()).into_owned();
                    let name = |at: usize| row.try_get(at).map(text);
                    let number = |at: usize| row.try_get(at).map(super::stored_token);
                    let mark = Mark { writers: number(4)?, readers: number(5)? };
                    Ok(Shown { name: name(0)?, engine: name(1)?, realm: name(2)?, key: name(3)?, mark })
                };
                rows.into_iter().map(shown).collect()
            }
        }
    };
}

#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-sqlite"))]
fn outcome_of(rows_affected: u64) -> Outcome {
    if rows_affected == 1 { Outcome::Passed } else { Outcome::Rejected }
}

#[cfg(feature = "sqlx-postgres")]
database!(sqlx::Postgres, Dialect::Postgres, String, |done| outcome_of(done.rows_affected()));

#[cfg(feature = "sqlx-sqlite")]
database!(sqlx::Sqlite, Dialect::Sqlite, String, |done| outcome_of(done.rows_affected()));

// MySQL stores names as bytes, so that no collation affects comparisons.
#[cfg(feature = "sqlx-mysql")]
database!(sqlx::MySql, Dialect::MySql, Vec<u8>, |done| match done.last_insert_id() {
    super::statements::ADMITTED => Outcome::Passed,
    super::statements::INSERTED => Outcome::Inserted,
    _ => Outcome::Rejected,
});
