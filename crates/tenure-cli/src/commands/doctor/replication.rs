//! Checks whether the commits of PostgreSQL, MySQL and MariaDB wait for a replica.

use sqlx::MySqlConnection;
use tenure::engine::Ends;

use super::check::Check;
use super::finding::{Finding, Level};
use super::settings::Settings;

/// With a shorter timeout of semi-synchronous replication, the server stops waiting before an operator can react.
const MIN_SEMI_SYNC_TIMEOUT_MS: f64 = 86_400_000.0;

/// Returns nothing if the server neither has nor expects a standby.
pub(super) fn of_postgres(settings: &Settings, ends: Ends) -> Vec<Finding> {
    let Some(commits) = postgres_commits(settings) else { return Vec::new() };
    if ends != Ends::Connection {
        return vec![commits];
    }
    let session_locks = Level::Warning.finding(
        Check::Replicas,
        "the server has a standby, and the locks of hold=session are not replicated",
        "Any failover frees all locks, while their holders can keep working for one TTL.",
        "Move all clients to hold=rows, or check the fencing token at the resource.",
    );
    [session_locks].into_iter().chain((commits.level != Level::Ok).then_some(commits)).collect()
}

fn postgres_commits(settings: &Settings) -> Option<Finding> {
    let names = settings.text("synchronous_standby_names");
    if names.is_empty() {
        return (settings.number("replicas") > 0.0).then(asynchronous);
    }
    let required = required_standbys(names);
    let confirmed = settings.number("synchronous_replicas");
    let possible = confirmed + settings.number("hidden_replicas");
    // The functions raise `off`. They keep `local`, whose users must not start to hang on an absent standby.
    Some(if settings.text("synchronous_commit") == "local" {
        unsafe_failover(
            "synchronous_commit is local, so commits do not wait for the synchronous standby",
            "Check that the standby is connected, because commits will wait for it. Then set synchronous_commit \
             on for Tenure's user (ALTER ROLE … SET synchronous_commit = on).",
        )
    } else if confirmed < required && possible >= required {
        Level::Note.finding(
            Check::Replicas,
            "commits wait for replication, but this user may not see which standbys are synchronous",
            "No lock is granted while too few of the standbys in synchronous_standby_names are connected.",
            "Run doctor as a member of pg_read_all_stats.",
        )
    } else {
        synchronous(possible, required)
    })
}

/// Returns the number in `ANY 2 (a, b, c)`, `FIRST 2 (…)` or `2 (…)`. A plain list requires one standby.
fn required_standbys(names: &str) -> f64 {
    let number = names.split_once('(').and_then(|(method, _)| method.split_whitespace().next_back());
    number.and_then(|number| number.parse().ok()).unwrap_or(1.0)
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
        // MariaDB always waits for one replica.
        let required =
            settings.get(&format!("rpl_semi_sync_{primary}_wait_for_{replica}_count")).unwrap_or(1.0);
        synchronous(settings.number(&format!("Rpl_semi_sync_{primary}_clients")), required)
    })
}

fn synchronous(connected: f64, required: f64) -> Finding {
    if connected < required {
        return Finding::missing_replicas(connected, required);
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    fn levels(settings: &str, ends: Ends) -> Vec<Level> {
        of_postgres(&Settings::parse(settings, '='), ends).iter().map(|finding| finding.level).collect()
    }

    #[test]
    fn postgres_needs_as_many_synchronous_standbys_as_it_waits_for() {
        for (names, synchronous, hidden, level) in [
            ("a, b", 1, 0, Level::Ok),
            ("a, b", 0, 0, Level::Warning),
            ("a, b", 0, 2, Level::Note),
            ("2", 1, 0, Level::Ok),
            ("ANY 2 (a, b, c)", 2, 0, Level::Ok),
            ("first 2(a, b)", 1, 0, Level::Warning),
            ("3 (*)", 0, 2, Level::Warning),
        ] {
            let text = format!(
                "synchronous_commit=on\nsynchronous_standby_names={names}\nreplicas=2\n\
                 synchronous_replicas={synchronous}\nhidden_replicas={hidden}"
            );
            assert_eq!(levels(&text, Ends::Ttl), [level], "{text}");
        }
    }

    #[test]
    fn session_locks_are_unsafe_with_any_standby() {
        let synchronous = "synchronous_commit=on\nsynchronous_standby_names=a\nreplicas=1\n\
                           synchronous_replicas=1\nhidden_replicas=0";
        assert_eq!(levels(synchronous, Ends::Connection), [Level::Warning]);
        assert_eq!(levels("replicas=0", Ends::Connection), []);
    }

    #[test]
    fn mysql_needs_as_many_semi_synchronous_replicas_as_it_waits_for() {
        for (clients, required, level) in
            [(0, "", Level::Warning), (1, "2", Level::Warning), (2, "2", Level::Ok)]
        {
            let text = format!(
                "rpl_semi_sync_source_enabled=ON\nRpl_semi_sync_source_status=ON\n\
                 rpl_semi_sync_source_timeout=86400000\nrpl_semi_sync_source_wait_no_replica=ON\n\
                 Rpl_semi_sync_source_clients={clients}\nrpl_semi_sync_source_wait_for_replica_count={required}"
            );
            for text in [text.replace("source", "master").replace("replica", "slave"), text] {
                assert_eq!(semi_synchronous(&Settings::parse(&text, '=')).unwrap().level, level, "{text}");
            }
        }
    }
}
