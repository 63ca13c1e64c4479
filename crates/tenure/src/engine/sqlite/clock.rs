//! The clocks behind the times in the database.
//!
//! Expiry times use the machine's boot clock, so they are valid only within one boot. The wall clock never decides
//! expiry.

use std::sync::Arc;

use crate::base::background::Background;
use crate::base::error::Result;
use crate::base::platform;
use crate::base::time::since_1970;

/// The ID of one boot of the machine. Locks from any other boot have ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Boot(pub(super) Arc<str>);

impl Boot {
    /// Reads the ID of the current boot.
    pub(super) fn current() -> Result<Boot> {
        Ok(Boot(platform::boot_id()?.into()))
    }
}

/// The machine's monotonic clock in nanoseconds, which keeps running during suspend. The offset of a time namespace is
/// subtracted, so that all clients agree on the time.
#[derive(Clone, Debug)]
pub(super) struct StoreClock {
    background: Background,
    offset: i64,
}

impl StoreClock {
    pub(super) fn new(background: &Background) -> StoreClock {
        StoreClock { background: background.clone(), offset: platform::clock_offset() }
    }

    pub(super) fn now(&self) -> i64 {
        let now = i64::try_from(self.background.now().as_nanos()).unwrap_or(i64::MAX);
        now.saturating_sub(self.offset)
    }
}

/// Returns the wall clock in microseconds since the Unix epoch. It is the lower bound for new fencing tokens, so that
/// tokens keep increasing even if the file is deleted.
pub(super) fn wall_micros() -> u64 {
    u64::try_from(since_1970().as_micros()).unwrap_or(0)
}
