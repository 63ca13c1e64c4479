//! The time zone of a schedule, by its IANA name, which the store keeps with each job.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use tenure::CronSchedule;

const UTC: &str = "UTC";

pub(super) fn validated(name: &str) -> Result<String, String> {
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err(
            "CRON_TZ must be alone on its line, and name a time zone such as Europe/Berlin".to_owned()
        );
    }
    CronSchedule::parse(&format!("@daily {name}")).map(|_| name.to_owned()).map_err(|error| error.to_string())
}

/// Returns the zone that `TZ` or `/etc/localtime` selects. A guess could shift every job by hours, so there is none.
pub(super) fn of_machine() -> Result<String, String> {
    let is_configured =
        std::env::var_os("TZ").is_some() || std::fs::symlink_metadata("/etc/localtime").is_ok();
    let name = match TimeZone::try_system() {
        Ok(zone) => zone.iana_name().or_else(|| is_utc(&zone).then_some(UTC)).map(str::to_owned),
        // Small images have no zone, which means UTC to the C library too.
        Err(_) => (!is_configured).then(|| UTC.to_owned()),
    };
    name.and_then(|name| validated(&name).ok()).ok_or_else(|| {
        "neither TZ nor /etc/localtime gives this machine's time zone a known name; set CRON_TZ above this job".to_owned()
    })
}

fn is_utc(zone: &TimeZone) -> bool {
    let now = Timestamp::now();
    zone.to_offset(now).is_zero() && zone.following(now).next().is_none()
}
