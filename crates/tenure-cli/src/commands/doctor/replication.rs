//! Checks whether the commits of PostgreSQL, MySQL and MariaDB wait for a replica.

use sqlx::MySqlConnection;

use super::check::Check;
use super::finding::{Finding, Level};
use super::settings::Settings;

/// With a shorter timeout of semi-synchronous replication, the server stops waiting before an operator can react.
const MIN_SEMI_SYNC_TIMEOUT_MS: f64 = 86_400_000.0;

/// Returns `None` if the server neither has nor expects a standby.
pub(super) fn of_postgres(settings: &Settings, are_functions_current: bool) -> Option<Finding> {
    let has_standby = settings.number("replicas") > 0.0;
    if settings.text("synchronous_standby_names").is_empty() {
        return has_standby.then(asynchronous);
    }
    let commit = settings.text("synchronous_commit");
    // The functions raise `off`. They keep `local`, whose users must not start to hang on an absent standby.
    Some(if commit == "local" || (commit == "off" && !are_functions_current) {
        unsafe_failover(
            format!("synchronous_commit is {commit}, so commits do not wait for the synchronous standby"),
            "Check that the standby is connected, because commits will wait for it. Then set synchronous_commit \
             on for Tenure's user (ALTER ROLE … SET synchronous_commit = on).",
        )
    } else if has_standby {
        synchronous()
    } else {
        Level::Warning.finding(
            Check::Replicas,
            "commits wait for a synchronous standby, but none is connected",
            "No lock can be acquired or renewed.",
            "Start the standby.",
        )
    })
}

/// Returns `None` if the server neither has nor expects a replica.
pub(super) async fn of_mysql(connection: &mut MySqlConnection, settings: &Settings) -> Option<Finding> {
    if let Some(finding) = semi_synchronous(settings) {
        return Some(finding);
    }
    // MariaDB shows this count to every user.
    if !settings.text("Slaves_connected").is_empty() {
        return (settings.number("Slaves_connected") > 0.0).then(asynchronous);
    }
    // MySQL added the first statement in 8.0.22, and removed the second in 8.4.
    for query in ["show replicas", "show slave hosts"] {
        if let Ok(rows) = sqlx::raw_sql(query).fetch_all(&mut *connection).await {
            return (!rows.is_empty()).then(asynchronous);
        }
    }
    (settings.text("log_bin") == "ON").then(|| {
        Level::Note.finding(
            Check::Replicas,
            "this user may not list the replicas, and commits do not wait for replication",
            "If a replica exists and is promoted, it may lack the latest acquisitions.",
            "Run doctor as a user with the REPLICATION SLAVE privilege.",
        )
    })
}

/// Returns `None` if semi-synchronous replication is not enabled.
fn semi_synchronous(settings: &Settings) -> Option<Finding> {
    // MySQL has two plugins, whose names differ in these words.
    let (primary, replica) = [("master", "slave"), ("source", "replica")]
        .into_iter()
        .find(|(primary, _)| settings.text(&format!("rpl_semi_sync_{primary}_enabled")) == "ON")?;
    let status = format!("Rpl_semi_sync_{primary}_status");
    let timeout = format!("rpl_semi_sync_{primary}_timeout");
    let waits_without_replica = format!("rpl_semi_sync_{primary}_wait_no_{replica}");
    Some(if settings.text(&status) != "ON" {
        unsafe_failover(
            format!("{status} is not ON, so commits have stopped waiting for a replica"),
            "Reconnect the replica, and let it catch up.",
        )
    } else if settings.number(&timeout) < MIN_SEMI_SYNC_TIMEOUT_MS {
        unsafe_failover(
            format!("commits stop waiting for a replica after {} ms ({timeout})", settings.text(&timeout)),
            "Set that timeout to at least a day. Locks are then unavailable while no replica replies.",
        )
    } else if settings.text(&waits_without_replica) != "ON" {
        unsafe_failover(
            format!(
                "{waits_without_replica} is not ON, so commits stop waiting when the replica disconnects"
            ),
            "Turn that setting on. Locks are then unavailable while no replica is connected.",
        )
    } else {
        synchronous()
    })
}

fn synchronous() -> Finding {
    Finding::ok(Check::Replicas, "commits wait for replication")
}

fn asynchronous() -> Finding {
    unsafe_failover(
        "commits do not wait for replication",
        "Use synchronous replication, and check the fencing token at the resource.",
    )
}

fn unsafe_failover(found: impl ToString, advice: &'static str) -> Finding {
    let why = "A promoted replica may lack the latest acquisitions, so two clients may hold the same lock.";
    Level::Warning.finding(Check::Replicas, found, why, advice)
}
