//! Formats the parts of a lock holder: its identity, its value, its mode and its lifetime.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use tenure::Guarantees;
use tenure::engine::{Ends, Holder, Mode};

use crate::output::names::{escape_controls, quoted};

/// An engine whose locks end with their process extends them by 30 days at each renewal. It does not record that a
/// lock was renewed, so a remaining time above this threshold is the only sign of that.
const UNTIL_EXIT_THRESHOLD: Duration = Duration::from_secs(29 * 86_400);

/// Longer values are truncated in messages.
const MAX_REASON_CHARS: usize = 200;

/// The holder's host name and process id, if it recorded them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Host {
    pub(crate) host: Option<String>,
    pub(crate) pid: Option<u32>,
}

impl Host {
    /// Parses an identity, which engines report as `pid@host`.
    pub(crate) fn parse(identity: Option<&str>) -> Host {
        let Some(identity) = identity else { return Host::default() };
        let parts = identity.split_once('@').and_then(|(pid, host)| Some((pid.parse().ok()?, host)));
        match parts {
            Some((pid, host)) => Host { host: Some(host.to_owned()), pid: Some(pid) },
            None => Host { host: Some(identity.to_owned()), pid: None },
        }
    }

    /// A description for messages, such as "process 42 on db-1".
    pub(crate) fn describe(&self) -> Option<String> {
        let host = escape_controls(self.host.as_ref()?);
        Some(self.pid.map_or(host.clone(), |pid| format!("process {pid} on {host}")))
    }
}

/// A holder's value as a JSON field. A value that is not UTF-8 is encoded as Base64.
#[derive(Clone, PartialEq, Serialize)]
pub(crate) enum Value {
    #[serde(rename = "value")]
    Text(String),
    #[serde(rename = "value_base64")]
    Base64(String),
}

impl Value {
    /// Returns `None` for an empty value.
    pub(crate) fn of(bytes: &[u8]) -> Option<Value> {
        match str::from_utf8(bytes) {
            Ok("") => None,
            Ok(text) => Some(Value::Text(text.to_owned())),
            Err(_) => Some(Value::Base64(STANDARD.encode(bytes))),
        }
    }
}

/// The name that a holder of another library has given itself, such as the `holderIdentity` of a Lease. On the other
/// engines, the value of such a holder is not a name.
pub(crate) fn foreign_name(engine: &str, holder: &Holder) -> Option<String> {
    let is_named = engine == "kubernetes" && holder.owner.is_none();
    is_named.then(|| escape_controls(&String::from_utf8_lossy(&holder.value)))
}

/// The value of a Tenure client for messages, in which it stands for the reason of the lock.
pub(crate) fn reason(holder: &Holder) -> Option<String> {
    let text = String::from_utf8_lossy(&holder.value);
    let shown: String = text.chars().take(MAX_REASON_CHARS).collect();
    let rest = if shown.len() < text.len() { "…" } else { "" };
    (holder.owner.is_some() && !text.is_empty()).then(|| format!("{}{rest}", quoted(&shown)))
}

/// Returns words for how long a lock lasts, if its remaining time would mislead a reader.
pub(crate) fn open_end(guarantees: &Guarantees, remaining: Duration) -> Option<&'static str> {
    if guarantees.ends == Ends::Process && remaining > UNTIL_EXIT_THRESHOLD {
        return Some("until exit");
    }
    // ZooKeeper does not tell when a session was last renewed, so the engine reports the whole TTL.
    (guarantees.engine == "zookeeper").then_some("with session")
}

/// The name of a mode in tables and in JSON.
pub(crate) fn mode(mode: Mode) -> &'static str {
    match mode {
        Mode::Exclusive => "exclusive",
        Mode::Shared => "shared",
        Mode::Permits { .. } => "permits",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_is_split_into_host_and_pid() {
        let host = |host: &str, pid| Host { host: Some(host.to_owned()), pid };
        assert_eq!(Host::parse(Some("42@db-1")), host("db-1", Some(42)));
        assert_eq!(Host::parse(Some("42@db@1")), host("db@1", Some(42)));
        assert_eq!(Host::parse(Some("x@db")), host("x@db", None));
        assert_eq!(Host::parse(Some("db")), host("db", None));
        assert_eq!(Host::parse(None), Host { host: None, pid: None });
    }
}
