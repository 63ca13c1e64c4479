//! Checks the store's clock, which counts whole seconds. The replies may come from several servers.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures_util::future::try_join_all;
use tenure::Result;

use super::records::Records;
use crate::commands::doctor::check::Check;
use crate::commands::doctor::clock::MAX_OFFSET;
use crate::commands::doctor::finding::{Finding, Level};

/// The number of readings. They are concurrent, so that a load balancer can send them to different servers.
const READINGS: usize = 16;

/// The bounds of how far one reply's clock was ahead of this machine's, in seconds.
#[derive(Clone, Copy)]
struct Offset {
    least: f64,
    most: f64,
}

/// `skew` is by how much the engine allows the store's clocks to differ, or `None` if expiry does not depend on them.
pub(super) async fn check(records: &Records<'_>, name: &str, skew: Option<Duration>) -> Result<Finding> {
    let tick = records.store.profile().tick;
    // The wall clock is read only once, so that a step of it cannot be taken for a difference between the servers.
    let wall_clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let begun = Instant::now();
    let now = || (wall_clock + begun.elapsed()).as_secs_f64();
    let read = |_| async move {
        let sent = now();
        let time = records.read(name).await?.time;
        Ok::<_, tenure::Error>(Offset {
            least: time.as_secs_f64() - now(),
            most: (time + tick).as_secs_f64() - sent,
        })
    };
    Ok(judge(&try_join_all((0..READINGS).map(read)).await?, skew))
}

fn judge(offsets: &[Offset], skew: Option<Duration>) -> Finding {
    // Some clock is at least `ahead` ahead of this machine's, and some clock is at least `behind` behind it.
    let ahead = offsets.iter().map(|offset| offset.least).fold(f64::MIN, f64::max);
    let behind = offsets.iter().map(|offset| -offset.most).fold(f64::MIN, f64::max);
    let spread = ahead + behind;
    if spread > 0.0 {
        let level =
            if skew.is_some_and(|skew| spread > skew.as_secs_f64()) { Level::Error } else { Level::Warning };
        return level.finding(
            Check::Clock,
            format!("the store's clocks differ from each other by at least {spread:.1} s"),
            "If they differ by more than the URL's skew, a held lock can be granted again.",
            "Synchronize the servers, and any proxy in front of them, with NTP. Until then, raise skew in the URL.",
        );
    }
    let found = match (ahead, behind) {
        (1.0.., _) => format!("the store's clock is at least {:.0} s ahead of this machine's", ahead.floor()),
        (_, 1.0..) => format!("the store's clock is at least {:.0} s behind this machine's", behind.floor()),
        _ => "the store's clock shows the same time as this machine's".to_owned(),
    };
    Level::Warning
        .finding(
            Check::Clock,
            found,
            "The offset does not affect expiry, but locks expire early if the store's clock is later stepped forward.",
            "Synchronize both clocks with NTP. Correct the store's clock while no lock is held.",
        )
        .unless(ahead.max(behind) <= MAX_OFFSET.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_are_compared_with_each_other_and_with_this_machine() {
        let ten_seconds = Some(Duration::from_secs(10));
        for (clocks, skew, level, found) in [
            ([-0.9, -0.1], ten_seconds, Level::Ok, "the same time"),
            ([3.0, 3.5], ten_seconds, Level::Ok, "3 s ahead"),
            ([-60.5, -60.5], ten_seconds, Level::Warning, "59 s behind"),
            ([0.0, 5.0], ten_seconds, Level::Warning, "by at least 4.0 s"),
            ([0.0, 40.0], ten_seconds, Level::Error, "by at least 39.0 s"),
            ([0.0, 40.0], None, Level::Warning, "by at least 39.0 s"),
        ] {
            let finding = judge(&clocks.map(|least| Offset { least, most: least + 1.0 }), skew);
            assert!(finding.level == level && finding.found.contains(found), "{clocks:?}: {finding:?}");
        }
    }
}
