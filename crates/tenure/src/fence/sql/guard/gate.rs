//! A guard on a pool: each entry is a transaction of its own.

use async_trait::async_trait;

use super::{Database, Fence};
use crate::error::{Error, ErrorKind};
use crate::fence::{FenceError, Guard, Stamp};

/// A guard that enters in transactions of its own, for what is not written in one with the mark, such as a service
/// behind HTTP. See [`Guard`] for how much weaker that is.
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
    /// The guard, with connections of its own.
    #[must_use]
    pub fn over(self, pool: sqlx::Pool<DB>) -> Gate<DB> {
        Gate { fence: self, pool }
    }
}

fn failed(error: sqlx::Error) -> FenceError {
    FenceError::Store(
        Error::new(ErrorKind::Unavailable, "the mark could not be reached")
            .operation("enter")
            .advice("nothing was let in: try again")
            .source_error(error),
    )
}

#[async_trait]
impl<DB: Database> Guard for Gate<DB> {
    async fn enter(&self, name: &str, stamp: &Stamp) -> Result<(), FenceError> {
        let mut transaction = self.pool.begin().await.map_err(failed)?;
        self.fence.enter(&mut transaction, name, stamp).await?;
        transaction.commit().await.map_err(failed)
    }
}
