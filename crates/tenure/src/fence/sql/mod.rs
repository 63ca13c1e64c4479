//! The guard for rows of a SQL database, inside the caller's transaction.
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
//! fence.enter(&mut tx, "account/7", &lease).await?; // first of all; fails with Stale { seen, given }
//! sqlx::query("update accounts set balance = balance - 5 where id = 7").execute(&mut *tx).await?;
//! tx.commit().await?;
//! # Ok(())
//! # }
//! ```
//!
//! The mark is a row of the table `tenure.marks` (PostgreSQL) or `tenure_marks` (MySQL, MariaDB, SQLite).
//! Entering is one statement, which locks that row until the transaction ends: a holder that enters meanwhile waits, and is
//! checked against what was committed. So check and write are one step, at every isolation level.
//!
//! - **Enter first**, before anything is read that the write relies on.
//! - **Enter in each transaction**, also after a rollback to a savepoint that was set before.
//! - **After an error roll back.** A transaction that goes on is not fenced.
//!
//! A rollback undoes the raised mark. That is sound: it also undoes every write that the mark protected.

mod column;
#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
mod guard;
mod text;

pub use column::{Fragment, TokenColumn};
#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
pub(crate) use guard::is_contention;
#[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
pub use guard::{Database, Fence, Gate, MAX_LISTED, Shown};
pub use text::script;

/// A language of SQL.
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
    /// The name of a thing, quoted.
    fn quoted(self, name: &str) -> String {
        match self {
            Dialect::Postgres | Dialect::Sqlite => format!("\"{}\"", name.replace('"', "\"\"")),
            Dialect::MySql => format!("`{}`", name.replace('`', "``")),
        }
    }

    /// The function that returns the larger of two numbers.
    fn larger(self) -> &'static str {
        if self == Dialect::Sqlite { "max" } else { "greatest" }
    }
}
