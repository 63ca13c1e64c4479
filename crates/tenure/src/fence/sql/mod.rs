//! Fencing for rows of a SQL database, inside the caller's own transaction.
//!
//! `Fence` needs one of the features `sqlx-postgres`, `sqlx-mysql` and `sqlx-sqlite`. [`Check`] is the same fence for
//! any other driver. [`TokenColumn`] protects a single row, with any driver.
//!
//! ```no_run
//! # #[cfg(feature = "sqlx-postgres")]
//! # async fn guarded(tenure: tenure::Tenure, pool: sqlx::PgPool) -> Result<(), Box<dyn std::error::Error>> {
//! use tenure::fence::sql::Fence;
//!
//! let fence = Fence::postgres();
//! let lease = tenure.mutex("account/7").acquire().await?;
//!
//! let mut tx = pool.begin().await?;
//! fence.enter(&mut tx, "account/7", &lease).await?; // Must come first. Fails if the token is stale.
//! sqlx::query("update accounts set balance = balance - 5 where id = 7").execute(&mut *tx).await?;
//! tx.commit().await?;
//! # Ok(())
//! # }
//! ```
//!
//! Each high-water mark is a row of the table `tenure.marks` (PostgreSQL) or `tenure_marks` (MySQL, MariaDB and
//! SQLite). `Fence::enter` checks and raises this row in one statement, which locks it until the transaction ends.
//! Another holder that enters in the meantime waits, and is then checked against the committed mark. The check and the
//! write are therefore atomic at every isolation level.
//!
//! - **Enter first**, before you read anything that the write depends on.
//! - **Enter in every transaction.** Enter again after a rollback to a savepoint that precedes the check.
//! - **Roll back after an error.** A transaction that continues is not fenced.
//!
//! A rollback restores the previous mark. This is safe, because it also undoes every write that the new mark protected.

mod check;
mod column;
#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
pub(crate) mod guard;
mod text;
mod verdict;

pub use check::Check;
pub use column::{Fragment, TokenColumn};
#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
pub(crate) use guard::is_contention;
#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
pub use guard::{Database, Fence, Gate, MAX_LISTED, Shown};
pub use text::script;

/// A SQL dialect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Dialect {
    /// PostgreSQL.
    Postgres,
    /// MySQL and MariaDB.
    MySql,
    /// SQLite.
    Sqlite,
}

impl Dialect {
    /// Quotes an identifier.
    fn quoted(self, name: &str) -> String {
        match self {
            Dialect::Postgres | Dialect::Sqlite => format!("\"{}\"", name.replace('"', "\"\"")),
            Dialect::MySql => format!("`{}`", name.replace('`', "``")),
        }
    }

    /// Returns the name of the SQL function that yields the larger of two numbers.
    fn max_function(self) -> &'static str {
        if self == Dialect::Sqlite { "max" } else { "greatest" }
    }
}
