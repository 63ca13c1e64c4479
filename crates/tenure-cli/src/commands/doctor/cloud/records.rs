//! Requests to the store that bypass the engine. Each has a timeout, which the engine would otherwise enforce.

use std::time::Duration;

use tenure::engine::cas::{CellStore, Reading, Write, Written};
use tenure::{Error, ErrorKind, Result};

use crate::commands::doctor::REQUEST_TIMEOUT;

pub(super) struct Records<'a> {
    pub(super) store: &'a dyn CellStore,
    /// The engine's timeout for one request.
    pub(super) timeout: Duration,
}

impl Records<'_> {
    /// The store as its own type, for what only that kind of store can do.
    #[cfg(any(feature = "kubernetes", feature = "s3"))]
    pub(super) fn downcast<S: CellStore>(&self) -> Option<&S> {
        (self.store as &dyn std::any::Any).downcast_ref()
    }

    pub(super) async fn read(&self, name: &str) -> Result<Reading> {
        self.with_timeout(self.store.read(name)).await
    }

    pub(super) async fn write(&self, write: &Write) -> Result<Written> {
        self.with_timeout(self.store.write(write)).await
    }

    /// Lists the first page of records, to find out whether that is permitted.
    pub(super) async fn list(&self) -> Result<()> {
        self.with_timeout(self.store.list(None)).await.map(drop)
    }

    /// Deletes a record if it exists. No other client may be using it.
    pub(super) async fn delete(&self, name: &str) -> Result<()> {
        // S3 has no conditional delete.
        #[cfg(feature = "s3")]
        if let Some(bucket) = self.downcast::<tenure::engine::s3::S3Store>() {
            return self.with_timeout(bucket.delete(name)).await;
        }
        let Some(cell) = self.read(name).await?.cell else { return Ok(()) };
        if self.with_timeout(self.store.remove(name, &cell.version)).await? {
            return Ok(());
        }
        Err(Error::new(ErrorKind::Unavailable, "the store kept the record, because it has changed"))
    }

    async fn with_timeout<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let timeout = self.timeout.max(REQUEST_TIMEOUT);
        tokio::time::timeout(timeout, request).await.unwrap_or_else(|_| {
            Err(Error::new(ErrorKind::Unavailable, format!("the store did not reply within {timeout:?}")))
        })
    }
}
