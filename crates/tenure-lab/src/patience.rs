//! Timeouts for tests. They tolerate a busy machine, and enforce timing guarantees only in the nightly run.

use std::fmt::Display;
use std::fs::File;
use std::io::Write as _;
use std::panic::Location;
use std::time::{Duration, Instant};

/// The timeout that detects a hang. It asserts nothing about speed, because a busy machine may be slow.
pub const HANG: Duration = Duration::from_secs(60);

/// The longest delay in a history that counts as a [missed time bound](miss_bound). A longer one is a failure.
pub const MAX_DELAY: Duration = Duration::from_secs(2);

/// Returns whether timing guarantees are enforced (`TENURE_FIGURES=1`). The nightly run sets this while nothing else is
/// running.
#[must_use]
pub fn figures_count() -> bool {
    std::env::var_os("TENURE_FIGURES").is_some_and(|value| value == "1")
}

/// Returns whether the deadlines on which safety depends are enforced. `TENURE_FIGURES=safety` enforces only those.
pub fn deadlines_count() -> bool {
    figures_count() || std::env::var_os("TENURE_FIGURES").is_some_and(|value| value == "safety")
}

/// Returns the timeout for a timing guarantee: `figure` itself if such guarantees are enforced, and otherwise at least
/// [`HANG`].
#[must_use]
pub fn promised(figure: Duration) -> Duration {
    if deadlines_count() { figure } else { HANG.max(figure) }
}

/// Checks a timing guarantee: something that `took` this long must stay below `bound`. See [`miss_bound`].
///
/// # Panics
/// Also if it exceeds the timeout that detects a hang, whether or not timing guarantees are enforced.
#[track_caller]
pub fn check_bound(took: Duration, bound: Duration) {
    assert!(took < HANG.max(bound), "it took {took:?}, but the bound is {bound:?}");
    if took >= bound {
        miss_bound(format!("it took {took:?}, but the bound is {bound:?}"));
    }
}

/// Reports that the current test has missed a time bound. That counts only if timing guarantees are enforced.
///
/// The nightly run names a file in `TENURE_MISSED_BOUNDS`. The miss is then noted there, under the name of the test's
/// thread, and the test continues. A delay therefore cannot hide a violation of safety that follows it.
///
/// # Panics
/// If the miss counts, and no such file is named.
#[track_caller]
pub fn miss_bound(what: impl Display) {
    if !figures_count() {
        return;
    }
    let Some(path) = std::env::var_os("TENURE_MISSED_BOUNDS") else {
        panic!("a time bound was missed: {what}")
    };
    let thread = std::thread::current();
    let what = what.to_string();
    let summary = what.lines().next().unwrap_or_default();
    let line = format!("{}\t{summary} ({})\n", thread.name().unwrap_or_default(), Location::caller());
    let noted = File::options().append(true).open(path).and_then(|mut file| file.write_all(line.as_bytes()));
    noted.expect("failed to note a missed time bound");
}

/// Returns how often a test repeats its scenario: `nightly_rounds` times in the nightly run
/// (`TENURE_NIGHT=1`), and otherwise a third as often.
#[must_use]
pub fn rounds<T: From<u8> + std::ops::Div<Output = T> + Ord>(nightly_rounds: T) -> T {
    let is_nightly = std::env::var_os("TENURE_NIGHT").is_some_and(|value| value == "1");
    if is_nightly { nightly_rounds } else { (nightly_rounds / T::from(3)).max(T::from(1)) }
}

/// Returns the delay between two polls of a condition that has been awaited since `begun`. Frequent polling would take
/// CPU time from other tests.
#[must_use]
pub fn pause(begun: Instant) -> Duration {
    // The delay adds to a measured time, so it is a smaller share of that time if bounds are enforced.
    let divisor = if figures_count() { 10 } else { 3 };
    (begun.elapsed() / divisor).clamp(Duration::from_millis(2), Duration::from_millis(100))
}

/// Waits until a condition holds.
///
/// # Panics
/// If the condition does not hold within the limit.
pub async fn until(what: &str, limit: Duration, mut condition: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !condition().await {
        assert!(begun.elapsed() < limit, "not within {limit:?}: {what}");
        tokio::time::sleep(pause(begun)).await;
    }
}
