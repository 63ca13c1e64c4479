//! The clocks behind the times in the database.
//!
//! Expiry times use the machine's boot clock, so they are valid only within one boot. The wall clock never decides
//! expiry.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::time::since_1970;

const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// The ID of one boot of the machine. Locks from any other boot have ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Boot(pub(super) Arc<str>);

impl Boot {
    /// Reads the ID of the current boot.
    pub(super) fn current() -> Result<Boot> {
        match std::fs::read_to_string(BOOT_ID) {
            Ok(id) => Ok(Boot(id.trim().into())),
            Err(error) => Err(Error::new(ErrorKind::Unsupported, "the machine's boot ID cannot be read")
                .advice(boot_id_advice(&error))
                .source_error(error)),
        }
    }
}

fn boot_id_advice(error: &io::Error) -> String {
    let remedy = if !Path::new("/proc/self").exists() {
        "mount /proc"
    } else if error.kind() == io::ErrorKind::NotFound {
        "/proc is mounted without /proc/sys, so remove subset=pid from the mount (ProcSubset=pid in a systemd unit)"
    } else {
        "allow this process to read that file"
    };
    format!(
        "SQLite locks need {BOOT_ID} to recognize an earlier boot; {remedy}, or use an engine with a server"
    )
}

/// The machine's `CLOCK_BOOTTIME` in nanoseconds, which keeps running during suspend. The offset of a time namespace is
/// subtracted, so that all clients agree on the time.
#[derive(Clone, Debug)]
pub(super) struct StoreClock {
    background: Background,
    offset: i64,
}

impl StoreClock {
    pub(super) fn new(background: &Background) -> StoreClock {
        let offsets = std::fs::read_to_string("/proc/self/timens_offsets").unwrap_or_default();
        StoreClock { background: background.clone(), offset: boottime_offset(&offsets) }
    }

    pub(super) fn now(&self) -> i64 {
        let now = i64::try_from(self.background.now().as_nanos()).unwrap_or(i64::MAX);
        now.saturating_sub(self.offset)
    }
}

fn boottime_offset(offsets: &str) -> i64 {
    let line = offsets.lines().find_map(|line| line.strip_prefix("boottime"));
    let mut numbers =
        line.unwrap_or_default().split_whitespace().map(|word| word.parse::<i64>().unwrap_or(0));
    let seconds = numbers.next().unwrap_or(0);
    let nanos = numbers.next().unwrap_or(0);
    seconds.saturating_mul(1_000_000_000).saturating_add(nanos)
}

/// Returns the wall clock in microseconds since the Unix epoch. It is the lower bound for new fencing tokens, so that
/// tokens keep increasing even if the file is deleted.
pub(super) fn wall_micros() -> u64 {
    u64::try_from(since_1970().as_micros()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_offset_of_a_time_namespace_is_read() {
        assert_eq!(boottime_offset("monotonic           0         0\nboottime            0         0\n"), 0);
        assert_eq!(boottime_offset("monotonic  1 2\nboottime  -5  7\n"), -5_000_000_000 + 7);
        assert_eq!(boottime_offset(""), 0);
    }
}
