//! The timing that [`Once::next_run`](super::Once::next_run) shares with `tenure cron`.

use std::time::Duration;

/// For how long after its scheduled time a job may start, unless it has its own setting.
pub const DEFAULT_CATCH_UP: Duration = Duration::from_secs(5 * 60);
/// The delay before the first retry.
pub const FIRST_DELAY: Duration = Duration::from_secs(1);
/// The delay grows at least to this, however short the time to catch up is.
pub const SHORT_DELAY: Duration = Duration::from_secs(10);
const WINDOW_DIVISOR: u32 = 10;

/// Returns the delay after this many earlier retries. `window` is the job's time to catch up, or its period.
#[must_use]
pub fn delay(retries: u32, window: Duration) -> Duration {
    FIRST_DELAY.saturating_mul(2_u32.saturating_pow(retries)).min(longest_delay(window))
}

pub(super) fn longest_delay(window: Duration) -> Duration {
    SHORT_DELAY.max(window / WINDOW_DIVISOR)
}

/// Shortens a delay, so that it does not use up the time that is left to start the job.
#[must_use]
pub fn within(delay: Duration, remaining: Duration) -> Duration {
    delay.min(FIRST_DELAY.max(remaining / 2))
}
