//! The details of a run record: `;name=value` pairs after its host.
//!
//! Released versions reject an additional field, but take any text for a host. They find an expiry only at the end of
//! that text, so `keep` comes last. A reader ignores the pairs that it does not know or cannot parse.
//!
//! | Name | Value |
//! | --- | --- |
//! | `owner`, `write` | The owner that wrote the record, and the number of that write, in ten digits. Stores search for both together, so they are adjacent. |
//! | `by` | `tick`, if the caller has named the tick. Such a name can look like the tick of a daily job. |
//! | `every` | The period of a periodic job |
//! | `cron` | The job's cron expression. Its time zone is in the tick. |
//! | `slack` | The slack, unless it is the default |
//! | `exit`, `cause` | How the run ended |
//! | `ran` | The run's duration, if the record was written again later |
//! | `success` | How long before this run's start the last successful run ended |
//! | `start` | The run's start by the store's clock, unless the job has named ticks |
//! | `served` | The latest scheduled time that a run has served, in Unix seconds |
//! | `failures` | The number of consecutive failures before this run |
//! | `attempt` | The number of this attempt for its tick, period or scheduled time, if the job limits its retries |
//! | `back` | `1`, if the run was handed back. Its state is then `failed`. |
//! | `repeat` | `1`, if the run was forced after its tick or scheduled time had succeeded |
//! | `died` | The owner that began a run that never recorded its end, if another owner has written the record again |
//! | `next` | The [`Registration`] of a job that catches up, as `due,catch_up,schedule` |
//! | `keep` | How long after its write the record expires |
//!
//! Durations are in milliseconds. Text is percent-encoded.

use std::fmt;
use std::time::Duration;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::base::key::Owner;

const RESERVED: &AsciiSet = &CONTROLS.add(b' ').add(b';').add(b'=').add(b'%');

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Details {
    pub(super) owner: Option<Owner>,
    pub(super) write: Option<u32>,
    pub(crate) has_named_tick: bool,
    pub(crate) every: Option<Duration>,
    pub(crate) cron: Option<String>,
    pub(crate) slack: Option<Duration>,
    pub(crate) exit_status: Option<u8>,
    pub(crate) cause: Option<String>,
    pub(super) ran: Option<Duration>,
    pub(crate) success: Option<Duration>,
    pub(crate) start: Option<Duration>,
    pub(crate) served: Option<i64>,
    pub(crate) failures: u32,
    pub(crate) attempt: Option<u32>,
    pub(crate) is_handed_back: bool,
    pub(crate) is_repeat: bool,
    pub(super) died: Option<Owner>,
    pub(crate) registration: Option<Registration>,
    pub(crate) keep: Option<Duration>,
}

/// The schedule that is in force for a job that catches up. It may be newer than the last run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Registration {
    /// The first scheduled time that awaits a run, in Unix seconds.
    pub(crate) due: i64,
    pub(crate) catch_up: Duration,
    /// The time of day or the cron expression, followed by the time zone.
    pub(crate) schedule: String,
}

impl Registration {
    /// Compares the settings as they are stored, in whole milliseconds.
    #[cfg(feature = "daily")]
    pub(crate) fn has_settings_of(&self, other: &Registration) -> bool {
        self.schedule == other.schedule && millis(self.catch_up) == millis(other.catch_up)
    }

    fn parse(text: &str) -> Option<Registration> {
        let mut fields = text.splitn(3, ',');
        Some(Registration {
            due: fields.next()?.parse().ok()?,
            catch_up: Duration::from_millis(fields.next()?.parse().ok()?),
            schedule: fields.next()?.to_owned(),
        })
    }
}

impl Details {
    /// Parses the text that follows the host.
    pub(super) fn parse(pairs: &str) -> Details {
        let mut details = Details::default();
        for (name, value) in pairs.split(';').filter_map(|pair| pair.split_once('=')) {
            let duration = || value.parse().ok().map(Duration::from_millis);
            let text = || Some(percent_decode_str(value).decode_utf8_lossy().into_owned());
            // The code in the stores also accepts an expiry only as the last pair.
            details.keep = None;
            match name {
                "owner" => details.owner = value.parse().ok(),
                "write" => details.write = value.parse().ok(),
                "by" => details.has_named_tick = value == "tick",
                "every" => details.every = duration(),
                "cron" => details.cron = text(),
                "slack" => details.slack = duration(),
                "exit" => details.exit_status = value.parse().ok(),
                "cause" => details.cause = text(),
                "ran" => details.ran = duration(),
                "success" => details.success = duration(),
                "start" => details.start = duration(),
                "served" => details.served = value.parse().ok(),
                "failures" => details.failures = value.parse().unwrap_or(0),
                "attempt" => details.attempt = value.parse().ok(),
                "back" => details.is_handed_back = value == "1",
                "repeat" => details.is_repeat = value == "1",
                "died" => details.died = value.parse().ok(),
                "next" => details.registration = text().as_deref().and_then(Registration::parse),
                "keep" => details.keep = duration(),
                _ => {}
            }
        }
        details
    }
}

impl fmt::Display for Details {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let encoded = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
        let registration = |Registration { due, catch_up, schedule }: &Registration| {
            format!("{due},{},{}", millis(*catch_up), encoded(schedule))
        };
        let pairs = [
            ("owner", self.owner.map(|owner| owner.to_string())),
            ("write", self.write.map(|number| format!("{number:010}"))),
            ("by", self.has_named_tick.then(|| "tick".to_owned())),
            ("every", self.every.map(millis)),
            ("cron", self.cron.as_deref().map(encoded)),
            ("slack", self.slack.map(millis)),
            ("exit", self.exit_status.map(|status| status.to_string())),
            ("cause", self.cause.as_deref().map(encoded)),
            ("ran", self.ran.map(millis)),
            ("success", self.success.map(millis)),
            ("start", self.start.map(|start| start.as_millis().to_string())),
            ("served", self.served.map(|time| time.to_string())),
            ("failures", (self.failures > 0).then(|| self.failures.to_string())),
            ("attempt", self.attempt.map(|attempt| attempt.to_string())),
            ("back", self.is_handed_back.then(|| "1".to_owned())),
            ("repeat", self.is_repeat.then(|| "1".to_owned())),
            ("died", self.died.map(|owner| owner.to_string())),
            ("next", self.registration.as_ref().map(registration)),
            ("keep", self.keep.map(millis)),
        ];
        for (name, value) in pairs {
            if let Some(value) = value {
                write!(f, ";{name}={value}")?;
            }
        }
        Ok(())
    }
}

/// Rounding up keeps a record from expiring early.
fn millis(duration: Duration) -> String {
    u64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX).to_string()
}
