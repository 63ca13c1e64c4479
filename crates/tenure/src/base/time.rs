//! Monotonic time, the intervals that derive from a TTL, and the validation of TTLs.

use std::fmt;
use std::ops::{Add, Sub};
use std::time::Duration;

use super::error::{Error, ErrorKind, Result};
use super::guarantees::Guarantees;
use super::platform;

/// The default TTL of a lock. [`Lock::ttl`](crate::Lock::ttl) and the `ttl` parameter of the URL override it.
pub const DEFAULT_TTL: Duration = Duration::from_secs(30);
/// The minimum TTL, unless a store needs a longer one.
pub(crate) const MIN_TTL: Duration = Duration::from_millis(100);
/// The maximum TTL, unless a store needs a shorter one.
pub(crate) const MAX_TTL: Duration = Duration::from_secs(30 * 24 * 3600);

/// The default request timeout.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);

/// A point in time on the client's monotonic clock.
///
/// The clock is `CLOCK_BOOTTIME` on Linux, `CLOCK_MONOTONIC` on macOS, and the performance counter on Windows. It keeps
/// running while the machine is suspended, so a lease does not outlive its TTL because a laptop slept.
///
/// Moments can be compared only within one machine, and on Windows only within one process. They are not wall-clock
/// times.
#[doc(alias = "Instant")]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Moment(u64);

impl Moment {
    /// Returns the current time by the machine's clock.
    #[must_use]
    pub fn now() -> Moment {
        Moment(0) + platform::suspend_aware_clock()
    }

    /// Returns the moment `nanos` nanoseconds after the clock's origin. This is meant for implementations of
    /// [`Clock`](crate::engine::Clock).
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Moment {
        Moment(nanos)
    }

    /// Returns the nanoseconds since the clock's origin.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time from `earlier` to this moment, or zero if `earlier` is later.
    #[must_use]
    pub fn since(self, earlier: Moment) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl fmt::Debug for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:06}s", self.0 / 1_000_000_000, self.0 / 1_000 % 1_000_000)
    }
}

impl Add<Duration> for Moment {
    type Output = Moment;

    fn add(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

impl Sub<Duration> for Moment {
    type Output = Moment;

    fn sub(self, duration: Duration) -> Moment {
        Moment(self.0.saturating_sub(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// Returns the time since the Unix epoch by the machine's wall clock.
#[allow(clippy::disallowed_methods, reason = "this is the wall clock of `Background`")]
pub(crate) fn since_1970() -> Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the clock drift allowance for a TTL, which is 2% of it plus 2 ms. A lease's validity is shortened by this
/// much.
///
/// The 2% covers a store whose clock is 1% fast together with a client whose clock is 1% slow. An allowance of 1% would
/// cover only one of them, and the client would trust its lease for too long.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// assert_eq!(tenure::engine::drift(Duration::from_secs(30)), Duration::from_millis(602));
/// ```
#[must_use]
pub fn drift(ttl: Duration) -> Duration {
    ttl / 50 + Duration::from_millis(2)
}

/// Returns the queue refresh interval, at which a waiter refreshes its entry: a third of the TTL, at most one second.
#[must_use]
pub fn refresh_interval(ttl: Duration) -> Duration {
    (ttl / 3).min(Duration::from_secs(1))
}

/// Returns the initial TTL of a lock that is handed off to a waiter: three [refresh intervals](refresh_interval), at
/// most the full TTL. A dead waiter blocks the key no longer than that.
#[must_use]
pub fn handoff_ttl(ttl: Duration) -> Duration {
    ttl.min(refresh_interval(ttl) * 3)
}

/// Checks a TTL against the engine's bounds, and rounds it up to whole milliseconds.
pub(crate) fn check_ttl(ttl: Duration, guarantees: &Guarantees) -> Result<Duration> {
    let shortest = guarantees.shortest_term;
    let longest = guarantees.longest_term;
    if ttl < shortest || ttl > longest {
        return Err(Error::new(
            ErrorKind::Invalid,
            format!(
                "a TTL of {ttl:?} is out of bounds: on this engine it must be from {shortest:?} to {}",
                format_duration(longest)
            ),
        ));
    }
    Ok(round_up_to_millis(ttl))
}

/// Parses the duration in the URL parameter `name`, and rounds it up to whole milliseconds.
///
/// Stores take timeouts in milliseconds, and many treat zero as "no timeout", so a fraction must never be truncated.
/// The error omits the text, which in a malformed URL may be part of a password.
pub(crate) fn parse_duration_parameter(name: &str, text: &str) -> Result<Duration> {
    super::duration::parse(text).map(round_up_to_millis).map_err(|_| {
        Error::new(ErrorKind::Invalid, format!("{name} in the URL is not a duration"))
            .advice("write 500ms, 30s, 5m, 1h30m or 7d")
    })
}

/// Parses the `max_ttl` parameter of a URL. The result is capped at the engine's own maximum, `longest`.
#[cfg(any(feature = "_servers", feature = "sqlite"))]
pub(crate) fn parse_max_ttl(text: &str, shortest: Duration, longest: Duration) -> Result<Duration> {
    let duration = parse_duration_parameter("max_ttl", text)?;
    if duration < shortest {
        let what = format!("a max_ttl of {duration:?} is shorter than the minimum TTL, {shortest:?}");
        return Err(Error::new(ErrorKind::Invalid, what));
    }
    Ok(duration.min(longest))
}

/// Formats a duration for a message. Two or more whole days are shown as days, because 2592000s is hard to read.
fn format_duration(duration: Duration) -> String {
    const SECONDS_PER_DAY: u64 = 86_400;
    let days = duration.as_secs() / SECONDS_PER_DAY;
    if days >= 2 && duration == Duration::from_secs(days * SECONDS_PER_DAY) {
        format!("{days} days")
    } else {
        format!("{duration:?}")
    }
}

fn round_up_to_millis(ttl: Duration) -> Duration {
    let fraction = ttl.subsec_nanos() % 1_000_000;
    if fraction == 0 { ttl } else { ttl + Duration::from_nanos(u64::from(1_000_000 - fraction)) }
}

/// Returns a duration in whole milliseconds, rounded up, as stores expect it.
#[must_use]
#[cfg(feature = "redis-plain")]
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttls_are_rounded_up_never_down() {
        assert_eq!(round_up_to_millis(Duration::from_micros(1_500_100)), Duration::from_millis(1501));
        assert_eq!(round_up_to_millis(Duration::from_millis(200)), Duration::from_millis(200));
        #[cfg(feature = "redis-plain")]
        assert_eq!(millis(Duration::from_nanos(1)), 1);
    }

    #[test]
    fn url_durations_are_parsed() {
        for (text, millis) in [
            ("500ms", 500),
            ("30s", 30_000),
            ("5m", 300_000),
            ("2h", 7_200_000),
            ("0s", 0),
            ("1h30m", 5_400_000),
            ("250us", 1),
        ] {
            assert_eq!(
                parse_duration_parameter("ttl", text).unwrap(),
                Duration::from_millis(millis),
                "{text}"
            );
        }
        for text in ["", "5", "s", "-5s", "1.5s", "5 s", "99999999999999999999s", "9999999999999999d"] {
            let error = parse_duration_parameter("ttl", text).unwrap_err();
            assert!(
                error.kind() == ErrorKind::Invalid && error.to_string().contains("write 500ms"),
                "{error}"
            );
        }
    }

    #[test]
    fn arithmetic_saturates() {
        let late = Moment::from_nanos(u64::MAX - 5);
        assert_eq!(late + Duration::MAX, Moment::from_nanos(u64::MAX));
        assert_eq!(Moment::from_nanos(5) - Duration::from_secs(1), Moment::from_nanos(0));
        assert_eq!(Moment::from_nanos(5).since(late), Duration::ZERO);
    }

    #[test]
    fn a_handoff_lasts_at_most_three_refresh_intervals() {
        assert_eq!(handoff_ttl(Duration::from_secs(30)), Duration::from_secs(3));
        assert!(handoff_ttl(Duration::from_millis(300)) <= Duration::from_millis(300));
    }
}
