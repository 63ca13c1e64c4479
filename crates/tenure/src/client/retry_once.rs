//! Repeats a failed attempt to connect once, so that a dropped connection or a busy reply does not end a program.

use std::ops::Range;
use std::time::Duration;

use crate::base::background::Background;
use crate::base::error::Result;

/// The delay is random, so that clients that were rejected together do not return together.
const DELAY: Range<Duration> = Duration::from_millis(100)..Duration::from_millis(200);

/// Runs `attempt` again if it finds the store unavailable within `timeout`. An attempt that took longer is not
/// repeated, because that would double both the caller's wait and the load on a slow store.
pub(super) async fn retry_once<T, F>(
    background: &Background,
    timeout: Duration,
    attempt: impl Fn() -> F,
) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let started = background.now();
    match attempt().await {
        Err(error) if error.is_unavailable() && background.now().since(started) < timeout => {
            tracing::debug!(%error, "connecting failed, and is attempted once more");
        }
        result => return result,
    }
    let resume_at = background.now() + background.jitter(DELAY);
    let clock = background.clone();
    // The caller's executor may have no timers. If the client's runtime has ended, the attempt reports that.
    let _ = background.requests().spawn(async move { clock.sleep_until(resume_at).await }).await;
    attempt().await
}
