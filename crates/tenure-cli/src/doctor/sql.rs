//! PostgreSQL, and MySQL or MariaDB.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use sqlx::{MySqlConnection, PgConnection, Row};
use tenure::{Promises, Wakes};

use super::clock::Reading;
use super::finding::Finding;
use super::{PATIENCE, Result};
use crate::fence::store::{Open, Store};

/// The query for PostgreSQL's settings and state.
const POSTGRES: &str =
    "select name, setting from pg_settings where name in ('server_version', 'server_version_num',
        'fsync', 'synchronous_commit', 'synchronous_standby_names', 'full_page_writes', 'max_connections',
        'idle_session_timeout', 'statement_timeout', 'lock_timeout', 'default_transaction_isolation')
    union all select 'in_recovery', pg_is_in_recovery()::text
    union all select 'clients', count(*)::text from pg_stat_activity where backend_type = 'client backend'
    union all select 'replicas', count(*)::text from pg_stat_replication";

/// The query for the settings of MySQL and MariaDB. Neither has all of them.
const MYSQL: &str =
    "show global variables where variable_name in ('version', 'innodb_flush_log_at_trx_commit',
    'sync_binlog', 'log_bin', 'read_only', 'max_connections', 'wait_timeout', 'rpl_semi_sync_master_enabled',
    'rpl_semi_sync_source_enabled', 'wsrep_on', 'tx_isolation', 'transaction_isolation')";
const MYSQL_STATUS: &str =
    "show global status where variable_name in ('Threads_connected', 'Rpl_semi_sync_master_clients')";

const POSTGRES_CLOCK: &str = "select (extract(epoch from clock_timestamp()) * 1000000)::bigint";
const MYSQL_CLOCK: &str =
    "select timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6))";

/// Connections that end sooner make clients reconnect all the time.
const SHORTEST_IDLE: f64 = 60.0;
/// A claim may wait for a row for so long, in milliseconds.
const LONGEST_WAIT: f64 = 2000.0;

type Settings = BTreeMap<String, String>;

pub(super) async fn examine(url: &str, promises: &Promises) -> Result<Vec<Finding>> {
    let looking = async {
        let mut open = Store::of(url)?.open().await?;
        let found = match &mut open {
            Open::Postgres(connection, ..) => postgres(connection, promises).await,
            Open::Mysql(connection, _) => mysql(connection).await,
            Open::Sqlite(..) => Ok(Vec::new()),
        };
        open.close().await;
        found
    };
    tokio::time::timeout(PATIENCE * 3, looking).await?
}

async fn postgres(connection: &mut PgConnection, promises: &Promises) -> Result<Vec<Finding>> {
    let sent = Instant::now();
    // Simple queries only: a pooler may send the second step of a prepared one to another session.
    let clock = sqlx::raw_sql(POSTGRES_CLOCK).fetch_one(&mut *connection).await?;
    let before = Reading::new(sent, since_1970(clock.get(0)));
    let rows = sqlx::raw_sql(POSTGRES).fetch_all(&mut *connection).await?;
    let settings: Settings = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
    let mut findings = vec![
        Finding::version(text(&settings, "server_version"), &["15", "18"]),
        postgres_commits(&settings),
        postgres_limits(&settings),
        isolation(text(&settings, "default_transaction_isolation")),
        clients(number(&settings, "clients"), number(&settings, "max_connections")),
    ];
    if text(&settings, "in_recovery") == "true" {
        findings.push(replica());
    }
    if number(&settings, "replicas") > 0.0 {
        findings.push(replicas(!text(&settings, "synchronous_standby_names").is_empty()));
    }
    findings.push(match promises.wakes {
        Wakes::Poll => Finding::note(
            "pooler",
            "a pooler of transactions is in between",
            "Messages do not get through it, so waiters ask again and again.",
            "Name the server itself in the URL: a client needs few connections.",
        ),
        _ => Finding::ok("pooler", "none that keeps messages back"),
    });
    tokio::time::sleep(before.wait()).await;
    let sent = Instant::now();
    let clock = sqlx::raw_sql(POSTGRES_CLOCK).fetch_one(connection).await?;
    let after = Reading::new(sent, since_1970(clock.get(0)));
    findings.push(before.judge(&after));
    Ok(findings)
}

fn postgres_commits(settings: &Settings) -> Finding {
    if text(settings, "fsync") == "off" {
        return Finding::error(
            "commits",
            "fsync is off",
            "When the machine fails the database may be destroyed, and all locks with it.",
            "Set fsync on.",
        );
    }
    match text(settings, "synchronous_commit") {
        "off" => Finding::warning(
            "commits",
            "synchronous_commit is off",
            LOST_COMMITS,
            "Set synchronous_commit on.",
        ),
        other => Finding::ok("commits", format!("synchronous_commit {other}")),
    }
}

fn postgres_limits(settings: &Settings) -> Finding {
    let (idle, statement) = (number(settings, "idle_session_timeout"), number(settings, "statement_timeout"));
    let lock = number(settings, "lock_timeout");
    if idle > 0.0 && idle < SHORTEST_IDLE * 1000.0 {
        return Finding::warning(
            "limits",
            format!("idle_session_timeout is {idle} ms"),
            "Clients lose their connections while they only hold or wait, and reconnect all the time.",
            "Switch it off for the user of the locks (ALTER ROLE … SET idle_session_timeout = 0).",
        );
    }
    for (name, limit) in [("statement_timeout", statement), ("lock_timeout", lock)] {
        if limit > 0.0 && limit < LONGEST_WAIT {
            return Finding::warning(
                "limits",
                format!("{name} is {limit} ms"),
                "A claim that has to wait for the row of its key for a moment fails.",
                "Set it to two seconds or more for the user of the locks, or to 0.",
            );
        }
    }
    Finding::ok("limits", "connections may be idle, and statements may take their time")
}

async fn mysql(connection: &mut MySqlConnection) -> Result<Vec<Finding>> {
    let sent = Instant::now();
    let before =
        Reading::new(sent, since_1970(sqlx::query_scalar(MYSQL_CLOCK).fetch_one(&mut *connection).await?));
    let mut settings = Settings::new();
    for query in [MYSQL, MYSQL_STATUS] {
        let rows = sqlx::query(query).fetch_all(&mut *connection).await?;
        settings.extend(rows.iter().map(|row| (row.get::<String, _>(0), row.get::<String, _>(1))));
    }
    let semi_sync = ["rpl_semi_sync_master_enabled", "rpl_semi_sync_source_enabled"];
    let semi_sync = semi_sync.into_iter().any(|name| text(&settings, name) == "ON");
    let mut findings = vec![
        Finding::version(text(&settings, "version"), &["10.11", "8.0"]),
        mysql_commits(&settings),
        isolation(
            ["transaction_isolation", "tx_isolation"]
                .map(|name| text(&settings, name))
                .iter()
                .max()
                .unwrap_or(&""),
        ),
        clients(number(&settings, "Threads_connected"), number(&settings, "max_connections")),
    ];
    if !["", "OFF"].contains(&text(&settings, "read_only")) {
        findings.push(replica());
    }
    // A user without the right to list replicas gets no finding about them.
    let replicas_of = sqlx::query("show slave hosts").fetch_all(&mut *connection).await.unwrap_or_default();
    if !replicas_of.is_empty() {
        findings.push(replicas(semi_sync));
    }
    if text(&settings, "wsrep_on") == "ON" {
        findings.push(Finding::warning(
            "replicas",
            "this is a node of a Galera cluster",
            "Rows are locked on one node only: two clients at two nodes may both be granted a lock, until one is rolled back.",
            "Let all clients of the locks use the same node.",
        ));
    }
    let idle = number(&settings, "wait_timeout");
    if idle < SHORTEST_IDLE {
        findings.push(Finding::warning(
            "limits",
            format!("wait_timeout is {idle} s"),
            "Clients lose their connections while they only hold or wait, and reconnect all the time.",
            "Set wait_timeout to a minute or more.",
        ));
    }
    tokio::time::sleep(before.wait()).await;
    let sent = Instant::now();
    let after = Reading::new(sent, since_1970(sqlx::query_scalar(MYSQL_CLOCK).fetch_one(connection).await?));
    findings.push(before.judge(&after));
    Ok(findings)
}

fn mysql_commits(settings: &Settings) -> Finding {
    let flush = text(settings, "innodb_flush_log_at_trx_commit");
    if flush != "1" {
        return Finding::warning(
            "commits",
            format!("innodb_flush_log_at_trx_commit is {flush}"),
            LOST_COMMITS,
            "Set innodb_flush_log_at_trx_commit to 1.",
        );
    }
    Finding::ok("commits", "each is written to the disk")
}

const LOST_COMMITS: &str =
    "If the machine fails, the last grants may be lost: two may hold then, until the first renews.";

fn clients(count: f64, most: f64) -> Finding {
    Finding::connections(
        count,
        most,
        "Raise max_connections, or find out which client leaves connections open.",
    )
}

/// Locks set their own isolation level. This check is about transactions that check tokens.
fn isolation(level: &str) -> Finding {
    let level = level.to_lowercase().replace('-', " ");
    if level.starts_with("read committed") {
        return Finding::ok("isolation", level);
    }
    Finding::note(
        "isolation",
        level,
        "A transaction that has read something goes on with what was there then, also after another holder's turn.",
        "In transactions that check a token, enter the fence before anything is read.",
    )
}

fn replica() -> Finding {
    Finding::error("role", "this server is a replica", "A replica accepts no writes.", "Name the primary.")
}

fn replicas(waits_for_them: bool) -> Finding {
    if waits_for_them {
        return Finding::ok("replicas", "commits wait for them");
    }
    Finding::warning(
        "replicas",
        "commits do not wait for them",
        "A promoted replica may lack the last grants: two clients may then hold one lock.",
        "Replicate synchronously, and let the resource check the token.",
    )
}

fn text<'a>(settings: &'a Settings, name: &str) -> &'a str {
    settings.get(name).map_or("", String::as_str)
}

fn number(settings: &Settings, name: &str) -> f64 {
    text(settings, name).parse().unwrap_or(0.0)
}

fn since_1970(micros: i64) -> Duration {
    Duration::from_micros(u64::try_from(micros).unwrap_or(0))
}
