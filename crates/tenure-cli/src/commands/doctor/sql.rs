//! Checks PostgreSQL, MySQL and MariaDB.

use std::time::{Duration, Instant};

use sqlx::{MySqlConnection, Row};
use tenure::Guarantees;
use tenure::engine::Wakes;
use tenure::internals::mysql::Installation;
use tenure::internals::{AdminConnection, KeyScope};

use super::check::Check;
use super::clock::Reading;
use super::finding::{Finding, Level};
use super::settings::Settings;
use super::{REQUEST_TIMEOUT, Result, replication};
use crate::client::database::{Database, DatabaseConnection};

/// The query for PostgreSQL's settings and state. An ordinary user sees neither the `backend_type` of other users'
/// sessions nor a standby's `sync_state`.
const POSTGRES: &str =
    "select name, setting from pg_settings where name in ('server_version', 'server_version_num',
        'fsync', 'synchronous_commit', 'synchronous_standby_names', 'full_page_writes', 'max_connections',
        'idle_session_timeout', 'statement_timeout', 'lock_timeout', 'default_transaction_isolation')
    union all select 'in_recovery', pg_is_in_recovery()::text
    union all select 'clients', count(*)::text from pg_stat_activity
        where coalesce(backend_type = 'client backend', datid is not null and usesysid is not null)
    union all select 'replicas', count(*)::text from pg_stat_replication
    union all select 'synchronous_replicas', count(*)::text from pg_stat_replication
        where sync_state in ('sync', 'quorum')
    union all select 'hidden_replicas', count(*)::text from pg_stat_replication where sync_state is null";

/// The query for the settings of MySQL and MariaDB. Neither has all of them.
const MYSQL: &str =
    "show global variables where variable_name in ('version', 'innodb_flush_log_at_trx_commit',
    'sync_binlog', 'log_bin', 'read_only', 'innodb_read_only',
    'max_connections', 'wait_timeout', 'wsrep_on', 'tx_isolation', 'transaction_isolation')
    or variable_name like 'rpl_semi_sync%'";
const MYSQL_STATUS: &str =
    "show global status where variable_name in ('Threads_connected', 'Slaves_connected')
    or variable_name like 'Rpl_semi_sync%'";

const POSTGRES_CLOCK: &str = "select (extract(epoch from clock_timestamp()) * 1000000)::bigint";
const MYSQL_CLOCK: &str =
    "select timestampdiff(microsecond, timestamp'1970-01-01 00:00:00', utc_timestamp(6))";

/// The global privileges with which a user of MySQL or MariaDB can write despite `read_only`.
const IGNORE_READ_ONLY: [&str; 4] = ["ALL PRIVILEGES", "SUPER", "READ_ONLY ADMIN", "CONNECTION_ADMIN"];

/// A shorter idle timeout makes clients reconnect constantly.
const MIN_IDLE_TIMEOUT_SECONDS: f64 = 60.0;
/// How long an acquire request may have to wait for a row lock.
const MIN_STATEMENT_TIMEOUT_MS: f64 = 2000.0;

pub(super) async fn examine(url: &str, guarantees: &Guarantees) -> Result<Vec<Finding>> {
    let checking = async {
        let mut open = Database::from_url(url)?.open().await?;
        let found = check_database(&mut open, guarantees).await;
        open.close().await;
        found
    };
    tokio::time::timeout(REQUEST_TIMEOUT * 3, checking).await?
}

/// Checks that the tables have their unique keys, and on MySQL use InnoDB. Returns `None` for other stores, and if the
/// catalog cannot be read.
pub(super) async fn unique_keys(url: &str) -> Option<Finding> {
    let database =
        Database::from_url(url).ok().filter(|database| !matches!(database, Database::Sqlite(_)))?;
    let mut open = database.open().await.ok()?;
    let missing = open.missing_keys(KeyScope::All).await;
    open.close().await;
    let missing = missing.ok()?;
    if missing.is_empty() {
        return Some(Finding::ok(Check::UniqueKeys, "no visible table lacks a unique key"));
    }
    let finding = Level::Error.finding(
        Check::UniqueKeys,
        missing.describe(),
        "Writes that depend on a missing key fail. Without InnoDB on MySQL, several clients can hold one lock.",
        "If a restore is running, wait until it has ended. Otherwise stop all clients, wait for the longest TTL, run \
         this SQL as the owner of the tables, and then run `tenure init`:",
    );
    Some(Finding { repair: Some(missing.repair()), ..finding })
}

async fn check_database(open: &mut DatabaseConnection, guarantees: &Guarantees) -> Result<Vec<Finding>> {
    let before = clock(open).await?;
    let mut findings = match open {
        DatabaseConnection::Postgres(connection, ..) => postgres(connection, guarantees).await?,
        DatabaseConnection::Mysql(connection, _) => mysql(connection).await?,
        DatabaseConnection::Sqlite(..) => Vec::new(),
    };
    tokio::time::sleep(before.wait()).await;
    findings.push(before.compare(&clock(open).await?));
    Ok(findings)
}

async fn clock(open: &mut DatabaseConnection) -> Result<Reading> {
    let sent = Instant::now();
    let micros: i64 = match open {
        DatabaseConnection::Postgres(connection, ..) => connection.query_one(POSTGRES_CLOCK).await?.get(0),
        DatabaseConnection::Mysql(connection, _) => {
            sqlx::query_scalar(MYSQL_CLOCK).fetch_one(connection).await?
        }
        DatabaseConnection::Sqlite(..) => return Err("SQLite has no server clock".into()),
    };
    Ok(Reading::new(sent, Duration::from_micros(u64::try_from(micros).unwrap_or(0))))
}

async fn postgres(connection: &AdminConnection, guarantees: &Guarantees) -> Result<Vec<Finding>> {
    let rows = connection.query(POSTGRES, &[]).await?;
    let settings = Settings(rows.iter().map(|row| (row.get(0), row.get(1))).collect());
    let mut findings = vec![
        Finding::version(settings.text("server_version"), &["15", "18"]),
        if connection.has_earlier_revision().await? {
            outdated_procedures()
        } else {
            complete_schema(connection.is_current().await?)
        },
        postgres_commits(&settings),
        postgres_limits(&settings),
        isolation(settings.text("default_transaction_isolation")),
        Finding::connections(settings.get("clients"), settings.get("max_connections"), CONNECTIONS_ADVICE),
    ];
    if settings.text("in_recovery") == "true" {
        findings.push(Finding::replica("Connect to the primary."));
    }
    findings.extend(replication::of_postgres(&settings, guarantees.ends));
    findings.push(match guarantees.wakes {
        Wakes::Poll => Level::Note.finding(
            Check::Pooler,
            "the connection goes through a transaction pooler",
            "Notifications do not pass through the pooler, so waiters must poll.",
            "Connect directly to the server. Each client needs only a few connections.",
        ),
        _ => Finding::ok(Check::Pooler, "no pooler blocks notifications"),
    });
    Ok(findings)
}

fn postgres_commits(settings: &Settings) -> Finding {
    if settings.text("fsync") == "off" {
        return Level::Error.finding(
            Check::Durability,
            "fsync is off",
            "If the machine fails, the database may be corrupted, including all locks.",
            "Set fsync on.",
        );
    }
    match settings.text("synchronous_commit") {
        "off" => {
            Finding::ok(Check::Durability, "synchronous_commit is off, which Tenure's functions override")
        }
        other => Finding::ok(Check::Durability, format!("synchronous_commit {other}")),
    }
}

fn postgres_limits(settings: &Settings) -> Finding {
    let idle = settings.number("idle_session_timeout");
    if idle > 0.0 && idle < MIN_IDLE_TIMEOUT_SECONDS * 1000.0 {
        return Level::Warning.finding(
            Check::Timeouts,
            format!("idle_session_timeout is {idle} ms"),
            "Clients lose their connections while they hold or wait for a lock, and reconnect constantly.",
            "Disable the timeout for Tenure's user (ALTER ROLE … SET idle_session_timeout = 0).",
        );
    }
    for name in ["statement_timeout", "lock_timeout"] {
        let limit = settings.number(name);
        if limit > 0.0 && limit < MIN_STATEMENT_TIMEOUT_MS {
            return Level::Warning.finding(
                Check::Timeouts,
                format!("{name} is {limit} ms"),
                "An acquire request fails if it has to wait briefly for the row of its key.",
                "Set the timeout to at least two seconds, or to 0, for Tenure's user.",
            );
        }
    }
    Finding::ok(Check::Timeouts, "the idle, statement and lock timeouts are long enough")
}

async fn mysql(connection: &mut MySqlConnection) -> Result<Vec<Finding>> {
    let mut settings = Settings::default();
    for query in [MYSQL, MYSQL_STATUS] {
        let rows = sqlx::query(query).fetch_all(&mut *connection).await?;
        settings.0.extend(rows.iter().map(|row| (row.get::<String, _>(0), row.get::<String, _>(1))));
    }
    let installation = Installation::read(connection).await?;
    let mut findings = vec![
        Finding::version(settings.text("version"), &["10.11", "8.0", "9.6"]),
        if installation.has_earlier_revision {
            outdated_procedures()
        } else {
            complete_schema(installation.is_current)
        },
        switchover(connection, installation).await?,
        mysql_commits(&settings),
        isolation(settings.text("transaction_isolation").max(settings.text("tx_isolation"))),
        Finding::connections(
            settings.get("Threads_connected"),
            settings.get("max_connections"),
            CONNECTIONS_ADVICE,
        ),
    ];
    if ["read_only", "innodb_read_only"].iter().any(|name| !["", "OFF"].contains(&settings.text(name))) {
        findings.push(Finding::replica("Connect to the primary."));
    }
    findings.extend(replication::of_mysql(connection, &settings).await);
    if settings.text("wsrep_on") == "ON" {
        findings.push(Level::Warning.finding(
            Check::Replicas,
            "this is a node of a Galera cluster",
            "Row locks are local to a node. Clients on two nodes may both be granted a lock until one \
             transaction is rolled back.",
            "Connect all clients to the same node.",
        ));
    }
    let idle = settings.number("wait_timeout");
    if idle < MIN_IDLE_TIMEOUT_SECONDS {
        findings.push(Level::Warning.finding(
            Check::Timeouts,
            format!("wait_timeout is {idle} s"),
            "Clients lose their connections while they hold or wait for a lock, and reconnect constantly.",
            "Set wait_timeout to at least one minute.",
        ));
    }
    Ok(findings)
}

/// Reports who can write to a primary that was demoted.
async fn switchover(connection: &mut MySqlConnection, installation: Installation) -> Result<Finding> {
    let mut ignores_read_only = false;
    // Unlike the information schema, this includes the privileges of active roles.
    for row in sqlx::raw_sql("show grants").fetch_all(connection).await? {
        let grant: String = row.try_get_unchecked(0)?;
        let global = grant.split_once(" ON *.* TO ").map_or("", |(privileges, _)| privileges);
        let mut privileges = global.trim_start_matches("GRANT ").split(',').map(str::trim);
        ignores_read_only |= privileges.any(|privilege| IGNORE_READ_ONLY.contains(&privilege));
    }
    Ok(if ignores_read_only {
        Level::Warning.finding(
            Check::Switchover,
            "this user can write despite read_only",
            "A request at the moment of a switchover can be committed on the old primary, which can stop replication.",
            "Connect clients as a user who has only the EXECUTE privilege.",
        )
    } else if installation.definer_ignores_read_only {
        Level::Note.finding(
            Check::Switchover,
            "the definer of the procedures can write despite read_only",
            "This user's commits are still rejected on a demoted primary, but those of a privileged client may not be.",
            "Do not connect clients as a privileged user, and do not run an older version's init as one.",
        )
    } else {
        Finding::ok(Check::Switchover, "this user cannot write to a read-only server")
    })
}

/// Reports a schema in which no procedure has an earlier revision.
fn complete_schema(is_complete: bool) -> Finding {
    if is_complete {
        return Finding::ok(Check::Procedures, "the procedures are current");
    }
    Level::Warning.finding(
        Check::Procedures,
        "a procedure or a table is missing, or this user cannot use it",
        "The requests that need it fail, or take a slower way.",
        "Run `tenure init` as the user who created the schema, and repeat the grants.",
    )
}

fn outdated_procedures() -> Finding {
    Level::Error.finding(
        Check::Procedures,
        "the procedures are outdated",
        "They lack safety fixes, so clients acquire no lock.",
        "Run `tenure init` with this version, as the user who created the schema.",
    )
}

fn mysql_commits(settings: &Settings) -> Finding {
    let flush = settings.text("innodb_flush_log_at_trx_commit");
    if flush != "1" {
        return Level::Warning.finding(
            Check::Durability,
            format!("innodb_flush_log_at_trx_commit is {flush}"),
            LOST_COMMITS,
            "Set innodb_flush_log_at_trx_commit to 1.",
        );
    }
    // After a crash, the server rolls back the commits that its binary log lacks.
    let sync = settings.text("sync_binlog");
    if settings.text("log_bin") == "ON" && sync != "1" {
        return Level::Warning.finding(
            Check::Durability,
            format!("the binary log is on, and sync_binlog is {sync}"),
            LOST_COMMITS,
            "Set sync_binlog to 1.",
        );
    }
    Finding::ok(Check::Durability, "every commit is flushed to disk")
}

const CONNECTIONS_ADVICE: &str = "Raise max_connections, or find out which client leaves connections open.";
const LOST_COMMITS: &str = "If the machine fails, the latest acquisitions may be lost. \
    Two clients may then hold a lock until \
     the first one renews it.";

/// Locks set their own isolation level. This check is about transactions that check tokens.
fn isolation(level: &str) -> Finding {
    let level = level.to_lowercase().replace('-', " ");
    Level::Note.finding(
        Check::Isolation,
        &level,
        "After its first read, a transaction keeps that snapshot, even if another holder has written since.",
        "In a fenced transaction, enter the fence before the first read.",
    )
    .unless(level.starts_with("read committed"))
}
