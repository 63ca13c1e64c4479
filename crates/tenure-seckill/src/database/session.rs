//! The time limits that the server enforces on a connection.
//!
//! A timeout in this process cancels nothing, and a node that has lost its network sends no rollback. So the server
//! itself ends every wait for a lock, and every transaction whose node has gone silent.
//!
//! A dead node may have several transactions queued for one row. The default lock timeout is shorter than the idle
//! timeout, so they give up before the row becomes free, and their idle timeouts do not add up.

use std::time::Duration;

use sqlx::{AnyConnection, AssertSqlSafe, Row};

use super::endpoints::Endpoints;
use super::schema::Dialect;

/// How long a transaction may wait for its node's next statement.
const IDLE_SECONDS: u64 = 5;

/// Returns the statement that begins a transaction in which a wait for a lock lasts at most `lock_timeout`.
pub(super) fn begin(dialect: Dialect, lock_timeout: Duration) -> String {
    match dialect {
        // Settings of the session would reach other clients of a pooler, so these end with the transaction.
        Dialect::Postgres => format!(
            "BEGIN; set local lock_timeout = {}; set local idle_in_transaction_session_timeout = '{IDLE_SECONDS}s'",
            lock_timeout.as_millis().max(1)
        ),
        // The pool restores these settings when it takes the connection back. Newer versions of MariaDB would reject
        // the update of a row that has changed since the transaction's first read, which is normal here.
        Dialect::Mysql => format!(
            "set innodb_lock_wait_timeout = {seconds}, lock_wait_timeout = {seconds}, wait_timeout = {IDLE_SECONDS},
                 net_read_timeout = {IDLE_SECONDS} /*M!110602 , innodb_snapshot_isolation = off */;
             BEGIN",
            seconds = lock_timeout.as_secs().max(1)
        ),
        // A transaction that starts as a reader fails at its first write if another process wrote in between.
        Dialect::Sqlite => "BEGIN IMMEDIATE".to_owned(),
    }
}

/// Sets the limits for the statements that a dedicated PostgreSQL session runs outside a transaction.
///
/// Such a statement is not idle in a transaction if only a part of it has arrived, so TCP must notice the dead node.
pub(super) async fn configure(
    connection: &mut AnyConnection,
    endpoints: &Endpoints,
) -> Result<(), sqlx::Error> {
    if endpoints.dialect != Dialect::Postgres || endpoints.is_pooled() {
        return Ok(());
    }
    let settings = format!(
        "set lock_timeout = {}; set tcp_keepalives_idle = {IDLE_SECONDS}; set tcp_keepalives_interval = 1;
         set tcp_keepalives_count = 3",
        endpoints.operation_timeout().as_millis().max(1)
    );
    sqlx::raw_sql(AssertSqlSafe(settings)).execute(connection).await.map(drop)
}

/// An SQL condition that is true if the server accepts writes.
pub(super) fn accepts_writes(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Postgres => "not pg_is_in_recovery()",
        Dialect::Mysql => "cast(@@read_only as binary) in ('0', 'OFF')",
        Dialect::Sqlite => "true",
    }
}

/// Whether a connection leads to a primary and has no state left from its last user, who may have been cancelled.
///
/// The server echoes the random number only after all earlier replies. sqlx 0.9 also forgets a transaction that was
/// cancelled while it began (its issues 4385 and 4393), so the next user would read a stale snapshot or keep its locks
/// forever. PostgreSQL warns about a rollback outside a transaction, so it is asked for the transaction's age instead.
pub(super) async fn is_reusable(
    connection: &mut AnyConnection,
    dialect: Dialect,
) -> Result<bool, sqlx::Error> {
    let number = i64::from(rand::random::<u32>());
    let is_primary = accepts_writes(dialect);
    let echo = match dialect {
        Dialect::Sqlite => return sqlx::Connection::ping(connection).await.map(|()| true),
        Dialect::Mysql => format!(
            "rollback;
             set innodb_lock_wait_timeout = default, lock_wait_timeout = default, wait_timeout = default,
                 net_read_timeout = default;
             select cast(case when {is_primary} then {number} else -1 end as signed)"
        ),
        Dialect::Postgres => format!(
            "select case when now() = statement_timestamp() and {is_primary} then {number}::bigint else -1 end"
        ),
    };
    let row = sqlx::raw_sql(AssertSqlSafe(echo)).fetch_one(connection).await?;
    Ok(row.try_get::<i64, _>(0)? == number)
}
