//! The events that a client receives.

use std::collections::BTreeMap;

use serde::Serialize;
use tenure::{Error, ErrorKind};

use super::ready::Capabilities;
use crate::commands::hold::lookups::Blocker;
use crate::commands::jobs;
use crate::commands::who::row::{HolderRow, Row};
use crate::errors;
use crate::output::holder::{Host, Value};
use crate::output::last_run::RunSummary;

#[derive(Serialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub(super) enum Event<'a> {
    Ready(Capabilities),
    /// The process exits without serving any request.
    Fatal(Problem),
    /// A line opened no request, and has no id that a final event could use.
    Rejected(Problem),
    Log {
        message: &'a str,
    },
    Waiting(Blocker),
    Granted(Granted<'a>),
    Renewed(Validity),
    Leader {
        leader: Option<Leader>,
    },
    /// The leader is unknown while the store is unavailable.
    Unknown(Problem),
    /// The wait for a job's next run continues through this outage.
    Retrying(Problem),
    /// The store has replied again.
    Recovered,
    // The remaining events are final.
    Released {
        /// Why the store has not confirmed the release.
        #[serde(skip_serializing_if = "Option::is_none")]
        error: Option<Problem>,
    },
    Cancelled,
    Lost {
        cause: &'static str,
        #[serde(skip_serializing_if = "Option::is_none")]
        renewal_error: Option<String>,
    },
    Skipped {
        /// `None` if a job that catches up has never run.
        last_run: Option<RunSummary>,
    },
    Done(Outcome<'a>),
    Failed(Problem),
}

/// The result of a request that holds nothing.
#[derive(Serialize)]
#[serde(untagged)]
pub(super) enum Outcome<'a> {
    Nothing {},
    Clock { boot_ms: u64 },
    Validity(Validity),
    Downgraded(Granted<'a>),
    Inspected(Row),
    Job { status: Option<Box<jobs::json::Line<'a>>> },
    Listed { keys: Vec<&'a str>, complete: bool },
    Pruned { keys: u64, records: u64 },
    Removed { removed: Vec<HolderRow> },
}

#[derive(Serialize)]
pub(super) struct Granted<'a> {
    pub(super) engine: &'static str,
    pub(super) mode: &'static str,
    pub(super) token: String,
    pub(super) owner: String,
    pub(super) ttl_ms: u64,
    pub(super) valid_ms: u64,
    pub(super) valid_until_boot_ms: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) held_until_boot_ms: Option<u64>,
    /// The token of each key, if there are several.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) tokens: BTreeMap<&'a str, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) slot: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) slot_key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) scheduled_at: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) degraded: bool,
}

#[derive(Clone, Copy, Serialize)]
pub(super) struct Validity {
    pub(super) valid_ms: u64,
    pub(super) valid_until_boot_ms: u64,
}

#[derive(Serialize)]
pub(super) struct Leader {
    owner: Option<String>,
    #[serde(flatten)]
    host: Host,
    #[serde(flatten)]
    value: Option<Value>,
}

impl From<tenure::Leader> for Leader {
    fn from(leader: tenure::Leader) -> Leader {
        Leader {
            owner: leader.owner.map(|owner| owner.to_string()),
            host: Host::parse(leader.host.as_deref()),
            value: Value::of(&leader.value),
        }
    }
}

/// A failure, with a kind that clients can branch on.
#[derive(Serialize)]
pub(super) struct Problem {
    kind: &'static str,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    may_have_taken_effect: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    holder: Option<Box<Blocker>>,
}

impl Problem {
    pub(super) fn new(kind: &'static str, message: impl Into<String>) -> Problem {
        Problem { kind, message: message.into(), key: None, may_have_taken_effect: false, holder: None }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Problem {
        Problem::new("invalid", message)
    }

    pub(super) fn closed() -> Problem {
        Problem::new("closed", "the client was closed")
    }

    pub(super) fn with_holder(self, holder: Blocker) -> Problem {
        Problem { holder: Some(Box::new(holder)), ..self }
    }

    pub(super) fn prefixed(self, prefix: &str) -> Problem {
        Problem { message: format!("{prefix}{}", self.message), ..self }
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let kind = match error.kind() {
            ErrorKind::Invalid => "invalid",
            ErrorKind::Unsupported => "unsupported",
            ErrorKind::NotALock => "not_a_lock",
            ErrorKind::Denied => "denied",
            ErrorKind::Unavailable => "unavailable",
            ErrorKind::TimedOut => "busy",
            ErrorKind::Lost => "lost",
            ErrorKind::Full => "full",
            ErrorKind::Closed => "closed",
            ErrorKind::RunFailed => "run_failed",
            ErrorKind::RunUnknown => "run_unknown",
            _ => "internal",
        };
        let message = errors::describe(&error);
        // A key may be a URL with a password. Unlike the message, this field is data and is not meant to be logged.
        let key = error.context().key.as_ref().map(|key| key.as_str().to_owned());
        Problem { kind, message, key, may_have_taken_effect: error.may_have_taken_effect(), holder: None }
    }
}
