//! The time zone of a schedule, by its IANA name, which the store keeps with each job.

use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp};
use tenure::internals::CronSchedule;

const UTC: &str = "UTC";
const LOCAL_FILE: &str = "/etc/localtime";
const YEAR: SignedDuration = SignedDuration::from_hours(366 * 24);

pub(super) fn validated(name: &str) -> Result<String, String> {
    if name.is_empty() || name.contains(char::is_whitespace) {
        return Err(
            "CRON_TZ must be alone on its line, and name a time zone such as Europe/Berlin".to_owned()
        );
    }
    CronSchedule::parse(&format!("@daily {name}")).map(|_| name.to_owned()).map_err(|error| error.to_string())
}

/// Returns the primary name of the zone with which the description of a schedule ends.
pub(super) fn of_schedule(description: &str) -> Option<String> {
    let zone = TimeZoneDatabase::bundled().get(description.rsplit(' ').next()?).ok()?;
    zone.primary_iana_name().map(str::to_owned)
}

/// Returns whether a value of `TZ` names this zone.
pub(super) fn are_same(setting: &str, name: &str) -> bool {
    of_schedule(setting.trim_start_matches(':')) == of_schedule(name)
}

/// Returns the zone that `TZ` or `/etc/localtime` selects. A guess could shift every job by hours, so there is none.
pub(super) fn of_machine() -> Result<String, String> {
    let is_configured = std::env::var_os("TZ").is_some() || std::fs::symlink_metadata(LOCAL_FILE).is_ok();
    let name = match TimeZone::try_system() {
        Ok(zone) => zone.iana_name().or_else(|| is_utc(&zone).then_some(UTC)).map(str::to_owned),
        // Small images have no zone, which means UTC to the C library too.
        Err(_) => (!is_configured).then(|| UTC.to_owned()),
    };
    name.and_then(|name| validated(&name).ok()).ok_or_else(|| {
        "neither TZ nor /etc/localtime gives this machine's time zone a known name; set CRON_TZ above this job".to_owned()
    })
}

/// Returns an error message if the machine's zone file differs from the bundled rules of its `name` within the coming
/// year. A mount over a link replaces the link's target, and keeps its name.
pub(super) fn mismatch(name: &str) -> Option<String> {
    let setting = std::env::var("TZ").unwrap_or_else(|_| LOCAL_FILE.to_owned());
    let file = Some(setting.trim_start_matches(':')).filter(|file| file.starts_with('/'))?;
    let actual = TimeZone::tzif(name, &std::fs::read(file).ok()?).ok()?;
    let named = TimeZoneDatabase::bundled().get(name).ok()?;
    let now = Timestamp::now();
    let changes = [&actual, &named].into_iter().flat_map(|zone| {
        zone.following(now)
            .map(|change| change.timestamp())
            .take_while(|time| time.duration_since(now) < YEAR)
    });
    let differs = changes.chain([now]).any(|time| actual.to_offset(time) != named.to_offset(time));
    differs.then(|| {
        format!(
            "the schedule is in {name}, but {file} contains another time zone than it names; set CRON_TZ above this job"
        )
    })
}

fn is_utc(zone: &TimeZone) -> bool {
    let now = Timestamp::now();
    zone.to_offset(now).is_zero() && zone.following(now).next().is_none()
}
