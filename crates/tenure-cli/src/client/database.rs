//! Direct SQL connections, for the subcommands that administer a database: `init`, `fence`, `doctor`, `bench` and
//! `torture`. The engines open those to a server, so that these subcommands reach the server that has the locks.

use std::time::Duration;

use futures_util::TryFutureExt as _;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{ConnectOptions, Connection, MySql, MySqlConnection, Sqlite, SqliteConnection};
use tenure::engine::mysql::{Mysql, Options as MysqlOptions};
use tenure::engine::postgres::{self, Postgres};
use tenure::fence::sql::{Dialect, Fence, Shown, script};
use tenure::internals::{AdminConnection, KeyScope, MissingKeys, PostgresMarks, Url, mysql};
use tenure::{Error, ErrorKind, Result};

use crate::args::engine_url::{request_timeout, sqlite_path};

/// The timeout for each query, and the shortest one for opening a session on MySQL.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Opening that session may take this many request timeouts, because a login has several steps.
const LOGIN_STEPS: u32 = 5;

/// A database, parsed from its URL. No connection is made until it is opened.
pub(crate) enum Database {
    Postgres { options: Box<postgres::Options>, schema: Option<String> },
    Mysql { options: Box<MysqlOptions>, connect_timeout: Duration },
    Sqlite(Box<SqliteConnectOptions>),
}

/// An open connection, with the fence that accesses its high-water marks.
pub(crate) enum DatabaseConnection {
    Postgres(Box<AdminConnection>, Box<PostgresMarks>),
    Mysql(MySqlConnection, Fence<MySql>),
    Sqlite(SqliteConnection, Fence<Sqlite>),
}

impl Database {
    /// Parses a URL, which takes the same parameters as the engine's.
    ///
    /// # Errors
    /// `Invalid`. The message does not quote the URL, which may contain a password.
    pub(crate) fn from_url(url: &str) -> Result<Database> {
        let scheme = url.split_once(':').map_or("", |(scheme, _)| scheme);
        match scheme {
            "postgres" | "postgresql" => Ok(Database::Postgres {
                options: Box::new(Postgres::options(url)?),
                schema: parameter(url, "schema"),
            }),
            "mysql" => Ok(Database::Mysql {
                options: Box::new(Mysql::options(url)?),
                connect_timeout: connect_timeout(url),
            }),
            "sqlite" => match sqlite_path(url) {
                path if path.as_os_str().is_empty() => {
                    Err(invalid("the URL must name a file").advice("use sqlite:PATH"))
                }
                path => Ok(Database::Sqlite(Box::new(SqliteConnectOptions::new().filename(path)))),
            },
            _ => Err(invalid("high-water marks can be managed only in an SQL database")
                .advice("the URL must begin with postgres://, mysql:// or sqlite:")),
        }
    }

    /// The SQL that creates the table of high-water marks.
    pub(crate) fn script(&self) -> Result<String> {
        match self {
            Database::Postgres { schema, .. } => script(Dialect::Postgres, schema.as_deref()),
            Database::Mysql { .. } => script(Dialect::MySql, None),
            Database::Sqlite(_) => script(Dialect::Sqlite, None),
        }
    }

    pub(crate) async fn open(&self) -> Result<DatabaseConnection> {
        let open = || async {
            Ok::<_, Error>(match self {
                Database::Postgres { options, .. } => {
                    let connection = AdminConnection::open(options).await?;
                    let marks = PostgresMarks::in_schema(connection.schema())?;
                    DatabaseConnection::Postgres(Box::new(connection), Box::new(marks))
                }
                Database::Mysql { options, connect_timeout } => {
                    let connection = within(*connect_timeout, mysql::open_session(options)).await?;
                    DatabaseConnection::Mysql(connection, Fence::mysql())
                }
                Database::Sqlite(options) => DatabaseConnection::Sqlite(
                    with_timeout(options.connect().map_err(sqlite_open_error)).await?,
                    Fence::sqlite(),
                ),
            })
        };
        tenure::internals::after_lookups(&tenure::Background::on_this_runtime(0), open).await
    }
}

fn connect_timeout(url: &str) -> Duration {
    request_timeout(url).saturating_mul(LOGIN_STEPS).max(TIMEOUT)
}

/// Deletes the database rows of all keys with this prefix. Does nothing for engines that have no schema.
#[cfg(lab)]
pub(crate) async fn delete_keys_with_prefix(url: &str, starts_with: &str) -> Result<()> {
    if tenure::init_script(url)?.is_none() {
        return Ok(());
    }
    let prefix = parameter(url, "prefix").unwrap_or_default();
    let mut open = Database::from_url(url)?.open().await?;
    let deleted = open.delete_keys(&format!("{prefix}{starts_with}")).await;
    open.close().await;
    deleted
}

/// Evaluates an expression with the connection and the fence. This is a macro because their types differ by database.
macro_rules! dispatch {
    ($open:expr, $connection:ident, $fence:ident => $expression:expr) => {
        match $open {
            DatabaseConnection::Postgres($connection, $fence) => $expression,
            DatabaseConnection::Mysql($connection, $fence) => $expression,
            DatabaseConnection::Sqlite($connection, $fence) => $expression,
        }
    };
}

impl DatabaseConnection {
    /// Fails on a read-only server. On MySQL and MariaDB, a privileged user could write there and so stop replication.
    /// PostgreSQL would reject the write, but the fence reports that like a missing permission.
    async fn check_writable(&mut self) -> Result<()> {
        match self {
            DatabaseConnection::Postgres(connection, _) => with_timeout(connection.check_writable()).await,
            DatabaseConnection::Mysql(connection, _) => with_timeout(mysql::check_writable(connection)).await,
            DatabaseConnection::Sqlite(..) => Ok(()),
        }
    }

    /// Creates the table of high-water marks, unless it exists.
    pub(crate) async fn create(&mut self) -> Result<()> {
        self.check_writable().await?;
        dispatch!(self, connection, fence => with_timeout(fence.create(connection)).await)
    }

    /// Finds the unique keys that existing tables lack.
    pub(crate) async fn missing_keys(&mut self, scope: KeyScope) -> Result<MissingKeys> {
        match self {
            DatabaseConnection::Postgres(connection, _) => with_timeout(connection.missing_keys(scope)).await,
            DatabaseConnection::Mysql(connection, _) => {
                with_timeout(mysql::missing_keys(connection, scope)).await
            }
            // A table without row IDs is stored in its primary key, so it cannot exist without it.
            DatabaseConnection::Sqlite(..) => Ok(MissingKeys::default()),
        }
    }

    /// Executes statements without parameters.
    #[cfg(lab)]
    pub(crate) async fn execute(&mut self, sql: &str) -> Result<()> {
        let statements = || sqlx::raw_sql(sqlx::AssertSqlSafe(sql));
        match self {
            DatabaseConnection::Postgres(connection, _) => connection.execute(sql).await,
            DatabaseConnection::Mysql(connection, _) => {
                statements().execute(connection).await.map(drop).map_err(statement_error)
            }
            DatabaseConnection::Sqlite(connection, _) => {
                statements().execute(connection).await.map(drop).map_err(statement_error)
            }
        }
    }

    /// Reads the high-water mark of a resource.
    pub(crate) async fn show(&mut self, resource: &str) -> Result<Option<Shown>> {
        dispatch!(self, connection, fence => with_timeout(fence.show(connection, resource)).await)
    }

    /// Reads up to `limit` high-water marks, sorted by name and starting after the name `after`.
    pub(crate) async fn list(
        &mut self,
        starts_with: &str,
        after: Option<&str>,
        limit: u16,
    ) -> Result<Vec<Shown>> {
        dispatch!(self, connection, fence => with_timeout(fence.list(connection, starts_with, after, limit)).await)
    }

    /// Deletes a high-water mark, and returns it.
    pub(crate) async fn reset(&mut self, resource: &str) -> Result<Option<Shown>> {
        self.check_writable().await?;
        dispatch!(self, connection, fence => with_timeout(fence.reset(connection, resource)).await)
    }

    /// Deletes all rows of the keys with this prefix. The keys must never be used again, because their tokens would
    /// restart.
    #[cfg(lab)]
    pub(crate) async fn delete_keys(&mut self, starts_with: &str) -> Result<()> {
        self.check_writable().await?;
        match self {
            DatabaseConnection::Postgres(connection, _) => {
                with_timeout(delete_postgres_keys(connection, starts_with)).await
            }
            DatabaseConnection::Mysql(connection, _) => {
                with_timeout(delete_mysql_keys(connection, starts_with).map_err(statement_error)).await
            }
            // SQLite keeps no row for a key without holders or waiters.
            DatabaseConnection::Sqlite(..) => Ok(()),
        }
    }

    pub(crate) async fn close(self) {
        // A failure to close is harmless.
        let _ = match self {
            DatabaseConnection::Postgres(..) => Ok(()),
            DatabaseConnection::Mysql(connection, _) => connection.close().await,
            DatabaseConnection::Sqlite(connection, _) => connection.close().await,
        };
    }
}

#[cfg(lab)]
async fn delete_postgres_keys(connection: &AdminConnection, starts_with: &str) -> Result<()> {
    let schema = connection.schema().replace('"', "\"\"");
    connection.execute("begin").await?;
    for name in ["places", "holds", "notes", "keys", "session_holds", "session_notes"] {
        let table = format!("\"{schema}\".{name}");
        let existing = connection.query("select where to_regclass($1) is not null", &[&table]).await?;
        if !existing.is_empty() {
            connection
                .query(&format!("delete from {table} where starts_with(key, $1)"), &[starts_with])
                .await?;
        }
    }
    connection.execute("commit").await
}

#[cfg(lab)]
async fn delete_mysql_keys(connection: &mut MySqlConnection, starts_with: &str) -> sqlx::Result<()> {
    let existing = "select cast(table_name as char) from information_schema.tables where table_schema = database() \
        and table_name in ('tenure_places', 'tenure_holds', 'tenure_notes', 'tenure_keys') order by table_name desc";
    let tables: Vec<String> = sqlx::query_scalar(existing).fetch_all(&mut *connection).await?;
    let length = i64::try_from(starts_with.len()).unwrap_or(i64::MAX);
    for table in tables {
        let delete = sqlx::query(sqlx::AssertSqlSafe(format!("delete from {table} where left(name, ?) = ?")));
        delete.bind(length).bind(starts_with.as_bytes()).execute(&mut *connection).await?;
    }
    Ok(())
}

async fn with_timeout<T>(work: impl Future<Output = std::result::Result<T, impl Into<Error>>>) -> Result<T> {
    within(TIMEOUT, work).await
}

async fn within<T>(
    timeout: Duration,
    work: impl Future<Output = std::result::Result<T, impl Into<Error>>>,
) -> Result<T> {
    let timed_out = |_| {
        let reason = format!("the database did not respond within {} s", timeout.as_secs());
        Error::new(ErrorKind::Unavailable, reason)
    };
    tokio::time::timeout(timeout, work).await.map_err(timed_out)?.map_err(Into::into)
}

fn sqlite_open_error(error: sqlx::Error) -> Error {
    let cause =
        error.as_database_error().map_or_else(|| error.to_string(), |error| error.message().to_owned());
    Error::new(ErrorKind::Unavailable, format!("cannot open the database: {cause}"))
        .advice("check the path in the URL")
        .operation("connect")
}

#[cfg(lab)]
fn statement_error(error: sqlx::Error) -> Error {
    Error::new(ErrorKind::Unavailable, format!("the database reported an error: {error}"))
}

fn invalid(reason: &str) -> Error {
    Error::new(ErrorKind::Invalid, reason)
}

/// The last value of a URL parameter, unless it is empty.
fn parameter(url: &str, name: &str) -> Option<String> {
    Url::read(url).ok()?.parameter(name).filter(|value| !value.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_are_parsed_and_errors_omit_secrets() {
        for url in ["postgres://u:secret@h:1/d?sslmode=require", "mysql://u:secret@h/d", "sqlite:x?ttl=5s"] {
            assert!(Database::from_url(url).is_ok(), "{url}");
        }
        for url in [
            "postgres://u:secret@h:port/d",
            "postgres://h/d?sslmode=prefer",
            "mysql://u:secret@h/d?tls=maybe",
            "memory:",
            "sqlite:",
            "secret",
        ] {
            let Err(error) = Database::from_url(url) else { panic!("{url} is understood") };
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(!error.to_string().contains("secret"), "{error}");
        }
    }

    #[test]
    fn remote_servers_are_verified_by_default() {
        let mode = |url: &str| match Database::from_url(url) {
            Ok(Database::Postgres { options, .. }) => format!("{:?}", options.for_sqlx()[0].get_ssl_mode()),
            Ok(Database::Mysql { options, .. }) => format!("{:?}", options.login().get_ssl_mode()),
            _ => panic!("{url}"),
        };
        assert_eq!(mode("postgres://127.0.0.1/d"), "Disable");
        assert_eq!(mode("postgres://db.example/d"), "VerifyFull");
        assert_eq!(mode("postgres://db.example/d?sslmode=disable"), "Disable");
        assert_eq!(mode("postgres://db.example/d?verify=no"), "Require");
        assert_eq!(mode("mysql://db.example/d"), "VerifyIdentity");
        assert_eq!(mode("mysql://db.example/d?tls=require"), "VerifyIdentity");
        assert_eq!(mode("mysql://db.example/d?tls=require&verify=no"), "Required");
        assert_eq!(mode("mysql://db.example/d?tls=disable"), "Disabled");
    }
}
