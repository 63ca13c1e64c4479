//! Measures the store's latency, and derives the shortest safe TTL from it.

use std::time::{Duration, Instant};

use tenure::{Error, ErrorKind, Tenure};

use super::check::Check;
use super::finding::{Finding, Level};
use crate::output::latency::Latencies;

/// How long the measurement takes.
const MEASUREMENT_TIME: Duration = Duration::from_secs(2);
/// The TTL must be this many times the p99 latency, so that a renewal can be retried often before the lease expires.
const P99_FACTOR: u32 = 30;
/// The TTL must also be this many times the maximum latency, because a store that stalled once may stall for longer.
const MAX_LATENCY_FACTOR: u32 = 3;

/// The latency of one request, measured by acquiring and releasing a lock.
pub(super) struct Latency {
    pub(super) p50: Duration,
    pub(super) p99: Duration,
    pub(super) max: Duration,
    /// The shortest TTL that is safe at these latencies.
    pub(super) shortest_ttl: Duration,
}

/// Acquires and releases one lock repeatedly. A missing permission or a store that rejects writes becomes a finding.
pub(super) async fn measure(
    tenure: &Tenure,
    key: &str,
    findings: &mut Vec<Finding>,
) -> Result<Latency, Error> {
    let lock = tenure.mutex(key);
    let mut times = Latencies::default();
    let begun = Instant::now();
    while begun.elapsed() < MEASUREMENT_TIME {
        let sent = Instant::now();
        let lease = match lock.try_acquire().await {
            Ok(Some(lease)) => lease,
            // No other client knows the key, so the lock is left over from a request whose reply was lost.
            Ok(None) => continue,
            Err(error) if error.kind() == ErrorKind::Denied => {
                findings.push(missing_permission(&error));
                break;
            }
            // The finding about the missing key explains this failure.
            Err(error)
                if error.is_schema_missing() && findings.iter().any(|found| found.repair.is_some()) =>
            {
                break;
            }
            Err(error) if error.kind() == ErrorKind::Unsupported && !error.is_schema_missing() => {
                findings.push(Level::Error.finding(
                    Check::Locking,
                    error,
                    "Clients acquire no lock on this store.",
                    "Follow the advice in the message.",
                ));
                break;
            }
            Err(error) if rejects_only_writes(tenure, key, &error).await => {
                findings.push(Level::Error.finding(
                    Check::Locking,
                    error,
                    "The store serves reads but grants no lock, for example because its memory or quota \
                     is exhausted, or a replica is missing.",
                    "Fix the cause that the message and the other findings name.",
                ));
                break;
            }
            Err(error) => return Err(error),
        };
        times.record(sent.elapsed());
        let sent = Instant::now();
        match lease.release().await {
            Ok(_) => times.record(sent.elapsed()),
            // Some stores have separate permissions for creating a lock and for changing it.
            Err(error) if error.kind() == ErrorKind::Denied => {
                findings.push(missing_permission(&error));
                break;
            }
            Err(error) => return Err(error),
        }
    }
    let [p50, p99, max] = times.quantiles();
    let needed = (p99 * P99_FACTOR).max(max * MAX_LATENCY_FACTOR);
    let shortest_ttl = rounded_up(needed.max(tenure.guarantees().shortest_term));
    Ok(Latency { p50, p99, max, shortest_ttl })
}

fn missing_permission(error: &Error) -> Finding {
    Level::Error.finding(
        Check::Permissions,
        error,
        "This user can connect, but may not use the lock with which doctor measures latency.",
        "Grant the permission that the error names, also for keys that begin with tenure-doctor/.",
    )
}

/// Whether an acquisition failed although the store can be read. The report is most useful then, so doctor continues.
async fn rejects_only_writes(tenure: &Tenure, key: &str, error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Full) && tenure.inspect(key).await.is_ok()
}

/// Rounds up to tenths of a second, or to whole seconds above ten seconds.
fn rounded_up(ttl: Duration) -> Duration {
    let step: u128 = if ttl > Duration::from_secs(10) { 1000 } else { 100 };
    let steps = ttl.as_micros().div_ceil(step * 1000) * step;
    Duration::from_millis(u64::try_from(steps).unwrap_or(u64::MAX))
}

impl Latency {
    /// Checks whether a TTL is long enough. Returns `None` if nothing was measured.
    pub(super) fn check_ttl(&self, ttl: Duration) -> Option<Finding> {
        if self.max.is_zero() {
            return None;
        }
        let found = format!(
            "request latency is {:.1?} at p50, {:.1?} at p99 and {:.1?} at most; the TTL is {ttl:?}",
            self.p50, self.p99, self.max
        );
        Some(if ttl < self.shortest_ttl {
            Level::Error.finding(
                Check::Ttl,
                format!("{found}, but should be at least {:?}", self.shortest_ttl),
                "Leases will be lost even without any failure.",
                "Use a longer TTL (ttl= in the URL, --ttl or .ttl()), or find out why the store stalls.",
            )
        } else {
            Finding::ok(Check::Ttl, format!("{found}, and could be as short as {:?}", self.shortest_ttl))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ttl_is_checked_against_the_measured_latency() {
        let ms = Duration::from_millis;
        let latency = Latency { p50: ms(1), p99: ms(20), max: ms(210), shortest_ttl: rounded_up(ms(630)) };
        assert_eq!(latency.shortest_ttl, ms(700));
        let level_of = |ttl| latency.check_ttl(ttl).unwrap().level;
        assert_eq!((level_of(ms(600)), level_of(ms(700))), (Level::Error, Level::Ok));
        assert_eq!((rounded_up(ms(10_001)), rounded_up(ms(100))), (ms(11_000), ms(100)));
    }
}
