//! A fence on a connection pool, which checks each token in a separate transaction.

use async_trait::async_trait;

use super::{Database, Fence};
use crate::base::error::{Error, ErrorKind};
use crate::fence::{FenceError, Guard, Stamp};

/// A [`Guard`] that stores its high-water marks in a SQL database and checks each token in a separate transaction.
///
/// Create one with [`Fence::over`]. Use it for resources that cannot be written in the same transaction as the mark,
/// such as an HTTP service. [`Guard`] explains why this protection is weaker.
pub struct Gate<DB: sqlx::Database> {
    fence: Fence<DB>,
    pool: sqlx::Pool<DB>,
}

impl<DB: sqlx::Database> std::fmt::Debug for Gate<DB> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Gate")
    }
}

impl<DB: Database> Fence<DB> {
    /// Turns this fence into a [`Guard`] that takes its connections from `pool`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # #[cfg(feature = "sqlx-postgres")]
    /// # async fn example(pool: sqlx::PgPool, lease: tenure::Lease) -> Result<(), tenure::fence::FenceError> {
    /// use tenure::fence::sql::Fence;
    /// use tenure::fence::{Guard, Stamp};
    ///
    /// let gate = Fence::postgres().over(pool);
    /// gate.enter("reports/daily", &Stamp::from(&lease)).await?;
    /// # Ok(()) }
    /// ```
    #[doc(alias = "with_pool")]
    #[must_use]
    pub fn over(self, pool: sqlx::Pool<DB>) -> Gate<DB> {
        Gate { fence: self, pool }
    }
}

fn transaction_failed(error: sqlx::Error) -> FenceError {
    FenceError::Store(
        Error::new(ErrorKind::Unavailable, "the transaction that checks the fencing token failed")
            .operation("enter")
            .advice("the holder was not admitted, so try again")
            .source_error(error),
    )
}

#[async_trait]
impl<DB: Database> Guard for Gate<DB> {
    async fn enter(&self, name: &str, stamp: &Stamp) -> Result<(), FenceError> {
        let mut transaction = self.pool.begin().await.map_err(transaction_failed)?;
        self.fence.enter(&mut transaction, name, stamp).await?;
        transaction.commit().await.map_err(transaction_failed)
    }
}
