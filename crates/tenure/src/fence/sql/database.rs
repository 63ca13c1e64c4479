//! The database operations that a guard needs, over sqlx.

use std::sync::Arc;

use async_trait::async_trait;
use sqlx::{AssertSqlSafe, Row as _};

use crate::fence::sql::{Dialect, Shown};

/// A value of a statement.
#[derive(Clone, Copy, Debug)]
pub enum Value<'a> {
    /// A name.
    Text(&'a str),
    /// A token, or a count.
    Number(i64),
}

/// A database of sqlx that can keep marks. This trait is sealed.
#[async_trait]
pub trait Database: sqlx::Database + private::Sealed {
    /// The database's SQL dialect.
    const DIALECT: Dialect;

    /// Whether sqlx has begun a transaction on it.
    #[doc(hidden)]
    fn is_in_transaction(connection: &Self::Connection) -> bool;

    /// Runs statements without values.
    #[doc(hidden)]
    async fn script(connection: &mut Self::Connection, text: &Arc<str>) -> sqlx::Result<()>;

    /// Runs one statement; whether it let the holder in, or changed something.
    #[doc(hidden)]
    async fn pass(
        connection: &mut Self::Connection,
        text: &Arc<str>,
        values: &[Value<'_>],
    ) -> sqlx::Result<bool>;

    /// Reads marks.
    #[doc(hidden)]
    async fn marks(
        connection: &mut Self::Connection,
        text: &Arc<str>,
        values: &[Value<'_>],
    ) -> sqlx::Result<Vec<Shown>>;
}

mod private {
    pub trait Sealed {}
    #[cfg(feature = "sqlx-postgres")]
    impl Sealed for sqlx::Postgres {}
    #[cfg(feature = "sqlx-mysql")]
    impl Sealed for sqlx::MySql {}
    #[cfg(feature = "sqlx-sqlite")]
    impl Sealed for sqlx::Sqlite {}
}

/// The same for each database, whose types differ.
macro_rules! database {
    ($database:ty, $dialect:expr, $text:ty, $bind:expr, $read:expr, $passed:expr) => {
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
            ) -> sqlx::Result<bool> {
                let mut query = sqlx::query(AssertSqlSafe(text.clone()));
                for value in values {
                    query = match value {
                        Value::Text(text) => query.bind($bind(text)),
                        Value::Number(number) => query.bind(*number),
                    };
                }
                query.execute(connection).await.map($passed)
            }

            async fn marks(
                connection: &mut Self::Connection,
                text: &Arc<str>,
                values: &[Value<'_>],
            ) -> sqlx::Result<Vec<Shown>> {
                // Not cached: the query runs once, and behind a pooler the prepared statement's name would clash.
                let mut query = sqlx::query(AssertSqlSafe(text.clone())).persistent(false);
                for value in values {
                    query = match value {
                        Value::Text(text) => query.bind($bind(text)),
                        Value::Number(number) => query.bind(*number),
                    };
                }
                let rows = query.fetch_all(connection).await?;
                let name =
                    |row: &<Self as sqlx::Database>::Row, at: usize| row.try_get::<$text, _>(at).map($read);
                let number = |row: &<Self as sqlx::Database>::Row, at: usize| {
                    // A token is below 2^63; a negative number is not ours, and refuses no holder.
                    row.try_get::<i64, _>(at).map(|number| u64::try_from(number).unwrap_or(0))
                };
                rows.iter()
                    .map(|row| {
                        Ok(Shown {
                            name: name(row, 0)?,
                            engine: name(row, 1)?,
                            realm: name(row, 2)?,
                            key: name(row, 3)?,
                            mark: crate::fence::Mark { writers: number(row, 4)?, readers: number(row, 5)? },
                        })
                    })
                    .collect()
            }
        }
    };
}

#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-sqlite"))]
fn as_text(text: &str) -> String {
    text.to_owned()
}

#[cfg(feature = "sqlx-postgres")]
database!(
    sqlx::Postgres,
    Dialect::Postgres,
    String,
    as_text,
    std::convert::identity,
    |done: sqlx::postgres::PgQueryResult| done.rows_affected() == 1
);

#[cfg(feature = "sqlx-sqlite")]
database!(
    sqlx::Sqlite,
    Dialect::Sqlite,
    String,
    as_text,
    std::convert::identity,
    |done: sqlx::sqlite::SqliteQueryResult| done.rows_affected() == 1
);

#[cfg(feature = "sqlx-mysql")]
fn as_bytes(text: &str) -> Vec<u8> {
    text.as_bytes().to_vec()
}

// Names are bytes there, so that no collation has a say.
#[cfg(feature = "sqlx-mysql")]
database!(
    sqlx::MySql,
    Dialect::MySql,
    Vec<u8>,
    as_bytes,
    |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned(),
    |done: sqlx::mysql::MySqlQueryResult| done.last_insert_id() == super::text::PASSED
);
