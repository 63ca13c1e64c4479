//! Optimistic locking, on each database.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, MySqlConnection, MySqlPool, PgConnection, PgPool, SqlitePool};
use tenure::version::{self, IsConflict as _, VersionError, Versioned, Written as _};
use tenure::{Background, Retry};
use tenure_lab::server::{MariadbOptions, MariadbServer, PostgresOptions, PostgresServer};

const TABLE: &str = "create table accounts (id bigint primary key, balance bigint not null, version bigint not null default 0)";

/// Many tasks read, wait a little, and write: each addition counts once.
macro_rules! additions {
    ($pool:ty, $url:expr, $read:expr, $write:expr) => {{
        let pool = <$pool>::connect($url).await.unwrap();
        sqlx::query(TABLE).execute(&pool).await.unwrap();
        let insert = "insert into accounts (id, balance) values (7, 0), (8, 0)";
        sqlx::query(insert).execute(&pool).await.unwrap();
        let conflicts = Arc::new(AtomicU32::new(0));
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..6 {
            let pool = pool.clone();
            let conflicts = conflicts.clone();
            tasks.spawn(async move {
                let patient = Retry::new(1000, Duration::from_millis(2)).factor(2).jitter(100);
                let patient = patient.cap(Duration::from_millis(50));
                for _ in 0..10 {
                    let added = version::retry(&patient, async || {
                        let mut transaction = pool.begin().await?;
                        let read = sqlx::query_as($read).bind(7_i64);
                        let account: Versioned<(i64,)> = read.fetch_one(&mut *transaction).await?;
                        tokio::time::sleep(Duration::from_millis(1)).await;
                        let write =
                            sqlx::query($write).bind(account.value.0 + 1).bind(7_i64).bind(account.version);
                        let written = write.execute(&mut *transaction).await?.written();
                        conflicts.fetch_add(u32::from(written.is_err()), Ordering::Relaxed);
                        written?;
                        transaction.commit().await?;
                        Ok::<_, VersionError>(())
                    });
                    added.await.unwrap();
                }
            });
        }
        tasks.join_all().await;
        let read = sqlx::query_as("select balance, version from accounts where id = 7");
        let account: (i64, i64) = read.fetch_one(&pool).await.unwrap();
        assert_eq!(account, (60, 60));

        // Writing the same value counts as a write too. An old version and a deleted row are conflicts.
        let write =
            |version: i64, id: i64| sqlx::query($write).bind(60_i64).bind(id).bind(version).execute(&pool);
        write(60, 7).await.unwrap().written().unwrap();
        assert!(write(60, 7).await.unwrap().written().unwrap_err().is_conflict());
        assert!(write(0, 9).await.unwrap().written().unwrap_err().is_conflict());
        let all = sqlx::query("update accounts set version = version + 1").execute(&pool).await.unwrap();
        assert!(matches!(all.written(), Err(VersionError::TooMany(2))));
        conflicts.load(Ordering::Relaxed)
    }};
}

const QUESTION_MARKS: (&str, &str) = (
    "select balance, version from accounts where id = ?",
    "update accounts set balance = ?, version = version + 1 where id = ? and version = ?",
);
const NUMBERS: (&str, &str) = (
    "select balance, version from accounts where id = $1",
    "update accounts set balance = $1, version = version + 1 where id = $2 and version = $3",
);

#[tokio::test]
async fn no_addition_is_lost_on_postgres() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    let url = format!("{}?sslmode=disable", server.url());
    assert!(additions!(PgPool, &url, NUMBERS.0, NUMBERS.1) > 0);
}

#[tokio::test]
async fn no_addition_is_lost_on_mariadb() {
    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    let url = format!("{}?ssl-mode=disabled", server.url());
    // By default a MySQL transaction reads its own snapshot, and updates the latest version: that is a conflict.
    assert!(additions!(MySqlPool, &url, QUESTION_MARKS.0, QUESTION_MARKS.1) > 0);
}

#[tokio::test]
async fn no_addition_is_lost_on_sqlite() {
    let folder = tempfile::tempdir().unwrap();
    let url = format!("sqlite://{}?mode=rwc", folder.path().join("data.db").display());
    // SQLite itself refuses a transaction that read before another wrote: the conflict comes before the update.
    additions!(SqlitePool, &url, QUESTION_MARKS.0, QUESTION_MARKS.1);
}

/// A serialization failure and a deadlock are conflicts, but an invalid statement is not.
#[tokio::test]
async fn serialization_failures_and_deadlocks_are_conflicts() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    let url = format!("{}?sslmode=disable", server.url());
    let mut one = PgConnection::connect(&url).await.unwrap();
    let mut two = PgConnection::connect(&url).await.unwrap();
    sqlx::query(TABLE).execute(&mut one).await.unwrap();
    sqlx::query("insert into accounts (id, balance) values (7, 0)").execute(&mut one).await.unwrap();
    let write = "update accounts set balance = 1 where id = 7";
    let mut early = one.begin_with("begin isolation level serializable").await.unwrap();
    sqlx::query("select 1 from accounts").execute(&mut *early).await.unwrap();
    sqlx::query(write).execute(&mut two).await.unwrap();
    let error = sqlx::query(write).execute(&mut *early).await.unwrap_err();
    assert!(error.is_conflict(), "{error:?}");
    let error = sqlx::query("select nothing").execute(&mut two).await.unwrap_err();
    assert!(!error.is_conflict(), "{error:?}");
    assert!(!sqlx::Error::RowNotFound.is_conflict());

    let server = MariadbServer::start(MariadbOptions::default()).unwrap();
    let url = format!("{}?ssl-mode=disabled", server.url());
    let mut one = MySqlConnection::connect(&url).await.unwrap();
    let mut two = MySqlConnection::connect(&url).await.unwrap();
    sqlx::query(TABLE).execute(&mut one).await.unwrap();
    sqlx::query("insert into accounts (id, balance) values (7, 0), (8, 0)").execute(&mut one).await.unwrap();
    let write =
        |id: i64| sqlx::query(AssertSqlSafe(format!("update accounts set balance = 1 where id = {id}")));
    let mut first = one.begin().await.unwrap();
    let mut second = two.begin().await.unwrap();
    write(7).execute(&mut *first).await.unwrap();
    write(8).execute(&mut *second).await.unwrap();
    let (one, two) = tokio::join!(write(8).execute(&mut *first), write(7).execute(&mut *second));
    let error = one.and(two).unwrap_err();
    assert!(error.is_conflict(), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn retries_are_bounded_and_delayed() {
    let policy = Retry::new(4, Duration::from_millis(100)).factor(2).jitter(0);
    let background = Background::on_this_runtime(1);
    let begun = tokio::time::Instant::now();
    let mut tries = 0;
    let answer: Result<(), VersionError> = version::retry_with(&policy, &background, || {
        tries += 1;
        async { Err(VersionError::Conflict) }
    })
    .await;
    assert!(matches!(answer, Err(VersionError::Conflict)));
    assert_eq!((tries, begun.elapsed().as_millis()), (4, 700));

    // Any other error ends the retries; so does success.
    let mut tries = 0;
    let answer: Result<(), VersionError> = version::retry(&version::POLICY, || {
        tries += 1;
        async move { Err(if tries < 3 { VersionError::Conflict } else { VersionError::TooMany(2) }) }
    })
    .await;
    assert!(matches!(answer, Err(VersionError::TooMany(2))));
    assert_eq!(tries, 3);

    // A policy that is out of range is clamped, and the caller's errors may be boxed.
    let none = Retry::new(0, Duration::ZERO).factor(0).jitter(500);
    let mut tries = 0;
    let answer: Result<(), Box<dyn std::error::Error + Send + Sync>> = version::retry(&none, || {
        tries += 1;
        async { Err(VersionError::Conflict.into()) }
    })
    .await;
    assert!(answer.unwrap_err().is_conflict());
    assert_eq!(tries, 1);
}
