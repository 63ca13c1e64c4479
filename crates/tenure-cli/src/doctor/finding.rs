//! What was found: how bad it is, why, and what to do.

use clap::ValueEnum;
use serde::Serialize;
use tenure::engine::Url;

/// How bad it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    /// Looked at, and well.
    #[value(skip)]
    Ok,
    /// Good to know.
    Note,
    /// Locks can fail when something else does.
    Warning,
    /// Locks fail, or will.
    Error,
}

/// Above this share of a limit it is nearly reached.
pub(super) const NEARLY: f64 = 0.9;

/// The result of one check.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Finding {
    pub(super) level: Level,
    /// The name of the check, which is stable.
    pub(super) check: &'static str,
    pub(super) found: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) why: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) advice: &'static str,
}

impl Finding {
    pub(super) fn ok(check: &'static str, found: impl Into<String>) -> Finding {
        Finding { level: Level::Ok, check, found: found.into(), why: "", advice: "" }
    }

    pub(super) fn note(
        check: &'static str,
        found: impl Into<String>,
        why: &'static str,
        advice: &'static str,
    ) -> Finding {
        Finding { level: Level::Note, check, found: found.into(), why, advice }
    }

    pub(super) fn warning(
        check: &'static str,
        found: impl Into<String>,
        why: &'static str,
        advice: &'static str,
    ) -> Finding {
        Finding { level: Level::Warning, check, found: found.into(), why, advice }
    }

    pub(super) fn error(
        check: &'static str,
        found: impl Into<String>,
        why: &'static str,
        advice: &'static str,
    ) -> Finding {
        Finding { level: Level::Error, check, found: found.into(), why, advice }
    }

    /// The version of a server, and whether it is one of those that are tested, such as `3.8`.
    pub(super) fn version(version: &str, tested: &[&str]) -> Finding {
        let is_of = |tested: &&str| version.strip_prefix(*tested).is_some_and(|rest| rest.starts_with('.'));
        if tested.iter().any(is_of) {
            return Finding::ok("version", version);
        }
        let advice = "See the tested versions in docs/reference.md.";
        Finding::note("version", version, "Tenure is not tested with it.", advice)
    }

    /// A server that does not answer.
    pub(super) fn unreachable(what: impl Into<String>) -> Finding {
        let advice = "Start it again, or look at the network.";
        Finding::error("reachable", what, "One failure more may stop all locks.", advice)
    }

    /// An unencrypted connection is acceptable only within this machine.
    pub(super) fn tls(url: &Url, advice: &'static str) -> Finding {
        if url.is_secure().unwrap_or(false) {
            return Finding::ok("line", "encrypted");
        }
        if url.is_local() {
            return Finding::ok("line", "traffic does not leave this machine");
        }
        let why = "An attacker on the network can read passwords, and take or free locks.";
        Finding::warning("line", "traffic to the servers is not encrypted", why, advice)
    }

    /// How many connections there are, of how many.
    pub(super) fn connections(count: f64, most: f64, advice: &'static str) -> Finding {
        let found = format!("{count} of {most}");
        if count / most < NEARLY {
            return Finding::ok("connections", found);
        }
        let why =
            "When they are used up, no client can connect, and holders that must reconnect lose their locks.";
        Finding::warning("connections", found, why, advice)
    }

    /// The same, of one server among several.
    pub(super) fn of(self, server: &str) -> Finding {
        Finding { found: format!("{server}: {}", self.found), ..self }
    }
}
