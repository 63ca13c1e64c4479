//! Polling for observers, on stores that do not report changes.

use std::time::Duration;

use crate::base::background::Background;
use crate::contract::{Wake, Woken};

/// The interval at which an observer polls a key.
pub(crate) const OBSERVER_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns a wakeup that makes an observer poll again.
pub(crate) fn poll_again(background: &Background) -> Wake {
    let runtime = background.requests().clone();
    Wake::new(async move {
        // The caller's runtime may have no timer. An error means that the client was closed.
        let _ = runtime.spawn(async { tokio::time::sleep(OBSERVER_POLL_INTERVAL).await }).await;
        Woken::Ask
    })
}
