//! The trait for fences that check a token separately from the write, and an in-memory implementation.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;

use crate::base::unpoisoned::Mutex;
use crate::fence::mark::check_fenceable;
use crate::fence::{FenceError, Mark, Stamp};

/// A fence that stores its high-water marks separately from the resource.
///
/// The token check and the write are two steps, so the protection is weaker than that of an atomic fence. Between the
/// steps, a newer holder can enter and write, and the stale write then arrives last. If the data is in a SQL database
/// or in Redis, check the token in the transaction or script that writes.
#[doc(alias = "fence")]
#[async_trait]
pub trait Guard: Send + Sync {
    /// Checks a fencing token against the resource `name`, and raises its high-water mark.
    ///
    /// # Errors
    /// [`Stale`](FenceError::Stale) if a newer holder has entered. Other errors depend on the implementation.
    ///
    /// # Cancel safety
    /// If the future is dropped, the mark may or may not have been raised. Entering again is safe.
    #[doc(alias = "check")]
    async fn enter(&self, name: &str, stamp: &Stamp) -> Result<(), FenceError>;
}

#[async_trait]
impl<G: Guard + ?Sized> Guard for Arc<G> {
    async fn enter(&self, name: &str, stamp: &Stamp) -> Result<(), FenceError> {
        (**self).enter(name, stamp).await
    }
}

/// A [`Guard`] for tests, which keeps its marks in memory. All protection is lost when the process exits.
///
/// # Examples
///
/// ```
/// use tenure::fence::{Guard, MemoryGuard, Stamp};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// # let tenure = tenure::connect("memory:").await?;
/// let guard = MemoryGuard::default();
/// let first = tenure.mutex("report").acquire().await?;
/// let stale = Stamp::from(&first);
/// first.release().await?.or_lost()?;
///
/// let second = tenure.mutex("report").acquire().await?;
/// guard.enter("report", &Stamp::from(&second)).await?;
/// assert!(guard.enter("report", &stale).await.is_err_and(|error| error.is_stale()));
/// # Ok(()) }
/// ```
#[derive(Debug, Default)]
pub struct MemoryGuard(Mutex<HashMap<String, (Stamp, Mark)>>);

#[async_trait]
impl Guard for MemoryGuard {
    async fn enter(&self, name: &str, stamp: &Stamp) -> Result<(), FenceError> {
        check_fenceable(stamp.mode(), stamp.token()).map_err(|error| error.at(name))?;
        let mut marks = self.0.lock();
        let (first, mark) = marks.entry(name.to_owned()).or_insert_with(|| (stamp.clone(), Mark::default()));
        if (first.engine(), first.realm(), first.key()) != (stamp.engine(), stamp.realm(), stamp.key()) {
            let mismatch = FenceError::mismatch(first.engine(), first.realm(), first.key().as_str(), stamp);
            return Err(mismatch.at(name));
        }
        *mark = mark.enter(stamp.mode(), stamp.token()).map_err(|error| error.at(name))?;
        Ok(())
    }
}
