//! Work that many requests need at once, and that one of them does for all.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

use crate::error::{Error, ErrorKind, Result};

/// Runs one attempt at a time. If the server does not reply, all waiting requests get that attempt's error: if each made its own
/// attempt, the hundredth would fail only after a hundred time limits.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    failures: AtomicU64,
    last_failure: Mutex<Option<Error>>,
}

impl Attempts {
    /// `attempt` must first check whether an earlier attempt has already done the work.
    pub(super) async fn make<T>(&self, attempt: impl Future<Output = Result<T>>) -> Result<T> {
        let before = self.failures.load(Ordering::Acquire);
        let mut last_failure = self.last_failure.lock().await;
        if self.failures.load(Ordering::Acquire) != before
            && let Some(error) = &*last_failure
        {
            return Err(error.clone());
        }
        attempt.await.inspect_err(|error| {
            // A refusal may be about one path alone.
            if error.kind() == ErrorKind::Unavailable {
                *last_failure = Some(error.clone());
                self.failures.fetch_add(1, Ordering::Release);
            }
        })
    }
}
