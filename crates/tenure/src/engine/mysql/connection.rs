//! The pool's driver for MySQL, which sets up connections to a writable server and executes calls on them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use sqlx::mysql::{MySqlConnection, MySqlRow};
use sqlx::{AssertSqlSafe, Connection as _, Executor as _, Row as _};
use tokio::sync::Notify;

use super::failure::{failure, is_conflict, keeps_connection};
use super::options::Options;
use super::retry::MissingProcedureRetry;
use super::schema::{Replacement, VERSION};
use super::tables::{
    BATCH, INSPECT_HOLDERS, POLL, RATE_BATCH, RENEW, RENEW_ALONE, UPDATE_LOCK, WRITE_RECORD,
};
use super::writable::{self, is_off, was_demoted};
use crate::base::error::{Error, ErrorKind, Result};
use crate::base::unpoisoned::Mutex;
use crate::engine_common::sql::codec;
use crate::engine_common::sql::errors::{single_line, unavailable};
use crate::engine_common::sql::identity::CurrentServer;
use crate::engine_common::sql::pool::{CallError, Rows, SqlDriver};
use crate::engine_common::sql::timeouts::lock_timeout;

/// The settings of every session. With the server's defaults, a write might never commit, and a commit might begin the
/// next transaction or close the connection.
const COMMIT_SETTINGS: &str = "set session autocommit = 1, completion_type = 0";

/// Returns the settings of a session for requests and renewals.
///
/// The wait for a row is always the server's minimum, because the transaction may have locked the rows of other keys.
/// The SQL mode is set because the server's default could turn empty arguments into nulls.
fn request_settings(timeout: Duration) -> String {
    let table_wait = lock_timeout(timeout).as_secs().max(1);
    format!(
        "{COMMIT_SETTINGS}, innodb_lock_wait_timeout = 1, lock_wait_timeout = {table_wait}, \
         sql_mode = 'STRICT_ALL_TABLES'"
    )
}

/// Opens a connection for administrative statements, which commit whatever the server's defaults are.
///
/// # Errors
/// As for [`Options::log_in`].
pub async fn open_session(options: &Options) -> Result<MySqlConnection> {
    let mut connection = options.log_in().await?;
    connection
        .execute(COMMIT_SETTINGS)
        .await
        .map_err(|error| options.add_address(failure(&error).surely()))?;
    Ok(connection)
}

/// One parameter of a call.
pub(super) enum Value {
    Number(i64),
    Bytes(Vec<u8>),
}

/// A call to a procedure.
pub(super) struct Call {
    pub(super) sql: &'static str,
    pub(super) values: Vec<Value>,
}

impl Call {
    async fn execute(
        &self,
        connection: &mut MySqlConnection,
        prepared: &Notify,
    ) -> sqlx::Result<Vec<MySqlRow>> {
        if self.values.is_empty() {
            return connection.fetch_all(self.sql).await;
        }
        // This takes a round trip only for the first such call on a connection.
        connection.prepare(sqlx::SqlStr::from_static(self.sql)).await?;
        prepared.notify_one();
        let query = self.values.iter().fold(sqlx::query(self.sql), |query, value| match value {
            Value::Number(number) => query.bind(number),
            Value::Bytes(bytes) => query.bind(&bytes[..]),
        });
        query.fetch_all(connection).await
    }
}

/// Executes calls to the database's procedures.
pub(super) struct MysqlDriver {
    pub(super) options: Options,
    /// The most frequent call, which is prepared on each new connection.
    pub(super) statement: &'static str,
    /// All drivers of a client share this.
    pub(super) server: Arc<CurrentServer>,
    /// The sessions to which a call was sent that has not been answered.
    pub(super) unanswered: Mutex<HashSet<SessionId>>,
}

/// Identifies the server's side of a connection.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct SessionId {
    /// The `server_id`, which differs between a primary and its replicas.
    server: Arc<str>,
    thread: u64,
}

pub(super) struct PooledConnection {
    connection: MySqlConnection,
    session: SessionId,
}

impl MysqlDriver {
    /// Sets up a session. Rejects a server that is too old, does not accept writes or lacks the schema.
    async fn set_up(&self, connection: &mut MySqlConnection) -> Result<SessionId> {
        let settings = sqlx::raw_sql(AssertSqlSafe(request_settings(self.options.timeout)));
        connection.execute(settings).await.map_err(|error| failure(&error))?;
        let session = check_server(connection).await?.session;
        self.server.connected_to(&session.server);
        let mut retry = MissingProcedureRetry::new(self.options.timeout);
        let version = loop {
            match connection.fetch_all("call tenure_version()").await {
                Ok(rows) => break rows,
                Err(error) => retry.wait(connection, &error).await?,
            }
        };
        check_version(&version)?;
        // MySQL looks up the procedure when it prepares a call, so this step can also find it missing.
        while let Err(error) = connection.prepare(sqlx::SqlStr::from_static(self.statement)).await {
            retry.wait(connection, &error).await?;
        }
        Ok(session)
    }

    /// Executes a call. Returns the connection if it can be reused.
    async fn send(
        &self,
        mut connection: MySqlConnection,
        call: &Call,
        prepared: &Notify,
    ) -> (Option<MySqlConnection>, Rows<Self>) {
        let mut retry = MissingProcedureRetry::new(self.options.timeout);
        let rows = loop {
            let error = match call.execute(&mut connection, prepared).await {
                Ok(rows) => break rows,
                Err(error) => error,
            };
            // The older routine of rate limits has its own retry. A distant server could use up the timeout here.
            let waited = if call.sql == RATE_BATCH {
                Err(failure(&error))
            } else {
                retry.wait(&mut connection, &error).await
            };
            if let Err(failure) = waited {
                let call_error = if is_conflict(&error) { CallError::Conflict } else { CallError::Failed };
                // An account whose grants predate a procedure still makes its other calls on this connection.
                let is_optional = [POLL, RENEW_ALONE, INSPECT_HOLDERS, RATE_BATCH].contains(&call.sql);
                let is_reusable =
                    keeps_connection(&error) || (is_optional && failure.kind() == ErrorKind::Denied);
                return (is_reusable.then_some(connection), Err(call_error(failure)));
            }
        };
        // A write that committed on a demoted primary may be missing on the new one, so its result cannot be trusted.
        if [BATCH, UPDATE_LOCK, RENEW, RENEW_ALONE, WRITE_RECORD].contains(&call.sql) && was_demoted(&rows) {
            let error =
                unavailable("the server became read-only during the request, so its reply cannot be trusted");
            return (None, Err(CallError::Failed(error.advice("connect to the primary").maybe())));
        }
        (Some(connection), Ok(rows))
    }
}

#[async_trait]
impl SqlDriver for MysqlDriver {
    type Connection = PooledConnection;
    type Call = Call;
    type Row = MySqlRow;

    /// The driver does not notice a closed connection until it uses it.
    const PING_AFTER_IDLE: Duration = Duration::from_millis(250);

    fn address(&self) -> String {
        self.options.address().to_owned()
    }

    async fn connect(&self) -> Result<PooledConnection> {
        let mut connection = self.options.log_in().await?;
        let session =
            self.set_up(&mut connection).await.map_err(|error| self.options.add_address(error.surely()))?;
        Ok(PooledConnection { connection, session })
    }

    async fn is_alive(&self, pooled: &mut PooledConnection, ping: bool) -> bool {
        !ping || pooled.connection.ping().await.is_ok()
    }

    async fn count_running_calls(&self, pooled: &mut PooledConnection) -> usize {
        // A user needs no privilege to list its own sessions. However, MariaDB lists a call under the definer while it
        // is inside a definer's procedure, so a call that stalls before its commit may not be counted.
        let Ok(rows) = pooled.connection.fetch_all("show processlist").await else { return 0 };
        let running = |row: &MySqlRow| {
            let thread = row.try_get_unchecked("Id").ok()?;
            let command: String = row.try_get_unchecked("Command").ok()?;
            (command != "Sleep").then(|| SessionId { server: pooled.session.server.clone(), thread })
        };
        let running: HashSet<SessionId> = rows.iter().filter_map(running).collect();
        let mut unanswered = self.unanswered.lock();
        // A new connection may have the number of one that a restart has ended.
        unanswered.retain(|session| running.contains(session) && *session != pooled.session);
        unanswered.len()
    }

    async fn execute(
        &self,
        pooled: PooledConnection,
        call: &Call,
        prepared: &Notify,
    ) -> (Option<PooledConnection>, Rows<Self>) {
        let PooledConnection { connection, session } = pooled;
        self.unanswered.lock().insert(session.clone());
        let (connection, rows) = self.send(connection, call, prepared).await;
        self.unanswered.lock().remove(&session);
        (connection.map(|connection| PooledConnection { connection, session }), rows)
    }
}

/// A server that accepts writes.
pub(super) struct Server {
    /// The session in which the server was checked.
    session: SessionId,
    /// How the server can replace a procedure.
    pub(super) replacement: Replacement,
}

/// Rejects a server that is too old or does not accept writes.
pub(super) async fn check_server(connection: &mut MySqlConnection) -> Result<Server> {
    let failed = |error: sqlx::Error| failure(&error).surely();
    // MySQL 8.0 renamed the session variable. Since version 12, MariaDB reports words instead of numbers. An Aurora
    // reader sets only `innodb_read_only`.
    let query = |session: &str| {
        sqlx::raw_sql(AssertSqlSafe(format!(
            "select version(), cast(@@global.server_id as char), connection_id(), \
             cast(@@global.read_only as char), cast(@@global.innodb_read_only as char), \
             cast(@@session.{session} as char)"
        )))
    };
    let row = match connection.fetch_one(query("tx_read_only")).await {
        Ok(row) => row,
        Err(_) => connection.fetch_one(query("transaction_read_only")).await.map_err(failed)?,
    };
    let version: String = row.try_get_unchecked(0).map_err(failed)?;
    if !is_new_enough(&version) {
        let what = format!("the server is {}", single_line(&version));
        return Err(Error::new(ErrorKind::Unsupported, what)
            .advice("MariaDB 10.6, MySQL 8.0.4 or a later version is required"));
    }
    for column in 3..row.len() {
        if !is_off(&row.try_get_unchecked::<String, _>(column).map_err(failed)?) {
            return Err(writable::read_only());
        }
    }
    let replacement = if is_mariadb(&version) { Replacement::Atomic } else { Replacement::DropAndCreate };
    let server: String = row.try_get_unchecked(1).map_err(failed)?;
    let session = SessionId { server: server.into(), thread: row.try_get_unchecked(2).map_err(failed)? };
    Ok(Server { session, replacement })
}

/// Checks the reply of `tenure_version`, and rejects tables with a different version.
pub(super) fn check_version(rows: &[MySqlRow]) -> Result<()> {
    let found = codec::version(rows)?;
    if found == VERSION {
        return Ok(());
    }
    let what =
        format!("the tables have version {found}, but this release of Tenure supports version {VERSION}");
    Err(Error::new(ErrorKind::Unsupported, what)
        .advice("use the release that created the tables, or a newer one"))
}

fn is_mariadb(version: &str) -> bool {
    version.to_ascii_lowercase().contains("mariadb")
}

/// Checks a version string such as `10.11.19-MariaDB-…`, `5.5.5-10.11…` or `8.0.36`.
fn is_new_enough(version: &str) -> bool {
    let version = version.strip_prefix("5.5.5-").unwrap_or(version);
    let mut parts = version.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>().unwrap_or(0));
    let number = (parts.next().unwrap_or(0), parts.next().unwrap_or(0), parts.next().unwrap_or(0));
    if is_mariadb(version) { number >= (10, 6, 0) } else { number >= (8, 0, 4) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_that_are_too_old_are_detected() {
        for (version, enough) in [
            ("10.11.19-MariaDB-0+deb12u1", true),
            ("5.5.5-10.6.0-MariaDB", true),
            ("10.5.99-MariaDB", false),
            ("8.0.4", true),
            ("8.0.3", false),
            ("9.1.0", true),
            ("5.7.44-log", false),
            ("", false),
        ] {
            assert_eq!(is_new_enough(version), enough, "{version}");
        }
    }
}
