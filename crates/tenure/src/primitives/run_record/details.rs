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
//! | `keep` | How long after its write the record expires |
//!
//! Durations are in milliseconds. Text is percent-encoded.

use std::fmt;
use std::time::Duration;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::base::key::Owner;

const RESERVED: &AsciiSet = &CONTROLS.add(b' ').add(b';').add(b'=').add(b'%');

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::primitives) struct Details {
    pub(super) owner: Option<Owner>,
    pub(super) write: Option<u32>,
    pub(in crate::primitives) has_named_tick: bool,
    pub(in crate::primitives) every: Option<Duration>,
    pub(in crate::primitives) cron: Option<String>,
    pub(in crate::primitives) slack: Option<Duration>,
    pub(in crate::primitives) exit_status: Option<u8>,
    pub(in crate::primitives) cause: Option<String>,
    pub(super) ran: Option<Duration>,
    pub(super) success: Option<Duration>,
    pub(in crate::primitives) keep: Option<Duration>,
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
                "keep" => details.keep = duration(),
                _ => {}
            }
        }
        details
    }
}

impl fmt::Display for Details {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Rounding up keeps a record from expiring early.
        let millis = |duration: Duration| duration.as_nanos().div_ceil(1_000_000).to_string();
        let encoded = |text: &str| utf8_percent_encode(text, RESERVED).to_string();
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
