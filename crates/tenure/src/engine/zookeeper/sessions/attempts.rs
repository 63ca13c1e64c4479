//! Lets concurrent requests share one attempt at work that all of them need.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::error::{Error, ErrorKind, Result};

/// Runs one attempt at a time, and shares an outage with the requests that waited for that attempt.
///
/// If every waiting request made its own attempt against an unresponsive server, the hundredth would fail only after a
/// hundred timeouts. If an attempt is cancelled, the next waiting request makes its own.
#[derive(Default)]
pub(crate) struct SharedAttempts {
    failure_count: AtomicU64,
    /// This lock is held for the duration of an attempt.
    last_failure: tokio::sync::Mutex<Option<Error>>,
}

impl SharedAttempts {
    /// Runs `attempt`, which must first check whether an earlier attempt has already done the work.
    pub(crate) async fn run<T>(&self, attempt: impl Future<Output = Result<T>>) -> Result<T> {
        let failures_before = self.failure_count.load(Ordering::Acquire);
        let mut last_failure = self.last_failure.lock().await;
        if self.failure_count.load(Ordering::Acquire) != failures_before
            && let Some(error) = &*last_failure
        {
            return Err(error.clone());
        }
        attempt.await.inspect_err(|error| {
            // Other errors are not shared, because they may concern only one path.
            if error.kind() == ErrorKind::Unavailable {
                *last_failure = Some(error.clone());
                self.failure_count.fetch_add(1, Ordering::Release);
            }
        })
    }
}
