//! The time zone of a daily or cron schedule.

use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::base::error::{Error, ErrorKind, Result};

/// The start of 2100, when every zone follows its present rules. No clock is needed to find them.
const DISTANT_FUTURE: Timestamp = Timestamp::constant(4_102_444_800, 0);

/// A zone of the bundled database, so that all callers of a job have the same rules.
#[derive(Clone, Debug)]
pub(crate) struct Zone {
    rules: TimeZone,
    /// The zone's primary IANA name.
    name: String,
    /// Whether the schedule names no zone.
    pub(super) is_default: bool,
}

/// Returns the offsets from UTC, in seconds, that this machine's time zone has in the course of a year.
pub(super) fn offsets_of_machine() -> Vec<i32> {
    let zone = TimeZone::system();
    let changed = zone.following(DISTANT_FUTURE).take(1).map(|change| change.offset());
    changed.chain([zone.to_offset(DISTANT_FUTURE)]).map(|offset| offset.seconds()).collect()
}

impl Zone {
    /// Reads the text that follows a schedule. The default is UTC.
    pub(super) fn of_schedule(name: &str) -> Result<Zone> {
        if name.is_empty() { Ok(Zone { is_default: true, ..Zone::named("UTC")? }) } else { Zone::named(name) }
    }

    pub(crate) fn named(name: &str) -> Result<Zone> {
        let unknown = || {
            Error::new(ErrorKind::Invalid, format!("there is no time zone \"{}\"", name.escape_debug()))
                .advice("use an IANA name, such as Europe/Berlin")
        };
        let rules = TimeZoneDatabase::bundled().get(name.trim()).map_err(|_| unknown())?;
        let name = rules.primary_iana_name().ok_or_else(unknown)?.to_owned();
        Ok(Zone { rules, name, is_default: false })
    }

    pub(crate) fn rules(&self) -> &TimeZone {
        &self.rules
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Returns whether a stored name stands for this zone. It may since have been replaced by another name.
    pub(crate) fn has_name(&self, stored: &str) -> bool {
        stored == self.name || Zone::named(stored).is_ok_and(|zone| zone.name == self.name)
    }

    /// Rejects a last run that was scheduled in another time zone.
    pub(crate) fn check(&self, stored: &str) -> Result<()> {
        if self.has_name(stored) {
            return Ok(());
        }
        let what = format!("the days of this job are counted in the time zone {stored}, not {}", self.name);
        let advice = "name that zone, or allow the change once with --change-tz (change_zone in Rust)";
        Err(Error::new(ErrorKind::Invalid, what).advice(advice))
    }
}
