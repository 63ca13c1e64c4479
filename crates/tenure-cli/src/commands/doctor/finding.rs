//! The result of a check: its severity, its consequence and its fix. Also the findings that several stores share.

use clap::ValueEnum;
use serde::Serialize;
use tenure::internals::Url;

use super::check::Check;
use super::server::Server;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    /// The check passed.
    #[value(skip)]
    Ok,
    /// Information that needs no immediate action.
    Note,
    /// Locks can fail if another failure occurs.
    Warning,
    /// Locks are failing, or will fail.
    Error,
}

impl Level {
    /// Creates a finding from the check, the observation, its consequence and the fix.
    pub(super) fn finding(
        self,
        check: Check,
        found: impl ToString,
        why: &'static str,
        advice: &'static str,
    ) -> Finding {
        Finding { level: self, check, found: found.to_string(), why, advice, repair: None }
    }
}

/// A limit counts as nearly reached above this fraction.
pub(super) const NEAR_LIMIT: f64 = 0.9;

/// The result of one check.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Finding {
    pub(super) level: Level,
    pub(super) check: Check,
    pub(super) found: String,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) why: &'static str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(super) advice: &'static str,
    /// The SQL that the advice refers to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) repair: Option<String>,
}

impl Finding {
    pub(super) fn ok(check: Check, found: impl ToString) -> Finding {
        Level::Ok.finding(check, found, "", "")
    }

    /// Turns the finding into a passed check if `has_passed` is true.
    pub(super) fn unless(self, has_passed: bool) -> Finding {
        if has_passed { Finding::ok(self.check, self.found) } else { self }
    }

    /// Reports a server's version, and whether it belongs to a tested release series such as `3.8`.
    pub(super) fn version(version: &str, tested: &[&str]) -> Finding {
        let is_in_series =
            |tested: &&str| version.strip_prefix(*tested).is_some_and(|rest| rest.starts_with('.'));
        let advice = "Use a tested version, or test this one with `tenure torture`.";
        Level::Note
            .finding(Check::Version, version, "Tenure is not tested with this version.", advice)
            .unless(tested.iter().any(is_in_series))
    }

    /// Reports a server that does not respond.
    pub(super) fn unreachable(error: impl ToString) -> Finding {
        let advice = "Restart the server, or check the network.";
        Level::Error.finding(
            Check::Reachable,
            error,
            "One more failure may make all locks unavailable.",
            advice,
        )
    }

    /// An unencrypted connection is acceptable only within this machine.
    pub(super) fn tls(url: &Url, advice: &'static str) -> Finding {
        if url.is_secure().unwrap_or(false) {
            return Finding::ok(Check::ConnectionSecurity, "encrypted");
        }
        if url.is_local() {
            return Finding::ok(Check::ConnectionSecurity, "traffic does not leave this machine");
        }
        let why = "An attacker on the network can read passwords, and acquire or release locks.";
        Level::Warning.finding(
            Check::ConnectionSecurity,
            "traffic to the servers is not encrypted",
            why,
            advice,
        )
    }

    /// Reports how close the server is to its connection limit.
    pub(super) fn connections(count: Option<f64>, limit: Option<f64>, advice: &'static str) -> Finding {
        let why = "At the connection limit, no client can connect, and holders that must reconnect lose their \
             locks.";
        let (Some(count), Some(limit)) = (count, limit) else {
            let found = "the server does not report its connections or their limit";
            return Level::Note.finding(Check::Connections, found, why, "Ask the server's administrator.");
        };
        Level::Warning
            .finding(Check::Connections, format!("{count} of {limit}"), why, advice)
            .unless(count / limit < NEAR_LIMIT)
    }

    /// Reports that writes wait for more replicas than can acknowledge them.
    pub(super) fn missing_replicas(connected: f64, required: f64) -> Finding {
        Level::Warning.finding(
            Check::Replicas,
            format!("too few synchronous replicas are connected: {connected} of {required}"),
            "No lock can be acquired.",
            "Start the missing replicas, and check that the server counts them as synchronous.",
        )
    }

    /// Reports a URL that points to a replica instead of its primary.
    pub(super) fn replica(advice: &'static str) -> Finding {
        Level::Error.finding(Check::Role, "this server is a replica", "A replica accepts no writes.", advice)
    }

    /// Prefixes the finding with the server's address, if more than one server is checked.
    pub(super) fn on_server(self, server: &Server<'_>, server_count: usize) -> Finding {
        if server_count > 1 { Finding { found: format!("{server}: {}", self.found), ..self } } else { self }
    }
}
