//! The baselines of a database: one row per lock, inserted and deleted in separate commits through the engine's
//! driver.
//!
//! The database's settings are not changed, so a commit costs the engine and the raw client the same.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::poll_fn;
use sqlx::mysql::MySqlConnectOptions;
use sqlx::{AssertSqlSafe, ConnectOptions, SqlSafeStr};
use tenure::engine::{mysql, postgres};
use tokio::sync::Mutex;
use tokio_postgres::{AsyncMessage, Client, Config, NoTls};

use super::Result;
use super::load::{Load, closed_loop, in_a_task, shared};
use super::target::Store;
use crate::args::engine_url::parse_without_tls;

/// The owner in each row.
const OWNER: &[u8] = &[0; 16];

/// Returns `None` unless the URL names a database without TLS, whose cost would distort the comparison. `namespace` is
/// the benchmark's key prefix.
pub(super) fn of(url: &str, namespace: &str) -> Option<Store> {
    let parsed = parse_without_tls(url)?;
    // The table name needs no quoting, because the namespace is generated from hexadecimal digits.
    let table = namespace.trim_end_matches(':').replace([':', '-'], "_");
    if parsed.scheme == "mysql" {
        return Some(Store::Mysql(Mysql { options: mysql::Mysql::options(url).ok()?.login(), table }));
    }
    let mut config = postgres::Postgres::options(url).ok()?.config();
    config.application_name("tenure bench");
    Some(Store::Postgres(Postgres {
        config,
        table,
        uses_advisory_locks: parsed.parameter("hold") == Some("session"),
    }))
}

/// PostgreSQL: prepared statements, pipelined by the driver.
#[derive(Clone)]
pub(super) struct Postgres {
    config: Config,
    /// The table and the sequence of the baselines.
    table: String,
    /// Whether the engine uses session-level advisory locks. The raw client then uses them too.
    uses_advisory_locks: bool,
}

impl Postgres {
    /// A connection that lives as long as its client.
    async fn open(&self) -> Result<Client> {
        let (client, connection) = self.config.connect(NoTls).await?;
        tokio::spawn(connection);
        Ok(client)
    }

    pub(super) async fn prepare(&self) -> Result<()> {
        let table = &self.table;
        let create = format!(
            "create table {table} (key text collate \"C\" primary key, owner bytea not null, until bigint not null); \
             create sequence {table}_seq"
        );
        let created = self.open().await?.batch_execute(&create).await;
        let advice =
            "the raw benchmark must be able to create a table in the first schema of the search path";
        // Prefer the server's message: the driver's says only that the server failed.
        let described = |error: tokio_postgres::Error| {
            error.as_db_error().map_or_else(|| error.to_string(), |error| error.message().to_owned())
        };
        Ok(created.map_err(|error| format!("{}: {advice}", described(error)))?)
    }

    /// Measures tasks that share the connections. Each task waits only for its own reply.
    pub(super) async fn raw(&self, tasks: usize, span: Duration) -> Result<Load> {
        let table = &self.table;
        let (acquire, release) = if self.uses_advisory_locks {
            (
                format!("select pg_try_advisory_lock($1), nextval('{table}_seq')"),
                "select pg_advisory_unlock($1)".to_owned(),
            )
        } else {
            (
                format!("insert into {table} (key, owner, until) values ($1, $2, $3)"),
                format!("delete from {table} where key = $1 and owner = $2"),
            )
        };
        let prepared = || async {
            let client = self.open().await?;
            Ok(Arc::new((client.prepare(&acquire).await?, client.prepare(&release).await?, client)))
        };
        let uses_advisory_locks = self.uses_advisory_locks;
        closed_loop(shared(tasks, prepared).await?, span, |(task, connection), mut turns| async move {
            let (acquire, release, client) = &*connection;
            // Advisory locks are identified by numbers. Other clients are unlikely to use those near the maximum.
            let number = i64::MAX - task as i64;
            let key = format!("raw:{task}");
            while turns.next_cycle() {
                if uses_advisory_locks {
                    client.query_one(acquire, &[&number]).await?;
                    client.query_one(release, &[&number]).await?;
                } else {
                    client.execute(acquire, &[&key, &OWNER, &i64::MAX]).await?;
                    client.execute(release, &[&key, &OWNER]).await?;
                }
            }
            Ok(turns)
        })
        .await
    }

    /// The time from `NOTIFY` to its delivery on another connection, after an idle period.
    pub(super) async fn message(&self, idle: Duration) -> Result<Duration> {
        let (listener, mut connection) = self.config.connect(NoTls).await?;
        let arrival = in_a_task(async move {
            while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
                if let AsyncMessage::Notification(_) = message? {
                    return Ok(Instant::now());
                }
            }
            Err("the listening connection was closed".into())
        });
        listener.batch_execute(&format!("listen {}", self.table)).await?;
        let sender = self.open().await?;
        let notify = sender.prepare("select pg_notify($1, $2)").await?;
        tokio::time::sleep(idle).await;
        let sent = Instant::now();
        sender.execute(&notify, &[&self.table, &"x"]).await?;
        Ok(arrival.await?.saturating_duration_since(sent))
    }

    pub(super) async fn facts(&self) -> Result<String> {
        let client = self.open().await?;
        let mut facts = Vec::new();
        for name in ["server_version", "fsync", "synchronous_commit"] {
            let row = client.query_one("select current_setting($1)", &[&name]).await?;
            facts.push(row.try_get::<_, String>(0)?);
        }
        let version = facts[0].split(' ').next().unwrap_or_default();
        Ok(format!("postgres {version} (fsync {}, synchronous_commit {})", facts[1], facts[2]))
    }

    pub(super) async fn remove_all(&self) -> Result<()> {
        let table = &self.table;
        let drop = format!("drop table if exists {table}; drop sequence if exists {table}_seq");
        Ok(self.open().await?.batch_execute(&drop).await?)
    }
}

/// MySQL and MariaDB: prepared statements, one at a time on a connection.
#[derive(Clone)]
pub(super) struct Mysql {
    options: MySqlConnectOptions,
    /// The table of the baselines.
    table: String,
}

impl Mysql {
    async fn run(&self, sql: String) -> Result<()> {
        let mut connection = self.options.connect().await?;
        let done = sqlx::query(AssertSqlSafe(sql)).execute(&mut connection).await;
        done.map_err(|error| format!("{error}: the raw benchmark must be able to create a table"))?;
        Ok(())
    }

    pub(super) async fn prepare(&self) -> Result<()> {
        let create = format!(
            "create table {} (name varbinary(1024) primary key, owner binary(16) not null, until bigint not null) \
             engine=innodb",
            self.table
        );
        self.run(create).await
    }

    /// Measures tasks that take turns on the connections.
    pub(super) async fn raw(&self, tasks: usize, span: Duration) -> Result<Load> {
        let pool =
            shared(tasks, || async { Ok(Arc::new(Mutex::new(self.options.connect().await?))) }).await?;
        let sql = |text: String| AssertSqlSafe(text).into_sql_str();
        let acquire = sql(format!("insert into {} (name, owner, until) values (?, ?, ?)", self.table));
        let release = sql(format!("delete from {} where name = ? and owner = ?", self.table));
        closed_loop(pool, span, |(task, connection), mut turns| {
            let key = format!("raw:{task}").into_bytes();
            let acquire = acquire.clone();
            let release = release.clone();
            async move {
                while turns.next_cycle() {
                    let insert = sqlx::query(acquire.clone()).bind(&key).bind(OWNER).bind(i64::MAX);
                    insert.execute(&mut *connection.lock().await).await?;
                    let delete = sqlx::query(release.clone()).bind(&key).bind(OWNER);
                    delete.execute(&mut *connection.lock().await).await?;
                }
                Ok(turns)
            }
        })
        .await
    }

    pub(super) async fn facts(&self) -> Result<String> {
        let mut connection = self.options.connect().await?;
        let query = "select cast(concat(version(), ' (innodb_flush_log_at_trx_commit ', \
                     @@innodb_flush_log_at_trx_commit, ', log_bin ', @@log_bin, ')') as char)";
        let facts: String = sqlx::query_scalar(query).fetch_one(&mut connection).await?;
        Ok(format!("mysql {facts}"))
    }

    pub(super) async fn remove_all(&self) -> Result<()> {
        self.run(format!("drop table if exists {}", self.table)).await
    }
}

#[cfg(test)]
mod tests {
    use super::super::load::connections;
    use super::*;

    #[test]
    fn raw_limits_need_a_database_without_tls() {
        for (url, measured) in [
            ("postgres://u:p@127.0.0.1:5432/d", true),
            ("postgresql://localhost/d?schema=x&ttl=5s", true),
            ("postgres://[::1]/d", true),
            ("postgres://db.example/d", false),
            ("postgres://db.example/d?sslmode=disable", true),
            ("postgres://127.0.0.1/d?sslmode=require", false),
            ("mysql://u@127.0.0.1:3306/d", true),
            ("mysql://db.example/d", false),
            ("mysql://127.0.0.1/d?tls=require", false),
            ("redis://127.0.0.1", false),
            ("nonsense", false),
        ] {
            assert_eq!(of(url, "tenure-bench:1:").is_some(), measured, "{url}");
        }
        assert_eq!([1, 8, 32, 256].map(connections), [1, 8, 32, 32]);
    }
}

#[cfg(all(test, feature = "_server-tests"))]
mod server_tests {
    use super::super::load::until_counted;
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_raw_client_works_against_mysql() {
        let server = tenure_lab::server::MariadbServer::start(Default::default()).unwrap();
        let sql = of(&server.url(), "tenure-bench:1:").unwrap();
        sql.prepare().await.unwrap();
        until_counted(|span| sql.raw(4, span)).await;
        let facts = sql.facts().await.unwrap().unwrap();
        assert!(facts.starts_with("mysql 1") && facts.contains("log_bin "), "{facts}");
        sql.remove_all().await.unwrap();
        sql.remove_all().await.unwrap();
        assert!(server.sql("show tables").is_empty());
    }

    /// Covers both kinds of baselines and a notification, and checks that no table is left.
    #[tokio::test(flavor = "multi_thread")]
    async fn the_raw_client_works_against_postgres() {
        let server = tenure_lab::server::PostgresServer::start(Default::default()).unwrap();
        for parameters in ["", "?hold=session"] {
            let sql = of(&format!("{}{parameters}", server.url()), "tenure-bench:1:").unwrap();
            sql.prepare().await.unwrap();
            until_counted(|span| sql.raw(4, span)).await;
            sql.clone().message(Duration::from_millis(5)).await.unwrap();
            let facts = sql.facts().await.unwrap().unwrap();
            assert!(facts.starts_with("postgres 1") && facts.contains("fsync o"), "{facts}");
            sql.remove_all().await.unwrap();
            sql.remove_all().await.unwrap();
        }
        assert_eq!(
            server.value("select count(*) from pg_tables where schemaname = 'public'").as_deref(),
            Some("0")
        );
        let error = of("postgres://nobody:secret@127.0.0.1:1/d", "x:").unwrap().prepare().await.unwrap_err();
        assert!(!error.to_string().contains("secret"), "{error}");
    }
}
