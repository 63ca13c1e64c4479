//! Keeps a client from acquiring locks on a cluster whose version revokes renewed leases.
//!
//! In such a version, a leader that resumes after a stall revokes the leases that have expired by its own clock,
//! although its successor has renewed them. A single member has no successor, so it is safe in every version.

use std::sync::Arc;

use super::client::proto::{MemberListRequest, StatusRequest};
use super::client::{Connection, Failure};
use super::clock::Clock;
use crate::base::error::{Error, ErrorKind, Result};

/// The value of the URL parameter `accept` that skips the check.
pub(super) const RISK: &str = "lease-revocation";

/// Whether a stalled leader with this version of etcd revokes renewed leases. An unknown format counts as safe.
#[must_use]
pub fn revokes_renewed_leases(version: &str) -> bool {
    let numbers = version.split(['.', '-', '+']).take(3).map_while(|number| number.parse().ok());
    matches!(numbers.collect::<Vec<u32>>()[..], [3, ..4, _] | [3, 4, ..38] | [3, 5, ..23] | [3, 6, ..5])
}

/// Fails if the cluster reports several voting members and such a version. It only reads, so it is cancel safe.
pub(super) async fn check(connection: &Arc<Connection>, clock: &Arc<Clock>) -> Result<()> {
    let (list, status) =
        tokio::join!(biased; connection.send(&MemberListRequest {}), connection.send(&StatusRequest {}));
    let members = unless_hidden(list)?.unwrap_or_default().members;
    let voters = members.iter().filter(|member| !member.is_learner).count();
    if voters <= 1 {
        return Ok(());
    }
    let version = match unless_hidden(status)? {
        Some(status) => Some(status.version),
        // Some versions show their status only to root.
        None => clock.server_version().await,
    };
    let Some(version) = version.filter(|version| revokes_renewed_leases(version)) else { return Ok(()) };
    let what = format!(
        "the cluster has {voters} members and runs etcd {}, in which a stalled leader revokes renewed leases, so two \
         clients could hold a lock",
        version.escape_debug()
    );
    let advice = format!(
        "upgrade etcd to 3.4.38, 3.5.23, 3.6.5 or later, or add accept={RISK} to the URL to take that risk"
    );
    Err(Error::new(ErrorKind::Unsupported, what).advice(advice))
}

/// Returns `None` if the server or a proxy has rejected the request. An outage hides nothing, so it stays an error.
fn unless_hidden<T>(reply: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match reply {
        Err(failure) if failure.is_member_failure() => Err(failure),
        reply => Ok(reply.ok()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fix_is_recognized_in_each_series() {
        for version in ["3.3.27", "3.4.23", "3.4.37", "3.5.22", "3.6.4", "3.6.0-rc.9", "3.5.4+vendor.30"] {
            assert!(revokes_renewed_leases(version), "{version}");
        }
        for version in
            ["3.4.38", "3.5.23", "3.6.5", "3.6.5-vendor.1", "3.7.0", "3.40.1", "4.0.0", "3.4", "?", ""]
        {
            assert!(!revokes_renewed_leases(version), "{version}");
        }
    }
}
