//! The fence for any driver, on the same marks as the fence for sqlx.

use std::error::Error as _;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use rusqlite::OptionalExtension as _;
use sqlx::{AssertSqlSafe, Connection as _, Row as _};
use tenure::ErrorKind;
use tenure::engine::Mode;
use tenure::fence::sql::{Check, Database as _, Dialect, script};
use tenure::fence::{FenceError, Mark, Stamp};
use tenure::reexports::tokio_postgres::{self, NoTls, error::SqlState};
use tenure_lab::patience::{HANG, until};

use super::databases::{Kind, TestDb};
use super::{enter, mark, stamp_of, writer};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

macro_rules! with_driver {
    ($module:ident, $driver:ty) => {
        with_driver!($module, $driver:
            random_entries_agree_with_sqlx,
            names_stay_text,
            nothing_is_written_outside_a_transaction,
            no_holder_is_admitted_without_the_table_or_its_key,
            a_caller_that_skips_a_step_is_not_admitted
        );
    };
    ($module:ident, $driver:ty: $($case:ident),*) => {
        mod $module { $(#[tokio::test] async fn $case() { super::$case::<$driver>().await })* }
    };
}

with_driver!(with_tokio_postgres, super::tokio_postgres::Client);
with_driver!(with_rusqlite, rusqlite::Connection);
with_driver!(with_mysql_as_text, sqlx::MySqlConnection);
#[cfg(feature = "mysql-async")]
with_driver!(with_mysql_async, mysql_async::Conn);

trait Driver: Sized {
    type DB: Kind;

    async fn open(url: &str) -> Self;
    async fn execute(&mut self, statement: &str) -> Result<Option<String>, BoxError>;

    async fn run(&mut self, statement: &str) {
        self.execute(statement).await.unwrap();
    }

    async fn enter(&mut self, name: &str, stamp: &Stamp) -> Result<(), FenceError> {
        let mut check = Check::new(Self::DB::DIALECT, None, name, stamp)?;
        while let Some(statement) = check.next_statement()? {
            check.record(self.execute(&statement).await)?;
        }
        Ok(())
    }

    /// Commits even after a rejection, which must not have changed the mark.
    async fn enter_and_commit(&mut self, name: &str, stamp: &Stamp) -> Result<(), FenceError> {
        self.run("begin").await;
        let entered = self.enter(name, stamp).await;
        self.run("commit").await;
        entered
    }
}

impl Driver for tokio_postgres::Client {
    type DB = sqlx::Postgres;

    async fn open(url: &str) -> Self {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
        tokio::spawn(connection);
        client
    }

    async fn execute(&mut self, statement: &str) -> Result<Option<String>, BoxError> {
        Ok(self.query_typed(statement, &[]).await?.first().map(|row| row.get(0)))
    }
}

impl Driver for rusqlite::Connection {
    type DB = sqlx::Sqlite;

    async fn open(url: &str) -> Self {
        rusqlite::Connection::open(url.trim_start_matches("sqlite://")).unwrap()
    }

    async fn execute(&mut self, statement: &str) -> Result<Option<String>, BoxError> {
        Ok(self.query_row(statement, [], |row| row.get(0)).optional()?)
    }
}

/// The quick tests have no other driver for MySQL, because it would take long to build.
impl Driver for sqlx::MySqlConnection {
    type DB = sqlx::MySql;

    async fn open(url: &str) -> Self {
        sqlx::MySqlConnection::connect(url).await.unwrap()
    }

    async fn execute(&mut self, statement: &str) -> Result<Option<String>, BoxError> {
        Ok(sqlx::raw_sql(AssertSqlSafe(statement)).fetch_all(self).await?.first().map(|row| row.get(0)))
    }
}

#[cfg(feature = "mysql-async")]
impl Driver for mysql_async::Conn {
    type DB = sqlx::MySql;

    async fn open(url: &str) -> Self {
        mysql_async::Conn::from_url(url.split('?').next().unwrap()).await.unwrap()
    }

    async fn execute(&mut self, statement: &str) -> Result<Option<String>, BoxError> {
        Ok(mysql_async::prelude::Queryable::query_first(self, statement).await?)
    }
}

#[track_caller]
fn assert_fails(entered: Result<(), FenceError>, kind: ErrorKind, text: &str) {
    let Err(FenceError::Store(error)) = entered else { panic!("{entered:?}") };
    assert!(error.kind() == kind && error.to_string().contains(text), "{error:?}");
}

async fn random_entries_agree_with_sqlx<D: Driver>() {
    let db = TestDb::<D::DB>::new().await;
    let mut driver = D::open(&db.url).await;
    let mut random = StdRng::seed_from_u64(1);
    // The largest tokens do not fit a double.
    let base = (1 << 63) - 200;
    let mut expected = Mark::default();
    for round in 0..120 {
        let mode = if random.random_bool(0.5) { Mode::Exclusive } else { Mode::Shared };
        let stamp = stamp_of("memory", "account/7", mode, base + round / 3 + random.random_range(0..4));
        let entered = if round == 0 || random.random_bool(0.7) {
            driver.enter_and_commit("a", &stamp).await
        } else {
            enter(&db, "a", &stamp).await
        };
        let model = expected.enter(mode, stamp.token()).map_err(|error| error.at("a"));
        expected = model.clone().unwrap_or(expected);
        assert_eq!(format!("{entered:?}"), format!("{:?}", model.map(drop)), "{stamp}");
        assert_eq!(mark(&db, "a").await, Some(expected));
    }
    let newest = base + 100;
    for other_lock in [
        stamp_of("redis", "account/7", Mode::Exclusive, newest),
        stamp_of("memory", "Account/7", Mode::Shared, newest),
        writer(newest).in_realm("eu").unwrap(),
    ] {
        let entered = driver.enter_and_commit("a", &other_lock).await;
        assert!(matches!(entered, Err(FenceError::Mismatch { .. })), "{entered:?}");
    }
    assert_eq!(mark(&db, "a").await, Some(expected));
    let degraded = driver.enter_and_commit("new", &writer(0)).await;
    assert!(matches!(degraded, Err(FenceError::Degraded { .. })), "{degraded:?}");
    let permits = stamp_of("memory", "k", Mode::Permits { take: 1, of: 2 }, 5);
    assert!(matches!(driver.enter_and_commit("new", &permits).await, Err(FenceError::Unsupported { .. })));
    assert_eq!(mark(&db, "new").await, None);
}

async fn names_stay_text<D: Driver>() {
    let db = TestDb::<D::DB>::new().await;
    let mut driver = D::open(&db.url).await;
    match D::DB::DIALECT {
        Dialect::Postgres => driver.run("set standard_conforming_strings = off").await,
        Dialect::MySql => {
            // Only MariaDB has the second mode, and only MariaDB executes this kind of comment.
            let modes = "concat('ANSI_QUOTES' /*M! , ',EMPTY_STRING_IS_NULL' */)";
            driver.run(&format!("set names latin1, sql_mode = {modes}")).await;
        }
        _ => {}
    }
    let longest = "ß".repeat(512);
    for name in ["a", "A", "a ", "it's", "\\'); drop table marks; --", "? $1 :x %s /", "注文/🔒", &longest]
    {
        let stamp = |token| stamp_of("memory", name, Mode::Exclusive, token);
        driver.enter_and_commit(name, &stamp(5)).await.unwrap();
        assert!(enter(&db, name, stamp(4)).await.unwrap_err().is_stale(), "{name}");
        enter(&db, name, stamp(7)).await.unwrap();
        assert!(driver.enter_and_commit(name, &stamp(6)).await.unwrap_err().is_stale(), "{name}");
    }
    assert_fails(driver.enter_and_commit("a\0b", &writer(1)).await, ErrorKind::Invalid, "control characters");
}

async fn nothing_is_written_outside_a_transaction<D: Driver>() {
    let db = TestDb::<D::DB>::new().await;
    let mut driver = D::open(&db.url).await;
    for _ in 0..2 {
        assert_fails(driver.enter("a", &writer(5)).await, ErrorKind::Invalid, "no open transaction");
        driver.run("begin").await;
        driver.enter("a", &writer(5)).await.unwrap();
        driver.run("rollback").await;
        assert_eq!(mark(&db, "a").await, None);
    }
}

async fn no_holder_is_admitted_without_the_table_or_its_key<D: Driver>() {
    let db = TestDb::<D::DB>::without_table().await;
    let mut driver = D::open(&db.url).await;
    let mut enter = async |name: &str, token| {
        driver.run("begin").await;
        let entered = driver.enter(name, &writer(token)).await;
        driver.run("rollback").await;
        entered
    };
    assert_fails(enter("a", 5).await, ErrorKind::Unavailable, "tenure");

    let table = if D::DB::DIALECT == Dialect::Postgres { "tenure.marks" } else { "tenure_marks" };
    let keyless =
        script(D::DB::DIALECT, None).unwrap().replace(" primary key", "").replace(" PRIMARY KEY", "");
    db.run(&Vec::from_iter(keyless.replace(", without rowid", "").split_terminator(";\n"))).await;
    db.run(&[
        &format!("insert into {table} values ('a', 'memory', '', 'account/7', 5, 0)"),
        &format!("create unique index too_wide on {table} (name, writers)"),
    ])
    .await;
    for (name, token) in [("a", 4), ("a", 5), ("a", 6), ("new", 1)] {
        assert_fails(enter(name, token).await, ErrorKind::Invalid, "lacks its unique key");
    }
    db.run(&[&format!("create unique index any_name on {table} (name)")]).await;
    assert!(enter("a", 4).await.unwrap_err().is_stale());
    enter("a", 6).await.unwrap();
}

async fn a_caller_that_skips_a_step_is_not_admitted<D: Driver>() {
    let db = TestDb::<D::DB>::new().await;
    enter(&db, "a", writer(4)).await.unwrap();
    let mut driver = D::open(&db.url).await;
    let new_check = || Check::new(D::DB::DIALECT, None, "a", writer(5)).unwrap();
    for skipped in ["insert", "select", "nothing"] {
        driver.run("begin").await;
        let mut check = new_check();
        let entered = loop {
            let Some(statement) = check.next_statement().unwrap() else { break Ok(()) };
            let row =
                if statement.starts_with(skipped) { Ok(None) } else { driver.execute(&statement).await };
            if let Err(error) = check.record(row) {
                break Err(error);
            }
        };
        driver.run("rollback").await;
        if skipped == "nothing" {
            entered.unwrap();
        } else {
            assert_fails(entered, ErrorKind::Internal, "did not confirm");
        }
        assert!(check.next_statement().is_err(), "a check must not admit a second transaction");
    }
    let mut unrecorded = new_check();
    unrecorded.next_statement().unwrap();
    assert_fails(unrecorded.next_statement().map(drop), ErrorKind::Invalid, "out of order");
}

/// The stale holder has taken its snapshot before the newer holder commits, and waits for that holder's row.
async fn enter_behind_a_newer_holder<D: Driver>(level: &str, waiting: &str) -> FenceError {
    let db = TestDb::<D::DB>::new().await;
    enter(&db, "a", writer(5)).await.unwrap();
    let mut stale = D::open(&db.url).await;
    stale.run(level).await;
    stale.run("begin").await;
    let table = if D::DB::DIALECT == Dialect::Postgres { "tenure.marks" } else { "tenure_marks" };
    // At this level, MySQL's read would lock the row.
    if !level.ends_with("serializable") {
        stale.run(&format!("select 'row' from {table}")).await;
    }
    let mut newer = D::open(&db.url).await;
    newer.run("begin").await;
    newer.enter("a", &writer(9)).await.unwrap();
    let commit = async {
        let is_waiting =
            async || D::DB::query_integer(&mut *db.pool.acquire().await.unwrap(), waiting).await > 0;
        until("the stale holder waits", HANG, is_waiting).await;
        newer.run("commit").await;
    };
    let stamp = writer(5);
    tokio::join!(stale.enter("a", &stamp), commit).0.unwrap_err()
}

#[tokio::test]
async fn a_concurrent_entry_is_judged_by_the_committed_mark_on_postgres() {
    for level in sqlx::Postgres::LEVELS {
        let waiting = "select count(*) from pg_locks where not granted";
        let error = enter_behind_a_newer_holder::<tokio_postgres::Client>(level, waiting).await;
        let driver_error = error.source().and_then(|source| source.downcast_ref::<tokio_postgres::Error>());
        let must_retry =
            driver_error.and_then(|error| error.code()) == Some(&SqlState::T_R_SERIALIZATION_FAILURE);
        assert!(
            if sqlx::Postgres::fails_to_serialize(level) { must_retry } else { error.is_stale() },
            "{error:?}"
        );
    }
}

#[tokio::test]
async fn a_concurrent_entry_is_judged_by_the_committed_mark_on_mysql() {
    for level in sqlx::MySql::LEVELS {
        let waiting = "select count(*) from information_schema.processlist where info like 'insert into%'";
        let error = enter_behind_a_newer_holder::<sqlx::MySqlConnection>(level, waiting).await;
        assert!(error.is_stale(), "{level}: {error:?}");
    }
}

/// A web server needs a future that is `Send`.
#[tokio::test]
async fn a_spawned_task_fences_a_write_under_its_lock_in_another_schema() {
    let db = TestDb::<sqlx::Postgres>::without_table().await;
    let mut client = tokio_postgres::Client::open(&db.url).await;
    client.batch_execute(&script(Dialect::Postgres, Some("Billing")).unwrap()).await.unwrap();
    let lock = tenure::connect("memory:").await.unwrap().mutex("k");
    let task = tokio::spawn(lock.run(async move |lease| {
        let tx = client.transaction().await?;
        let mut check = Check::new(Dialect::Postgres, Some("Billing"), "a", lease)?;
        while let Some(sql) = check.next_statement()? {
            check.record(tx.query_typed(&sql, &[]).await.map(|rows| rows.first().map(|row| row.get(0))))?;
        }
        tx.commit().await?;
        Ok::<_, BoxError>(lease.token().get())
    }));
    let token = task.await.unwrap().unwrap().unwrap();
    let fence = db.fence.clone().in_schema("Billing").unwrap();
    let shown = fence.show(&mut db.pool.acquire().await.unwrap(), "a").await.unwrap().unwrap();
    assert_eq!(shown.mark.writers, token);
}

#[tokio::test]
async fn the_plain_sql_of_the_guide_shares_the_marks() {
    let guide = include_str!("../../../../../docs/guides/fencing.md");
    let block = guide.split("```sql\n").nth(1).unwrap().split("```").next().unwrap();
    let [proof, check] = block.split_terminator(";\n").collect::<Vec<_>>().try_into().unwrap();
    let db = TestDb::<sqlx::Postgres>::new().await;
    let mut client = tokio_postgres::Client::open(&db.url).await;
    assert!(client.query(proof, &[]).await.is_err());
    let mut admits = async |name: &str, key: &str, token: i64| {
        let tx = client.transaction().await.unwrap();
        tx.query(proof, &[]).await.unwrap();
        let checked = tx.query(check, &[&name, &"memory", &key, &token]).await;
        tx.commit().await.unwrap();
        checked.map_err(|error| assert_eq!(error.code(), Some(&SqlState::DIVISION_BY_ZERO))).is_ok()
    };
    assert!(!admits("a", "account/7", 0).await);
    assert_eq!(mark(&db, "a").await, None);
    assert!(admits("a", "account/7", 5).await && admits("a", "account/7", 5).await);
    assert!(enter(&db, "a", writer(4)).await.unwrap_err().is_stale());
    enter(&db, "a", stamp_of("memory", "account/7", Mode::Shared, 7)).await.unwrap();
    for (key, token, is_admitted) in
        [("account/7", 7, false), ("other", 9, false), ("account/7", 9, true), ("account/7", 8, false)]
    {
        assert_eq!(admits("a", key, token).await, is_admitted, "{key} {token}");
    }
    assert_eq!(mark(&db, "a").await, Some(Mark { writers: 9, readers: 7 }));
}
