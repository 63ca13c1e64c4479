//! The databases on which the SQL fence is tested.

use std::fmt::Debug;
use std::str::FromStr as _;

use sqlx::pool::PoolOptions;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{AssertSqlSafe, Connection, MySql, Pool, Postgres, Sqlite};
use tenure::Token;
use tenure::fence::sql::{Database, Fence};
use tenure_lab::server::{MariadbOptions, MariadbServer, PostgresOptions, PostgresServer};

/// A database, with the server or folder that must outlive its connections.
pub(super) struct TestDb<DB: Database> {
    pub(super) pool: Pool<DB>,
    pub(super) fence: Fence<DB>,
    pub(super) url: String,
    _server: Box<dyn Debug + Send + Sync>,
}

/// The operations and statements that differ between the databases.
pub(super) trait Kind: Database {
    /// The statements that set each isolation level for a session.
    const LEVELS: &'static [&'static str];
    /// Whether a concurrent commit causes a serialization failure at this isolation level.
    fn fails_to_serialize(_level: &str) -> bool {
        false
    }
    /// The statement that begins a read-only transaction.
    const READ_ONLY: &'static str;

    fn start() -> (String, Box<dyn Debug + Send + Sync>);
    fn options(url: &str) -> <Self::Connection as Connection>::Options {
        url.parse().unwrap()
    }
    async fn query_integer(connection: &mut Self::Connection, sql: &str) -> i64;
    /// Runs a statement with at most one token in its placeholders, and returns the token that it selects, if any.
    async fn token(
        connection: &mut Self::Connection,
        sql: &str,
        bound: Option<Token>,
    ) -> sqlx::Result<Option<Token>>;
    /// Runs a statement with numbers in its placeholders.
    fn run_with(
        connection: &mut Self::Connection,
        sql: &str,
        numbers: &[i64],
    ) -> impl Future<Output = sqlx::Result<u64>> + Send;

    fn run(connection: &mut Self::Connection, sql: &str) -> impl Future<Output = sqlx::Result<u64>> + Send {
        Self::run_with(connection, sql, &[])
    }
}

pub(super) async fn pool<DB: Kind>(url: &str, on_connect: &'static str) -> Pool<DB> {
    let pool = PoolOptions::<DB>::new().max_connections(6).after_connect(move |connection, _| {
        Box::pin(async move {
            if !on_connect.is_empty() {
                DB::run(connection, on_connect).await?;
            }
            Ok(())
        })
    });
    pool.connect_with(DB::options(url)).await.unwrap()
}

impl<DB: Kind> TestDb<DB> {
    /// Starts a database that has the table of high-water marks.
    pub(super) async fn new() -> TestDb<DB> {
        let db = TestDb::without_table().await;
        db.fence.create(&mut *db.pool.acquire().await.unwrap()).await.unwrap();
        db
    }

    /// Starts an empty database.
    pub(super) async fn without_table() -> TestDb<DB> {
        let (url, server) = DB::start();
        let pool = pool(&url, "").await;
        TestDb { pool, fence: Fence::new(), url, _server: server }
    }

    /// Opens a pool whose sessions each run `statement` first.
    pub(super) async fn pool_with(&self, statement: &'static str) -> Pool<DB> {
        pool(&self.url, statement).await
    }

    pub(super) async fn run(&self, statements: &[&str]) {
        let mut connection = self.pool.acquire().await.unwrap();
        for statement in statements {
            DB::run(&mut *connection, statement).await.unwrap();
        }
    }
}

macro_rules! query_methods {
    () => {
        async fn query_integer(connection: &mut Self::Connection, sql: &str) -> i64 {
            sqlx::query_scalar(AssertSqlSafe(sql)).fetch_one(connection).await.unwrap()
        }

        async fn token(
            connection: &mut Self::Connection,
            sql: &str,
            bound: Option<Token>,
        ) -> sqlx::Result<Option<Token>> {
            let query = sqlx::query_scalar(AssertSqlSafe(sql));
            bound.into_iter().fold(query, |query, token| query.bind(token)).fetch_optional(connection).await
        }

        async fn run_with(
            connection: &mut Self::Connection,
            sql: &str,
            numbers: &[i64],
        ) -> sqlx::Result<u64> {
            let query =
                numbers.iter().fold(sqlx::query(AssertSqlSafe(sql)), |query, number| query.bind(*number));
            query.execute(connection).await.map(|done| done.rows_affected())
        }
    };
}

impl Kind for Postgres {
    const LEVELS: &'static [&'static str] = &[
        "set session characteristics as transaction isolation level read committed",
        "set session characteristics as transaction isolation level repeatable read",
        "set session characteristics as transaction isolation level serializable",
    ];
    const READ_ONLY: &'static str = "begin read only";

    fn fails_to_serialize(level: &str) -> bool {
        !level.ends_with("committed")
    }

    fn start() -> (String, Box<dyn Debug + Send + Sync>) {
        let server = PostgresServer::start(PostgresOptions::default()).unwrap();
        (server.url(), Box::new(server))
    }

    query_methods!();
}

impl Kind for MySql {
    const LEVELS: &'static [&'static str] = &[
        "set session transaction isolation level read committed",
        "set session transaction isolation level repeatable read",
        "set session transaction isolation level serializable",
    ];
    const READ_ONLY: &'static str = "start transaction read only";

    fn start() -> (String, Box<dyn Debug + Send + Sync>) {
        let server = MariadbServer::start(MariadbOptions::default()).unwrap();
        (server.url(), Box::new(server))
    }

    query_methods!();
}

impl Kind for Sqlite {
    const LEVELS: &'static [&'static str] = &[""];
    const READ_ONLY: &'static str = "pragma query_only = on; begin";

    fn start() -> (String, Box<dyn Debug + Send + Sync>) {
        let folder = tempfile::tempdir().unwrap();
        (format!("sqlite://{}", folder.path().join("data.db").display()), Box::new(folder))
    }

    fn options(url: &str) -> SqliteConnectOptions {
        SqliteConnectOptions::from_str(url)
            .unwrap()
            .create_if_missing(true)
            .journal_mode(SqliteJournalMode::Wal)
    }

    query_methods!();
}

/// Opens a connection that belongs to no pool.
pub(super) async fn dedicated_connection<DB: Kind>(db: &TestDb<DB>) -> DB::Connection {
    DB::Connection::connect(&db.url).await.unwrap()
}
