//! Finds the primary server, creates the tables, and follows a failover.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sqlx::any::AnyConnectOptions;
use sqlx::{AnyConnection, AssertSqlSafe, Connection, Row};
use tokio::time::sleep;

use super::endpoints::Endpoints;
use super::error::timed_out;
use super::pool::{self, CONNECT_TIMEOUT, within};
use super::schema::{ADDED_STOCK_COLUMNS, Dialect, OVERDUE_INDEX};
use super::{Database, DatabaseError, Guard, ShopId, keys, read_text, session, tls};

/// If two nodes create the same table concurrently, PostgreSQL fails one of them in spite of `if not exists`. A
/// column or an index fails on every database.
const MAX_CREATE_RETRIES: u32 = 10;
const CREATE_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The orders of running nodes queue behind a change of a table while that waits for its lock.
const MIGRATION_LOCK_TIMEOUT: Duration = Duration::from_millis(100);
const PRIMARY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl Database {
    /// Connects to a `postgres://`, `mysql://` or `sqlite:` URL, and creates any missing tables.
    ///
    /// # Errors
    /// If the URL has another scheme, or the database does not reply.
    pub async fn open(url: &str, guard: Guard, connections: u32) -> Result<Database, DatabaseError> {
        let database = Database::later(url, guard, connections)?;
        database.prepare().await?;
        Ok(database)
    }

    /// Like [`open`](Database::open), but does not connect. Call [`prepare`](Database::prepare) before use.
    ///
    /// # Errors
    /// If the URL is invalid.
    #[doc(alias = "lazy")]
    pub fn later(url: &str, guard: Guard, connections: u32) -> Result<Database, DatabaseError> {
        sqlx::any::install_default_drivers();
        let endpoints = Arc::new(Endpoints::of(url)?);
        let pool = pool::options(connections, endpoints.clone())
            .acquire_timeout(endpoints.timeout.unwrap_or(CONNECT_TIMEOUT))
            .connect_lazy_with(endpoints.servers[0].clone());
        Ok(Database {
            pool,
            endpoints,
            guard,
            is_prepared: Arc::default(),
            lacks_keys: Arc::default(),
            is_catalog_denied: Arc::default(),
            shop: ShopId::default(),
            file_lock: Arc::default(),
        })
    }

    /// Connects, and creates any missing tables and columns. A missing unique key is only logged with its repair,
    /// because a restore may be about to create it.
    ///
    /// # Errors
    /// `Unopened` or `Failed`.
    pub async fn prepare(&self) -> Result<(), DatabaseError> {
        self.find().await?;
        self.open_connections().await?;
        retry_creation(|| self.create_missing_tables()).await?;
        for repair in self.engine_repairs().await? {
            tracing::error!("orders are not safe until this is repaired: {repair}");
        }
        let repairs = self.key_repairs().await?;
        for repair in &repairs {
            tracing::error!("some writes fail until this is repaired: {repair}");
        }
        if repairs.is_empty() {
            self.complete_tables().await?;
        } else {
            // The identity may not have been restored yet.
            let _ = self.identify().await;
        }
        self.lacks_keys.store(!repairs.is_empty(), Ordering::SeqCst);
        self.is_prepared.store(true, Ordering::SeqCst);
        Ok(())
    }

    /// Does what [`prepare`](Database::prepare) has left undone because of a missing key, once all keys exist.
    pub async fn finish_preparing(&self) {
        while self.lacks_keys.load(Ordering::SeqCst) {
            sleep(KEY_CHECK_INTERVAL).await;
            // Orders and the reconciler report a database that fails.
            let _ = self.identify().await;
            if self.missing_keys().await.is_ok_and(|keys| keys.is_empty())
                && self.complete_tables().await.is_ok()
            {
                self.lacks_keys.store(false, Ordering::SeqCst);
                tracing::warn!("all unique keys exist now");
            }
        }
    }

    /// Creates the rows and the index that a restore would bring, so it must not run during one.
    async fn complete_tables(&self) -> Result<(), DatabaseError> {
        retry_creation(|| self.create_feed_row()).await?;
        retry_creation(|| self.create_overdue_index()).await?;
        match retry_creation(|| self.create_identity()).await {
            Err(error) if error.is_away() => return Err(error),
            // A login with permissions for only the other tables must keep working.
            Err(error) => tracing::warn!(
                %error,
                "the table seckill_identity is unusable, so this shop must not share its cache or lock store with another"
            ),
            Ok(()) => {}
        }
        Ok(())
    }

    /// Gives each connection its own timeout, because a busy server would not open all of them within one.
    async fn open_connections(&self) -> Result<(), DatabaseError> {
        let wanted = self.pool.options().get_max_connections();
        let mut connections = Vec::new();
        for opened in 0..wanted {
            let Ok(mut connection) = self.pool.acquire().await else {
                tracing::warn!(
                    "the database accepted {opened} of {wanted} connections: lower --writers, or raise its max_connections"
                );
                break;
            };
            // The pool may have opened it before it was known whether there is a pooler.
            self.with_timeout(session::configure(&mut connection, &self.endpoints)).await?;
            connections.push(connection);
        }
        Ok(())
    }

    /// Whether the database has its tables, replies, and accepts the writes of an order.
    pub async fn is_ready(&self) -> bool {
        if !self.is_prepared.load(Ordering::SeqCst) || !self.is_primary().await {
            return false;
        }
        let result = self.with_timeout(self.write_nothing()).await;
        result.inspect_err(|error| tracing::warn!(%error, "the database would not accept an order")).is_ok()
    }

    /// Sends each kind of write of an order without any row, so that the server checks permissions and table locks.
    async fn write_nothing(&self) -> Result<(), sqlx::Error> {
        let mut tx = self.begin_with_lock_timeout(self.operation_timeout() / 4).await?;
        for (table, column) in [
            ("seckill_turns", "token"),
            ("seckill_orders", "pay_until"),
            ("seckill_lines", "quantity"),
            ("seckill_ledger", "delta"),
            ("seckill_new_events", "at"),
        ] {
            // Without `ignore`, MariaDB demands a value for each column even though there is no row.
            let text = format!(
                "insert {{ignore}} into {table} ({column}) select opens_at from seckill_sales where 1 = 0"
            );
            query!(self, &text).execute(&mut *tx).await?;
        }
        for (table, column) in
            [("seckill_turns", "token"), ("seckill_stock", "version"), ("seckill_epochs", "epoch")]
        {
            query!(self, &format!("update {table} set {column} = {column} where 1 = 0"))
                .execute(&mut *tx)
                .await?;
        }
        self.require_keys(&mut tx, &keys::PURCHASE).await?;
        tx.commit().await
    }

    /// Checks that the database replies.
    ///
    /// # Errors
    /// If it does not.
    pub async fn ping(&self) -> Result<(), DatabaseError> {
        self.with_timeout(sqlx::raw_sql("select 1").fetch_one(&self.pool)).await?;
        Ok(())
    }

    async fn is_primary(&self) -> bool {
        let dialect = self.endpoints.dialect;
        let text = format!(
            "select cast(case when {} then 1 else 0 end as {{int}})",
            session::accepts_writes(dialect)
        );
        let query = sqlx::raw_sql(AssertSqlSafe(dialect.sql(&text)));
        let row = self.with_timeout(query.fetch_one(&self.pool)).await;
        matches!(row.and_then(|row| row.try_get::<i64, _>(0)), Ok(1))
    }

    /// Finds the server that accepts writes, and uses it for all new connections. Creates nothing.
    ///
    /// # Errors
    /// `Unopened`.
    pub async fn find(&self) -> Result<(), DatabaseError> {
        let endpoints = &self.endpoints;
        let mut last_error = timed_out();
        for server in &endpoints.servers {
            match within(endpoints.timeout.unwrap_or(CONNECT_TIMEOUT), probe(server, endpoints.dialect)).await
            {
                Ok(route) => {
                    let is_pooled = endpoints.pooler.unwrap_or(route == Route::Forwarded);
                    endpoints.is_pooled.store(is_pooled, Ordering::SeqCst);
                    self.pool.set_connect_options(server.clone());
                    return Ok(());
                }
                Err(error) => last_error = with_advice(error),
            }
        }
        Err(DatabaseError::Unopened { place: endpoints.name(), error: last_error })
    }

    /// Returns the address, the login and the TLS settings of the current server, for a separate pool.
    #[must_use]
    pub fn connect_options(&self) -> AnyConnectOptions {
        AnyConnectOptions::clone(&self.pool.connect_options())
    }

    /// Switches to another server when that one becomes the primary. Never returns if the URL names several servers.
    pub async fn follow(&self) {
        while self.endpoints.servers.len() > 1 {
            sleep(PRIMARY_CHECK_INTERVAL).await;
            if !self.is_primary().await
                && let Err(error) = self.find().await
            {
                tracing::debug!(%error, "no server accepts writes");
            }
        }
    }

    /// Sends DDL only for what the catalog lacks, because even `if not exists` can wait for a table lock, and the
    /// orders of running nodes would queue behind it.
    async fn create_missing_tables(&self) -> Result<(), DatabaseError> {
        let dialect = self.endpoints.dialect;
        if dialect == Dialect::Sqlite {
            self.run_script("pragma journal_mode = wal".to_owned()).await?;
        }
        let existing = self.catalog().await?;
        let is_missing = |name: &str| !existing.iter().any(|found| found == name);
        for (name, statement) in dialect.tables() {
            if is_missing(name) {
                self.run_script(statement).await?;
            }
        }
        // The default fills the existing rows, and the inserts that omit the column.
        for column in ADDED_STOCK_COLUMNS.into_iter().filter(|column| is_missing(column)) {
            self.change_table(format!(
                "alter table seckill_stock add column {column} bigint not null default 0"
            ))
            .await?;
        }
        Ok(())
    }

    /// Returns the names of the tables, the indexes and the columns of `seckill_stock`.
    pub(super) async fn catalog(&self) -> Result<Vec<String>, DatabaseError> {
        self.fetch(query!(self, self.endpoints.dialect.catalog()).persistent(false), read_text).await
    }

    async fn create_feed_row(&self) -> Result<(), DatabaseError> {
        if self.fetch(query!(self, "select slot from seckill_feed"), |_| Ok(())).await?.is_empty() {
            let text = "insert {ignore} into seckill_feed (slot, last_place) values (1, 0) {nothing}";
            self.insert_if_absent(query!(self, text), keys::FEED).await?;
        }
        Ok(())
    }

    async fn create_overdue_index(&self) -> Result<(), DatabaseError> {
        if self.catalog().await?.iter().any(|name| name == OVERDUE_INDEX) {
            return Ok(());
        }
        match self
            .change_table(format!("create index {OVERDUE_INDEX} on seckill_orders (state, pay_until)"))
            .await
        {
            // MySQL has a separate permission for indexes, and a login without it must keep working.
            Err(error) if self.endpoints.dialect == Dialect::Mysql => {
                tracing::warn!(%error, "the index {OVERDUE_INDEX} was not created, so expiring orders may be slow");
                Ok(())
            }
            result => result,
        }
    }

    async fn change_table(&self, statement: String) -> Result<(), DatabaseError> {
        let mut tx = self.begin_with_lock_timeout(MIGRATION_LOCK_TIMEOUT).await?;
        sqlx::raw_sql(AssertSqlSafe(statement)).execute(&mut *tx).await?;
        Ok(tx.commit().await?)
    }

    pub(super) async fn run_script(&self, sql: String) -> Result<(), DatabaseError> {
        sqlx::raw_sql(AssertSqlSafe(sql)).execute(&self.pool).await?;
        Ok(())
    }
}

async fn retry_creation<F>(create: impl Fn() -> F) -> Result<(), DatabaseError>
where
    F: Future<Output = Result<(), DatabaseError>>,
{
    for _ in 0..MAX_CREATE_RETRIES {
        match create().await {
            // Each wait for a table lock stalls the running nodes, so the caller decides when to try again.
            Err(error) if !error.is_lock_timeout() => sleep(CREATE_RETRY_DELAY).await,
            result => return result,
        }
    }
    create().await
}

/// How a connection reaches its server.
#[derive(PartialEq, Eq)]
enum Route {
    Direct,
    /// PostgreSQL listens on another port than the one in the URL, as it does behind a pooler.
    Forwarded,
}

/// Connects to a server, and fails if it is a PostgreSQL replica.
async fn probe(server: &AnyConnectOptions, dialect: Dialect) -> Result<Route, sqlx::Error> {
    let mut connection = AnyConnection::connect_with(server).await?;
    let mut route = Route::Direct;
    if dialect == Dialect::Postgres {
        let query = sqlx::raw_sql("select pg_is_in_recovery(), current_setting('port')::int");
        let row = query.fetch_one(&mut connection).await?;
        if row.try_get(0)? {
            return Err(io::Error::other("the server accepts no writes").into());
        }
        if row.try_get::<i32, _>(1)? != i32::from(server.database_url.port().unwrap_or(5432)) {
            route = Route::Forwarded;
        }
    }
    connection.close().await?;
    Ok(route)
}

/// Replaces a failure to connect with its usual cause and remedy.
fn with_advice(error: sqlx::Error) -> sqlx::Error {
    if let Some(advice) = tls::advice(&error) {
        return sqlx::Error::InvalidArgument(advice);
    }
    let advice = match error {
        _ if error.to_string().contains("extra_float_digits") => {
            "its pooler rejects the driver; set ignore_startup_parameters = extra_float_digits in pgbouncer.ini"
        }
        sqlx::Error::Protocol(_) => "another kind of server listens there; check the host and port",
        _ => return error,
    };
    sqlx::Error::InvalidArgument(advice.to_owned())
}
