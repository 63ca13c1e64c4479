//! How long a test waits, and when its stopwatch counts.

use std::time::{Duration, Instant};

/// Ends what hangs. It judges nothing: a busy machine takes as long as it takes.
pub const HANG: Duration = Duration::from_secs(60);

/// Whether nothing else runs on this machine, as `cargo xtask nightly` sees to (`TENURE_FIGURES=1`).
#[must_use]
pub fn figures_count() -> bool {
    std::env::var_os("TENURE_FIGURES").is_some_and(|value| value == "1")
}

/// The limit of what is promised in a figure: the figure where figures count, else what only a hang exceeds.
#[must_use]
pub fn promised(figure: Duration) -> Duration {
    if figures_count() { figure } else { HANG.max(figure) }
}

/// How often a test repeats its scenario: in full in the nightly tests (`TENURE_NIGHT=1`), which look for races, else a third.
#[must_use]
pub fn rounds<T: From<u8> + std::ops::Div<Output = T> + Ord>(most: T) -> T {
    let by_night = std::env::var_os("TENURE_NIGHT").is_some_and(|value| value == "1");
    if by_night { most } else { (most / T::from(3)).max(T::from(1)) }
}

/// How long to pause between two looks at what was waited for since `begun`. Looking costs processors that others need.
#[must_use]
pub fn pause(begun: Instant) -> Duration {
    let longest = Duration::from_millis(if figures_count() { 2 } else { 100 });
    (begun.elapsed() / 3).clamp(Duration::from_millis(2), longest)
}

/// Waits until something is so.
///
/// # Panics
/// If it is not within the limit.
pub async fn until(what: &str, limit: Duration, mut is_so: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !is_so().await {
        assert!(begun.elapsed() < limit, "not within {limit:?}: {what}");
        tokio::time::sleep(pause(begun)).await;
    }
}
