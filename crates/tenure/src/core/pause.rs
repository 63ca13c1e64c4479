//! Tells a timeout that this process has caused by its own pause from an outage of the store (R13 in `DESIGN.md`).
//!
//! When a frozen process resumes, its timers fire before it has sent its queued requests or read their replies.

use std::pin::pin;
use std::time::Duration;

use crate::base::background::Background;

/// How often the watcher wakes. It takes any delay beyond a further interval for a pause.
const INTERVAL: Duration = Duration::from_millis(100);

/// Runs `request`, and also returns whether the process was paused for most of its duration.
pub(super) async fn watch_for_pause<T>(
    background: &Background,
    request: impl Future<Output = T>,
) -> (T, bool) {
    let mut request = pin!(request);
    let began = background.now();
    let mut paused = Duration::ZERO;
    loop {
        let wakeup = background.now() + INTERVAL;
        let reply = tokio::select! {
            biased;
            reply = &mut request => Some(reply),
            () = background.sleep_until(wakeup) => None,
        };
        let now = background.now();
        paused += now.since(wakeup + INTERVAL);
        if let Some(reply) = reply {
            return (reply, paused > now.since(began) / 2);
        }
    }
}
