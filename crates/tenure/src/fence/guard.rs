//! The trait of all guards, and an in-memory guard for tests.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;

use crate::fence::mark::admissible;
use crate::fence::{FenceError, Mark, Stamp};

/// A guard that keeps its marks apart from the resource: it admits a holder, and the write follows in a separate step.
///
/// That is weaker than a guard that compares in the step that writes. Between entering and writing a later holder
/// may enter and write, and the earlier write lands after it. Where the data is in a database or in Redis, enter
/// in the transaction or script that writes.
#[async_trait]
pub trait Guard: Send + Sync {
    /// Raises the mark of `name`, or refuses.
    ///
    /// # Errors
    /// As each guard says; [`Stale`](FenceError::Stale) behind a later holder.
    ///
    /// # Cancel safety
    /// If the future is dropped, the mark may or may not have been raised. Entering again is safe.
    async fn enter(&self, name: &str, stamp: &Stamp) -> Result<(), FenceError>;
}

#[async_trait]
impl<G: Guard + ?Sized> Guard for Arc<G> {
    async fn enter(&self, name: &str, stamp: &Stamp) -> Result<(), FenceError> {
        (**self).enter(name, stamp).await
    }
}

/// A guard whose marks are in this process, for tests. The marks, and all protection, are lost when the process exits.
#[derive(Debug, Default)]
pub struct MemoryGuard(Mutex<HashMap<String, (Stamp, Mark)>>);

#[async_trait]
impl Guard for MemoryGuard {
    async fn enter(&self, name: &str, stamp: &Stamp) -> Result<(), FenceError> {
        admissible(stamp.mode(), stamp.token()).map_err(|error| error.at(name))?;
        let mut marks = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (first, mark) = marks.entry(name.to_owned()).or_insert_with(|| (stamp.clone(), Mark::default()));
        if (first.engine(), first.realm(), first.key()) != (stamp.engine(), stamp.realm(), stamp.key()) {
            let (engine, realm) = (first.engine(), first.realm());
            return Err(FenceError::mismatch(engine, realm, first.key().as_str(), stamp).at(name));
        }
        *mark = mark.enter(stamp.mode(), stamp.token()).map_err(|error| error.at(name))?;
        Ok(())
    }
}
