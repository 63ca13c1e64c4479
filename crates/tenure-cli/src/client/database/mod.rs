//! Direct SQL connections, for the subcommands that administer a database: `init`, `fence`, `doctor`, `bench` and
//! `torture`.

use std::time::Duration;

use futures_util::TryFutureExt as _;
use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{
    AssertSqlSafe, ConnectOptions, Connection, MySql, MySqlConnection, PgConnection, Row as _, Sqlite,
    SqliteConnection,
};
use tenure::engine::mysql::{self, Mysql};
use tenure::engine::postgres::missing_keys_query;
use tenure::engine::{KeyScope, MissingKeys, Url, tls_refused};
use tenure::fence::sql::{Dialect, Fence, Shown, script};
use tenure::{Error, ErrorKind, Result};

use crate::args::engine_url::{request_timeout, sqlite_path};

mod postgres;
mod tunnel;

/// The timeout for each query, and the shortest one for connecting.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Connecting may take this many request timeouts, because a login has several steps.
const LOGIN_STEPS: u32 = 5;

/// A database, parsed from its URL. No connection is made until it is opened.
pub(crate) enum Database {
    /// If the URL lists several servers, the primary is used.
    Postgres {
        servers: postgres::Servers,
        schema: Option<String>,
        connect_timeout: Duration,
    },
    Mysql {
        options: Box<mysql::Options>,
        connect_timeout: Duration,
    },
    Sqlite(Box<SqliteConnectOptions>),
}

/// An open connection, with the fence that accesses its high-water marks.
pub(crate) enum DatabaseConnection {
    /// The string is the name of the schema.
    Postgres(PgConnection, String, Fence<sqlx::Postgres>),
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
                servers: postgres::Servers::of(url)?,
                schema: parameter(url, "schema"),
                connect_timeout: connect_timeout(url),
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
                Database::Postgres { servers, schema, connect_timeout } => {
                    let schema = schema.clone().unwrap_or_else(|| "tenure".to_owned());
                    let fence = Fence::postgres().in_schema(&schema)?;
                    DatabaseConnection::Postgres(servers.primary(*connect_timeout).await?, schema, fence)
                }
                Database::Mysql { options, connect_timeout } => {
                    let connection = within(*connect_timeout, mysql::open_session(options)).await?;
                    DatabaseConnection::Mysql(connection, Fence::mysql())
                }
                Database::Sqlite(options) => DatabaseConnection::Sqlite(
                    with_timeout(options.connect().map_err(connect_error)).await?,
                    Fence::sqlite(),
                ),
            })
        };
        tenure::engine::after_lookups(&tenure::Background::on_this_runtime(0), open).await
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
    ($open:expr, $connection:ident, $fence:pat => $expression:expr) => {
        match $open {
            DatabaseConnection::Postgres($connection, _, $fence) => $expression,
            DatabaseConnection::Mysql($connection, $fence) => $expression,
            DatabaseConnection::Sqlite($connection, $fence) => $expression,
        }
    };
}

impl DatabaseConnection {
    /// Fails on a read-only MySQL or MariaDB server, where a privileged user could write and so stop replication. The
    /// other databases reject such writes themselves.
    async fn check_writable(&mut self) -> Result<()> {
        match self {
            DatabaseConnection::Mysql(connection, _) => with_timeout(mysql::check_writable(connection)).await,
            DatabaseConnection::Postgres(..) | DatabaseConnection::Sqlite(..) => Ok(()),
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
            DatabaseConnection::Postgres(connection, schema, _) => {
                let query = sqlx::raw_sql(AssertSqlSafe(missing_keys_query(schema, scope)));
                let mut missing = MissingKeys::default();
                for row in with_timeout(query.fetch_all(connection).map_err(catalog_error)).await? {
                    missing.add(row.get(0), row.get(1));
                }
                Ok(missing)
            }
            DatabaseConnection::Mysql(connection, _) => {
                with_timeout(mysql::missing_keys(connection, scope)).await
            }
            // A table without row IDs is stored in its primary key, so it cannot exist without it.
            DatabaseConnection::Sqlite(..) => Ok(MissingKeys::default()),
        }
    }

    /// Executes statements without parameters.
    pub(crate) async fn execute(&mut self, sql: String) -> sqlx::Result<()> {
        dispatch!(self, connection, _ => sqlx::raw_sql(AssertSqlSafe(sql)).execute(connection).await.map(drop))
    }

    /// Begins or commits a transaction on PostgreSQL, and does nothing elsewhere. A query with parameters takes two
    /// steps, and outside a transaction a pooler may send them to different sessions.
    async fn on_postgres(&mut self, statement: &str) -> Result<()> {
        match self {
            DatabaseConnection::Postgres(..) => {
                with_timeout(self.execute(statement.to_owned()).map_err(connect_error)).await
            }
            _ => Ok(()),
        }
    }

    /// Reads the high-water mark of a resource.
    pub(crate) async fn show(&mut self, resource: &str) -> Result<Option<Shown>> {
        self.on_postgres("begin").await?;
        let shown =
            dispatch!(self, connection, fence => with_timeout(fence.show(connection, resource)).await);
        self.on_postgres("commit").await.and(shown)
    }

    /// Reads up to `limit` high-water marks, sorted by name and starting after the name `after`.
    pub(crate) async fn list(
        &mut self,
        starts_with: &str,
        after: Option<&str>,
        limit: u16,
    ) -> Result<Vec<Shown>> {
        self.on_postgres("begin").await?;
        let found = dispatch!(self, connection, fence => {
            with_timeout(fence.list(connection, starts_with, after, limit)).await
        });
        self.on_postgres("commit").await.and(found)
    }

    /// Deletes a high-water mark, and returns it.
    pub(crate) async fn reset(&mut self, resource: &str) -> Result<Option<Shown>> {
        self.check_writable().await?;
        self.on_postgres("begin").await?;
        let reset =
            dispatch!(self, connection, fence => with_timeout(fence.reset(connection, resource)).await);
        self.on_postgres("commit").await.and(reset)
    }

    /// Deletes all rows of the keys with this prefix. The keys must never be used again, because their tokens would
    /// restart.
    #[cfg(lab)]
    pub(crate) async fn delete_keys(&mut self, starts_with: &str) -> Result<()> {
        self.check_writable().await?;
        self.on_postgres("begin").await?;
        let deleting = async {
            match self {
                DatabaseConnection::Postgres(connection, schema, _) => {
                    let schema = schema.replace('"', "\"\"");
                    for name in ["places", "holds", "notes", "keys", "session_holds", "session_notes"] {
                        let table = format!("\"{schema}\".{name}");
                        let existing = sqlx::query_scalar("select to_regclass($1) is not null").bind(&table);
                        if existing.persistent(false).fetch_one(&mut *connection).await? {
                            let delete = format!("delete from {table} where starts_with(key, $1)");
                            let delete = sqlx::query(AssertSqlSafe(delete)).bind(starts_with);
                            delete.persistent(false).execute(&mut *connection).await?;
                        }
                    }
                }
                DatabaseConnection::Mysql(connection, _) => {
                    let existing = "select cast(table_name as char) from information_schema.tables where \
                                 table_schema = database() and table_name in ('tenure_places', 'tenure_holds', \
                                 'tenure_notes', 'tenure_keys') order by table_name desc";
                    let tables: Vec<String> =
                        sqlx::query_scalar(existing).fetch_all(&mut *connection).await?;
                    for table in tables {
                        let delete = format!("delete from {table} where left(name, ?) = ?");
                        let length = i64::try_from(starts_with.len()).unwrap_or(i64::MAX);
                        let delete = sqlx::query(AssertSqlSafe(delete)).bind(length);
                        delete.bind(starts_with.as_bytes()).execute(&mut *connection).await?;
                    }
                }
                // SQLite keeps no row for a key without holders or waiters.
                DatabaseConnection::Sqlite(..) => {}
            }
            Ok(())
        };
        with_timeout(deleting.map_err(deletion_error)).await?;
        self.on_postgres("commit").await
    }

    pub(crate) async fn close(self) {
        // A failure to close is harmless.
        let _ = dispatch!(self, connection, _ => connection.close().await);
    }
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

fn catalog_error(error: sqlx::Error) -> Error {
    match error.as_database_error() {
        Some(rejection) if rejection.code().as_deref() == Some("42501") => {
            Error::new(ErrorKind::Denied, rejection.message().to_owned())
        }
        _ => connect_error(error),
    }
}

fn connect_error(error: sqlx::Error) -> Error {
    connect_error_at("", &error)
}

fn connect_error_at(address: &str, error: &sqlx::Error) -> Error {
    let (kind, cause, advice) = match error {
        sqlx::Error::Database(rejection) if is_rejected_login(&**rejection) => (
            ErrorKind::Denied,
            rejection.message().to_owned(),
            "check the user and password, and whether the server requires TLS",
        ),
        sqlx::Error::Database(rejection) => {
            (ErrorKind::Unavailable, rejection.message().to_owned(), "check the database name in the URL")
        }
        sqlx::Error::Io(error) => (ErrorKind::Unavailable, error.to_string(), "check the host and port"),
        sqlx::Error::Protocol(_) => (
            ErrorKind::Unavailable,
            "the server does not speak the PostgreSQL protocol".to_owned(),
            "check the host and port",
        ),
        other => (ErrorKind::Unavailable, other.to_string(), "check the host and port"),
    };
    let plain = || Error::new(kind, format!("cannot open the database{address}: {cause}")).advice(advice);
    tls_refused(&cause).unwrap_or_else(plain).operation("connect")
}

/// PostgreSQL reports authentication failures with SQLSTATE class 28. PgBouncer uses one code for all errors, so only
/// its message identifies them.
fn is_rejected_login(rejection: &dyn sqlx::error::DatabaseError) -> bool {
    let phrases = ["authentication failed", "no such user", "login rejected"];
    rejection.code().is_some_and(|code| {
        code.starts_with("28")
            || (code == "08P01" && phrases.iter().any(|statement| rejection.message().contains(statement)))
    })
}

#[cfg(lab)]
fn deletion_error(error: sqlx::Error) -> Error {
    let code = error.as_database_error().and_then(|error| error.code().map(|code| code.into_owned()));
    match code.as_deref() {
        // These codes are `undefined_function` and `invalid_schema_name`.
        Some("42883" | "3F000") => {
            invalid("the lock schema is missing or outdated").advice("run: tenure init URL")
        }
        Some("42501") => Error::new(ErrorKind::Denied, format!("a permission is missing: {error}"))
            .advice("connect as the owner of the schema"),
        _ => Error::new(ErrorKind::Unavailable, format!("the database reported an error: {error}"))
            .advice("each batch is atomic, so it is safe to run the command again"),
    }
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
            Ok(Database::Postgres { servers, .. }) => {
                format!("{:?}", servers.servers[0].login.get_ssl_mode())
            }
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
