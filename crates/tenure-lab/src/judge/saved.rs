//! Saves and loads histories, with one line of JSON per event or annotation.
//!
//! A file contains the events of tasks, but not the requests between clients and engines. The format is at version 1,
//! and other programs may read it.

use std::time::Duration;

use serde_json::{Value, json};
use tenure::Key;
use tenure::engine::{Mode, Moment, Owner, Released};

use super::{Annotation, Event, History, Outcome, What};

/// Encodes an event as a line without a newline. Returns `None` for a kind of event that is not saved.
#[must_use]
pub fn line(event: &Event) -> Option<String> {
    let (name, fields) = encode_event(&event.what)?;
    let mut all = json!({"v": 1, "at_ns": event.at.as_nanos(), "client": event.client});
    if let Some(key) = &event.key {
        all["key"] = json!(key.as_str());
    }
    all["what"] = json!(name);
    all.as_object_mut()?.extend(fields.as_object()?.clone());
    Some(all.to_string())
}

/// Encodes an annotation as a line without a newline.
#[must_use]
pub fn annotation_line(annotation: &Annotation) -> String {
    let fields = match annotation {
        Annotation::Job { attempt, tick, retry_failed } => {
            json!({"v": 1, "what": "job", "attempt": attempt, "tick": tick, "retry_failed": retry_failed})
        }
        Annotation::JobSucceeded { attempt } => json!({"v": 1, "what": "job succeeded", "attempt": attempt}),
        Annotation::PermanentError { attempt } => {
            json!({"v": 1, "what": "permanent error", "attempt": attempt})
        }
        Annotation::Slack { allowed } => {
            json!({"v": 1, "what": "slack", "allowed_ms": u64::try_from(allowed.as_millis()).unwrap_or(u64::MAX)})
        }
        Annotation::Stalled { client, from, until } => {
            json!({"v": 1, "what": "stalled", "client": client, "at_ns": from.as_nanos(), "until_ns": until.as_nanos()})
        }
        Annotation::ReplicationStopped { at, why } => {
            json!({"v": 1, "what": "replication stopped", "at_ns": at.as_nanos(), "why": why})
        }
    };
    fields.to_string()
}

/// Encodes a history as the lines that [`read`] accepts.
pub fn lines(history: &History) -> impl Iterator<Item = String> {
    history.events().iter().filter_map(line).chain(history.annotations().iter().map(annotation_line))
}

fn encode_event(what: &What) -> Option<(&'static str, Value)> {
    Some(match what {
        What::AcquireBegins { attempt, mode } => {
            ("asks", json!({"attempt": attempt, "mode": encode_mode(*mode)}))
        }
        What::Acquired { attempt, lease, owner, token, valid_until } => (
            "acquired",
            json!({
                "attempt": attempt, "lease": lease, "owner": owner.to_string(), "token": token.to_string(),
                "valid_until_ns": valid_until.as_nanos(),
            }),
        ),
        What::AcquireEnds { attempt, outcome } => {
            let (outcome, why) = match outcome {
                Outcome::Busy => ("busy", None),
                Outcome::TimedOut => ("timed out", None),
                Outcome::Cancelled => ("cancelled", None),
                Outcome::Failed(why) => ("failed", Some(why)),
                Outcome::Unknown(why) => ("unknown", Some(why)),
            };
            ("not acquired", json!({"attempt": attempt, "outcome": outcome, "why": why}))
        }
        What::Stated { lease, valid_until } => {
            ("valid", json!({"lease": lease, "valid_until_ns": valid_until.as_nanos()}))
        }
        What::ToldLost { lease } => ("told lost", json!({"lease": lease})),
        What::ReleaseBegins { lease } => ("gives back", json!({"lease": lease})),
        What::ReleaseEnds { lease, answer } => {
            let answer = answer.map(|answer| answer == Released::Released);
            ("gave back", json!({"lease": lease, "was_held": answer}))
        }
        What::Enters { lease, token } => ("enters", json!({"lease": lease, "token": token.to_string()})),
        What::Entered { lease, value } => ("entered", json!({"lease": lease, "value": value})),
        What::Writes { lease, token, value } => {
            ("writes", json!({"lease": lease, "token": token.to_string(), "value": value}))
        }
        What::Written { lease, accepted } => ("written", json!({"lease": lease, "accepted": accepted})),
        What::Wrote { lease, token, accepted } => {
            ("wrote", json!({"lease": lease, "token": token.to_string(), "accepted": accepted}))
        }
        What::Died => ("died", json!({})),
        What::StandsStill => ("stands still", json!({})),
        What::GoesOn => ("goes on", json!({})),
        What::Fault(why) => ("fault", json!({"why": why})),
        What::Calm => ("calm", json!({})),
        What::End { holders, waiters, listeners } => {
            ("end", json!({"holders": holders, "waiters": waiters, "listeners": listeners}))
        }
        _ => return None,
    })
}

/// Encodes a mode: `x` is exclusive, `s` is shared, and `2/5` is two permits out of five.
fn encode_mode(mode: Mode) -> String {
    match mode {
        Mode::Exclusive => "x".to_owned(),
        Mode::Shared => "s".to_owned(),
        Mode::Permits { take, of } => format!("{take}/{of}"),
    }
}

/// Decodes the lines of one or more processes of a machine, and sorts their events by time.
///
/// # Errors
/// The number of the first invalid line, and the reason. The caller must omit a process's last line if it is
/// truncated.
pub fn read<'a>(lines: impl IntoIterator<Item = &'a str>) -> Result<History, String> {
    read_stream(lines)
}

/// Like [`read`], for lines that are produced one at a time. It stops at the first invalid line.
///
/// # Errors
/// As for [`read`].
pub fn read_stream(lines: impl IntoIterator<Item: AsRef<str>>) -> Result<History, String> {
    let mut events = Vec::new();
    let mut annotations = Vec::new();
    for (number, line) in lines.into_iter().enumerate().filter(|(_, line)| !line.as_ref().is_empty()) {
        let fields: Value =
            serde_json::from_str(line.as_ref()).map_err(|error| format!("line {}: {error}", number + 1))?;
        if let Some(annotation) = annotation(&fields) {
            annotations.push(annotation);
            continue;
        }
        let event = event(&fields).ok_or_else(|| format!("line {}: no event of version 1", number + 1))?;
        events.push(event);
    }
    // The sort is stable, so the events of one process stay in order even if their times are equal.
    events.sort_by_key(|event: &Event| event.at);
    Ok(History::new(events).annotated(annotations))
}

fn annotation(fields: &Value) -> Option<Annotation> {
    if fields["v"] != 1 {
        return None;
    }
    let number = |name: &str| fields[name].as_u64();
    Some(match fields["what"].as_str()? {
        "job" => Annotation::Job {
            attempt: number("attempt")?,
            tick: number("tick")?,
            retry_failed: fields["retry_failed"].as_bool()?,
        },
        "job succeeded" => Annotation::JobSucceeded { attempt: number("attempt")? },
        "permanent error" => Annotation::PermanentError { attempt: number("attempt")? },
        "slack" => Annotation::Slack { allowed: Duration::from_millis(number("allowed_ms")?) },
        "stalled" => Annotation::Stalled {
            client: number("client")?.try_into().ok()?,
            from: Moment::from_nanos(number("at_ns")?),
            until: Moment::from_nanos(number("until_ns")?),
        },
        "replication stopped" => Annotation::ReplicationStopped {
            at: Moment::from_nanos(number("at_ns")?),
            why: fields["why"].as_str()?.to_owned(),
        },
        _ => return None,
    })
}

fn event(fields: &Value) -> Option<Event> {
    if fields["v"] != 1 {
        return None;
    }
    let number = |name: &str| fields[name].as_u64();
    let moment = |name: &str| number(name).map(Moment::from_nanos);
    let token = || fields["token"].as_str()?.parse().ok();
    let count = |name: &str| usize::try_from(fields[name].as_u64()?).ok();
    let what = match fields["what"].as_str()? {
        "asks" => What::AcquireBegins { attempt: number("attempt")?, mode: mode(fields["mode"].as_str()?)? },
        "acquired" => What::Acquired {
            attempt: number("attempt")?,
            lease: number("lease")?,
            owner: fields["owner"].as_str()?.parse::<Owner>().ok()?,
            token: token()?,
            valid_until: moment("valid_until_ns")?,
        },
        "not acquired" => {
            let why = || fields["why"].as_str().unwrap_or_default().to_owned();
            let outcome = match fields["outcome"].as_str()? {
                "busy" => Outcome::Busy,
                "timed out" => Outcome::TimedOut,
                "cancelled" => Outcome::Cancelled,
                "failed" => Outcome::Failed(why()),
                "unknown" => Outcome::Unknown(why()),
                _ => return None,
            };
            What::AcquireEnds { attempt: number("attempt")?, outcome }
        }
        "valid" => What::Stated { lease: number("lease")?, valid_until: moment("valid_until_ns")? },
        "told lost" => What::ToldLost { lease: number("lease")? },
        "gives back" => What::ReleaseBegins { lease: number("lease")? },
        "gave back" => {
            let answer = fields["was_held"].as_bool();
            let answer = answer.map(|held| if held { Released::Released } else { Released::WasLost });
            What::ReleaseEnds { lease: number("lease")?, answer }
        }
        "enters" => What::Enters { lease: number("lease")?, token: token()? },
        "entered" => What::Entered { lease: number("lease")?, value: number("value") },
        "writes" => What::Writes { lease: number("lease")?, token: token()?, value: number("value")? },
        "written" => What::Written { lease: number("lease")?, accepted: fields["accepted"].as_bool()? },
        "wrote" => {
            What::Wrote { lease: number("lease")?, token: token()?, accepted: fields["accepted"].as_bool()? }
        }
        "died" => What::Died,
        "stands still" => What::StandsStill,
        "goes on" => What::GoesOn,
        "fault" => What::Fault(fields["why"].as_str()?.to_owned()),
        "calm" => What::Calm,
        "end" => What::End {
            holders: count("holders")?,
            waiters: count("waiters")?,
            listeners: count("listeners")?,
        },
        _ => return None,
    };
    let key = match &fields["key"] {
        Value::String(key) => Some(Key::new(key).ok()?),
        _ => None,
    };
    Some(Event { at: moment("at_ns")?, client: u32::try_from(number("client")?).ok()?, key, what })
}

fn mode(text: &str) -> Option<Mode> {
    match text {
        "x" => Some(Mode::Exclusive),
        "s" => Some(Mode::Shared),
        permits => {
            let (take, of) = permits.split_once('/')?;
            Some(Mode::Permits { take: take.parse().ok()?, of: of.parse().ok()? })
        }
    }
}
