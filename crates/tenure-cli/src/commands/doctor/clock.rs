//! Checks that the store's clock runs at the same rate as this machine's. Locks expire by the store's clock. Also
//! compares the clocks of a Redis Cluster's primaries with each other.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::check::Check;
use super::finding::{Finding, Level};

/// The minimum time between two readings.
pub(super) const READING_INTERVAL: Duration = Duration::from_secs(1);
/// Half of the clock drift that holders allow for.
const MAX_DRIFT: f64 = 0.01;
/// A larger offset is likely to be corrected one day by stepping the clock.
pub(super) const MAX_OFFSET: Duration = Duration::from_secs(10);
/// The drift allowance of a TTL of 5 s. Clocks that NTP synchronizes differ by much less.
const MAX_SKEW: Duration = Duration::from_millis(100);

/// A reading of the store's clock, and when it was taken.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    sent: Instant,
    received: Instant,
    local: Duration,
    remote: Duration,
}

impl Reading {
    /// `sent` is taken before the request. `remote` is the store's Unix time.
    pub(super) fn new(sent: Instant, remote: Duration) -> Reading {
        let local = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        Reading { sent, received: Instant::now(), local, remote }
    }

    /// How long to wait until a second reading is meaningful.
    pub(super) fn wait(&self) -> Duration {
        READING_INTERVAL.saturating_sub(self.received.elapsed())
    }

    pub(super) fn latency(&self) -> Duration {
        self.received - self.sent
    }

    /// Returns the earliest and the latest Unix time, in seconds, that the store's clock can show at `now`. The store
    /// read its clock at some point during the request, and it may have drifted since.
    fn bounds_at(&self, now: Instant) -> RangeInclusive<f64> {
        let earliest = self.remote + (now - self.received).mul_f64(1.0 - MAX_DRIFT);
        let latest = self.remote + (now - self.sent).mul_f64(1.0 + MAX_DRIFT);
        earliest.as_secs_f64()..=latest.as_secs_f64()
    }

    /// Compares the store's clock with this machine's, over two readings.
    pub(super) fn compare(&self, later: &Reading) -> Finding {
        // The store read its clock at some point during each request, so the real interval lies between these bounds.
        let shortest = later.sent - self.received;
        let longest = later.received - self.sent;
        let passed = later.remote.as_secs_f64() - self.remote.as_secs_f64();
        let drift = (passed - longest.as_secs_f64()).max(shortest.as_secs_f64() - passed).max(0.0)
            / shortest.as_secs_f64();
        let offset = later.remote.abs_diff(later.local).saturating_sub(later.received - later.sent);
        if drift > MAX_DRIFT {
            return Level::Error.finding(
                Check::Clock,
                format!("the store's clock advanced by {passed:.3} s within {longest:.1?}"),
                "The clock is being stepped, or runs too fast or too slow. Locks expire by this clock, so \
                 a held lock may be granted again.",
                "Configure NTP to slew that machine's clock instead of stepping it (chrony: makestep only \
                 at boot).",
            );
        }
        if offset > MAX_OFFSET {
            return Level::Warning.finding(
                Check::Clock,
                format!("the store's clock differs from this machine's by {offset:.0?}"),
                "The offset itself is harmless, but locks expire early if the store's clock is later \
                 stepped forward.",
                "Synchronize both clocks with NTP. Correct the store's clock while no lock is held.",
            );
        }
        Finding::ok(Check::Clock, "the store's clock runs at the same rate as this machine's")
    }
}

/// Compares the clocks of a cluster's primaries, each named by its address. Returns `None` unless there are two.
///
/// It reports only an offset that slow replies cannot explain. The local wall clock plays no part.
pub(super) fn check_skew(readings: &[(String, Reading)]) -> Option<Finding> {
    let now = readings.iter().map(|(_, reading)| reading.received).max().filter(|_| readings.len() > 1)?;
    let bounds: Vec<_> = readings.iter().map(|(server, reading)| (server, reading.bounds_at(now))).collect();
    let (ahead, fastest) =
        bounds.iter().max_by(|(_, one), (_, other)| one.start().total_cmp(other.start()))?;
    let (behind, slowest) = bounds.iter().min_by(|(_, one), (_, other)| one.end().total_cmp(other.end()))?;
    let at_least = fastest.start() - slowest.end();
    if at_least > MAX_SKEW.as_secs_f64() {
        return Some(Level::Warning.finding(
            Check::ClockSkew,
            format!("the clock of {ahead} is at least {at_least:.3} s ahead of the clock of {behind}"),
            "If a slot migrates to a primary whose clock is ahead, its locks can end early, \
             and its jobs can run too early.",
            "Synchronize the primaries' clocks with NTP before you move slots. Do not step a clock while \
             its server has locks.",
        ));
    }
    let latest = bounds.iter().map(|(_, range)| *range.end()).reduce(f64::max)?;
    let earliest = bounds.iter().map(|(_, range)| *range.start()).reduce(f64::min)?;
    let at_most = ((latest - earliest) * 1000.0).ceil();
    Some(Finding::ok(
        Check::ClockSkew,
        format!("the clocks of {} primaries differ by at most {at_most} ms", readings.len()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks two readings that are one second apart, each with a latency of one millisecond.
    fn level_of(advanced: Duration, ahead: Duration) -> Level {
        let now = Instant::now();
        let reading = |at: Duration, remote: Duration| Reading {
            sent: now + at,
            received: now + at + Duration::from_millis(1),
            local: Duration::from_secs(1000) + at,
            remote: Duration::from_secs(1000) + ahead + remote,
        };
        reading(Duration::ZERO, Duration::ZERO).compare(&reading(READING_INTERVAL, advanced)).level
    }

    #[test]
    fn primaries_differ_only_if_slow_replies_cannot_explain_their_times() {
        let start = Instant::now();
        let ms = Duration::from_millis;
        let reading = |server: &str, [sent, received, remote]: [u64; 3]| {
            let remote = Duration::from_secs(1_800_000_000) + ms(remote);
            let (sent, received) = (start + ms(sent), start + ms(received));
            (server.to_owned(), Reading { sent, received, local: Duration::ZERO, remote })
        };
        let first = reading("a", [0, 1, 10_000]);
        assert!(check_skew(std::slice::from_ref(&first)).is_none());
        for (second, level, found) in [
            ([1, 2, 10_001], Level::Ok, "differ by at most"),
            ([1, 2, 10_090], Level::Ok, "differ by at most"),
            // The request or the reply took 4 s.
            ([1, 4001, 14_000], Level::Ok, "differ by at most"),
            ([1, 4001, 10_001], Level::Ok, "differ by at most"),
            // The doctor was paused for a minute, during which the clocks ran at slightly different rates.
            ([60_000, 60_001, 70_500], Level::Ok, "differ by at most"),
            ([1, 2, 10_200], Level::Warning, "the clock of b is at least 0.198 s ahead of the clock of a"),
            ([1, 2, 2000], Level::Warning, "the clock of a is at least 8.000 s ahead of the clock of b"),
            ([1, 4001, 22_000], Level::Warning, "the clock of b is at least 7.959 s ahead"),
        ] {
            let finding = check_skew(&[first.clone(), reading("b", second)]).unwrap();
            assert!(finding.level == level && finding.found.contains(found), "{second:?}: {finding:?}");
        }
    }

    #[test]
    fn clocks_that_step_or_differ_are_found() {
        let ms = Duration::from_millis;
        for (advanced, ahead, level) in [
            (ms(1000), ms(0), Level::Ok),
            (ms(1005), ms(0), Level::Ok),
            (ms(1030), ms(0), Level::Error),
            (ms(960), ms(0), Level::Error),
            (ms(3_601_000), ms(0), Level::Error),
            (ms(1000), ms(3_600_000), Level::Warning),
        ] {
            assert_eq!(level_of(advanced, ahead), level, "{advanced:?} {ahead:?}");
        }
    }
}
