//! Measures the cost of a fence by alternating the same transaction with and without it.

use std::ffi::OsString;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use sqlx::{AssertSqlSafe, Connection as _};
use tenure::Lease;
use tenure::engine::sqlite;
use tenure::fence::sql::MAX_LISTED;
use tokio::task::JoinSet;

use super::figures::Figures;
use super::load::{Window, joined};
use super::{Bench, Result};
use crate::args::engine_url::{is_database, sqlite_path};
use crate::client::database::{Database, DatabaseConnection};
use crate::output::latency::Latencies;

/// The latencies of the two variants of the transaction.
#[derive(Default)]
struct Comparison {
    unfenced: Latencies,
    fenced: Latencies,
}

/// The table and the high-water marks of this benchmark. With SQLite, they are in a separate file next to the lock
/// file.
pub(super) struct Fixture {
    /// The URL may contain a password, so use it only to connect.
    url: String,
    table: String,
    /// The prefix of the names of the high-water marks.
    mark_prefix: String,
    file: Option<OsString>,
    is_used: AtomicBool,
}

impl Fixture {
    /// Returns `None` unless the URL names an SQL database. `namespace` is the benchmark's key prefix.
    pub(super) fn of(url: &str, namespace: &str) -> Option<Fixture> {
        let name = namespace.trim_end_matches(':').replace(':', "-");
        let path = sqlite_path(url).into_os_string();
        let is_file = url.starts_with("sqlite:") && !path.is_empty();
        let file = is_file.then(|| OsString::from_iter([path, format!(".{name}").into()]));
        (is_file || is_database(url)).then(|| Fixture {
            url: file.as_ref().map_or(url.to_owned(), |file| sqlite::url_of(file.as_ref())),
            table: format!("{}_rows", name.replace('-', "_")),
            mark_prefix: format!("{namespace}fence:"),
            file,
            is_used: AtomicBool::new(false),
        })
    }

    /// Creates the table. The table of marks must come from `tenure init`, except in the benchmark's own SQLite file.
    pub(super) async fn prepare(&self) -> Result<()> {
        let store = Database::from_url(&self.url)?;
        self.is_used.store(true, Ordering::Relaxed);
        if let Some(file) = &self.file {
            std::fs::File::create_new(file)?;
        }
        let mut open = store.open().await?;
        match self.file {
            Some(_) => open.create().await?,
            None => open.list("", None, 0).await.map(|_| ())?,
        }
        let name = match &open {
            DatabaseConnection::Postgres(..) => "bytea",
            DatabaseConnection::Mysql(..) => "varbinary(255)",
            DatabaseConnection::Sqlite(..) => "blob",
        };
        let table = &self.table;
        open.execute(&format!("create table {table} (name {name} primary key, value bigint not null)"))
            .await?;
        open.close().await;
        Ok(())
    }

    pub(super) async fn remove(&self) -> Result<()> {
        if !self.is_used.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        if let Some(file) = &self.file {
            for suffix in ["", "-journal", "-wal", "-shm"] {
                match std::fs::remove_file(OsString::from_iter([file.clone(), suffix.into()])) {
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
                    _ => {}
                }
            }
            return Ok(());
        }
        let mut open = Database::from_url(&self.url)?.open().await?;
        open.execute(&format!("drop table if exists {}", self.table)).await?;
        for mark in open.list(&self.mark_prefix, None, MAX_LISTED).await? {
            open.reset(&mark.name).await?;
        }
        open.close().await;
        Ok(())
    }
}

/// Measures `tasks` tasks, each with its own row, high-water mark, lease and connection.
pub(super) async fn measure(bench: &Bench, tasks: usize, span: Duration) -> Result<Figures> {
    let fixture = bench.target.fixture.clone().ok_or("this engine's store has no SQL fence")?;
    let tenure = bench.connect().await?;
    let store = Database::from_url(&fixture.url)?;
    let mut ready = Vec::new();
    for task in 0..tasks {
        let name = format!("{}{task}", fixture.mark_prefix);
        let lease = tenure.mutex(bench.target.key(&format!("fence:{task}"))).acquire().await?;
        ready.push((store.open().await?, name, lease));
    }
    let window = Window::after_warming_up(span);
    let mut set: JoinSet<Result<Comparison>> = JoinSet::new();
    for (open, name, lease) in ready {
        let fixture = fixture.clone();
        set.spawn(async move { alternate(open, &fixture.table, &name, &lease, window).await });
    }
    let mut without = Latencies::default();
    let mut with = Latencies::default();
    for comparison in joined(set).await? {
        without.0.add(&comparison.unfenced.0)?;
        with.0.add(&comparison.fenced.0)?;
    }
    Ok(vec![
        ("unfenced_p50_ms", without.quantile(0.5)),
        ("unfenced_p99_ms", without.quantile(0.99)),
        ("fenced_p50_ms", with.quantile(0.5)),
        ("fenced_p99_ms", with.quantile(0.99)),
        ("added_p50_ms", with.quantile(0.5) - without.quantile(0.5)),
        ("over_unfenced", with.quantile(0.5) / without.quantile(0.5)),
    ])
}

/// Alternates the transaction without and with the fence until the window ends.
async fn alternate(
    open: DatabaseConnection,
    table: &str,
    name: &str,
    lease: &Lease,
    window: Window,
) -> Result<Comparison> {
    let delete = |placeholder| format!("delete from {table} where name = {placeholder}");
    let insert = |placeholder| format!("insert into {table} (name, value) values ({placeholder}, 0)");
    let update = |placeholder| format!("update {table} set value = value + 1 where name = {placeholder}");
    // A macro, because the types differ for each database.
    macro_rules! with_sqlx {
        ($connection:ident, $fence:ident, $begin:literal, $placeholder:literal) => {{
            for statement in [delete($placeholder), insert($placeholder)] {
                let statement = sqlx::query(AssertSqlSafe(statement));
                statement.bind(name.as_bytes()).execute(&mut $connection).await?;
            }
            let update = update($placeholder);
            let mut turns = Turns::new(window);
            while let Some(is_fenced) = turns.next_is_fenced() {
                let mut transaction = $connection.begin_with($begin).await?;
                if is_fenced {
                    $fence.enter(&mut transaction, name, lease).await?;
                }
                let update = sqlx::query(AssertSqlSafe(update.clone()));
                update.bind(name.as_bytes()).execute(&mut *transaction).await?;
                transaction.commit().await?;
            }
            Ok(turns.comparison)
        }};
    }
    match open {
        DatabaseConnection::Postgres(connection, marks) => {
            let client = connection.client();
            for statement in [delete("$1"), insert("$1")] {
                client.execute(&statement, &[&name.as_bytes()]).await?;
            }
            let update = client.prepare(&update("$1")).await?;
            let mut turns = Turns::new(window);
            while let Some(is_fenced) = turns.next_is_fenced() {
                connection.execute("begin").await?;
                if is_fenced {
                    marks.enter(&connection, name, &lease.into()).await?;
                }
                client.execute(&update, &[&name.as_bytes()]).await?;
                connection.execute("commit").await?;
            }
            Ok(turns.comparison)
        }
        DatabaseConnection::Mysql(mut connection, fence) => with_sqlx!(connection, fence, "begin", "?"),
        DatabaseConnection::Sqlite(mut connection, fence) => {
            with_sqlx!(connection, fence, "begin immediate", "?1")
        }
    }
}

/// Times the two variants of the transaction in turns.
struct Turns {
    window: Window,
    comparison: Comparison,
    /// Whether the running transaction is fenced, and when it began.
    running: Option<(bool, Instant)>,
}

impl Turns {
    fn new(window: Window) -> Turns {
        Turns { window, comparison: Comparison::default(), running: None }
    }

    /// Records the transaction that has just ended, and returns the variant of the next. The last one is fenced.
    fn next_is_fenced(&mut self) -> Option<bool> {
        if let Some((was_fenced, begun)) = self.running
            && self.window.contains(begun)
        {
            let times = if was_fenced { &mut self.comparison.fenced } else { &mut self.comparison.unfenced };
            times.record(begun.elapsed());
        }
        let is_fenced = matches!(self.running, Some((false, _)));
        let now = Instant::now();
        self.running = Some((is_fenced, now));
        (is_fenced || !self.window.is_over(now)).then_some(is_fenced)
    }
}
