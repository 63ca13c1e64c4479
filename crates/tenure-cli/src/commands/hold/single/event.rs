//! The events of a single lock, one per line.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::commands::hold::lookups::Blocker;
use crate::exit::Failure;
use crate::output::json::{self, EventHeader};
use crate::output::streams;

/// Waits for room in the pipe, then builds and writes the event. Building it last keeps its times current.
pub(super) async fn emit(event: impl FnOnce() -> Event) -> Result<(), Failure> {
    streams::writable().await;
    streams::print(&json::line(&event()))
}

/// Writes the event, or drops it if the pipe is full.
pub(super) fn emit_or_drop(event: &Event) -> Result<(), Failure> {
    streams::print_or_drop(&json::line(event))
}

/// Writes the last event if the pipe has room and a reader. The end of the output implies it.
pub(super) fn emit_last(event: &Event) {
    let _ = emit_or_drop(event);
}

#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(super) enum Event {
    Waiting {
        #[serde(flatten)]
        header: EventHeader,
        #[serde(flatten)]
        blocker: Blocker,
    },
    Granted {
        #[serde(flatten)]
        header: EventHeader,
        token: String,
        raw_token: String,
        owner: String,
        #[serde(rename = "term_ms")]
        ttl_ms: u64,
        valid_ms: u64,
        valid_until_boot_ms: u64,
        /// The slot number, with `--slot`.
        #[serde(skip_serializing_if = "Option::is_none")]
        slot: Option<u32>,
        /// The token of each key, if there are several.
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        tokens: BTreeMap<String, String>,
    },
    Renewed {
        #[serde(flatten)]
        header: EventHeader,
        token: String,
        valid_ms: u64,
        valid_until_boot_ms: u64,
    },
    Lost {
        #[serde(flatten)]
        header: EventHeader,
        token: String,
        cause: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        renewal_error: Option<String>,
    },
    Released {
        #[serde(flatten)]
        header: EventHeader,
        token: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    fn header() -> EventHeader {
        EventHeader { at: "2025-12-01T02:30:05.007Z".to_owned(), key: "k".to_owned(), engine: "redis" }
    }

    #[test]
    fn golden_events() {
        let start = |event| {
            format!(r#"{{"v":1,"event":"{event}","at":"2025-12-01T02:30:05.007Z","key":"k","engine":"redis""#)
        };
        let token = || "9".to_owned();
        let blocker = Blocker {
            host: Some("db-1".to_owned()),
            pid: Some(42),
            since: Some("2025-12-01T02:30:00.000Z".to_owned()),
            ahead: Some(0),
        };
        let raw_token = "1".to_owned();
        let owner = "00".to_owned();
        let table = [
            (
                Event::Waiting { header: header(), blocker },
                "waiting",
                r#","host":"db-1","pid":42,"since":"2025-12-01T02:30:00.000Z","ahead":0}"#,
            ),
            (Event::Waiting { header: header(), blocker: Blocker::default() }, "waiting", "}"),
            (
                Event::Granted {
                    header: header(),
                    token: token(),
                    raw_token,
                    owner,
                    ttl_ms: 30_000,
                    valid_ms: 29_398,
                    valid_until_boot_ms: 86_400_000,
                    slot: Some(3),
                    tokens: [("a".to_owned(), "8".to_owned()), ("k".to_owned(), token())].into(),
                },
                "granted",
                concat!(
                    r#","token":"9","raw_token":"1","owner":"00","term_ms":30000,"valid_ms":29398,"#,
                    r#""valid_until_boot_ms":86400000,"#,
                    r#""slot":3,"tokens":{"a":"8","k":"9"}}"#
                ),
            ),
            (
                Event::Renewed { header: header(), token: token(), valid_ms: 5, valid_until_boot_ms: 6 },
                "renewed",
                r#","token":"9","valid_ms":5,"valid_until_boot_ms":6}"#,
            ),
            (
                Event::Lost { header: header(), token: token(), cause: "taken", renewal_error: None },
                "lost",
                r#","token":"9","cause":"taken"}"#,
            ),
            (Event::Released { header: header(), token: token() }, "released", r#","token":"9"}"#),
        ];
        for (event, name, rest) in table {
            assert_eq!(json::line(&event), start(name) + rest);
        }
    }
}
