//! The locks of other transactions on PostgreSQL and MySQL are neither a busy lock nor an outage.

use std::time::Duration;

use futures_util::future::join_all;
use sqlx::{Connection as _, Executor as _, MySqlConnection, PgConnection};
use tenure::{ErrorKind, Outage, Policy};
use tenure_testkit::harness::{MysqlHarness, PostgresHarness};

use crate::support::{acquiring, assert_refused, connect, in_time, take_a_turn};

const HOUR: Duration = Duration::from_secs(3600);

/// Another application's session.
enum Session {
    Postgres(PgConnection),
    Mysql(MySqlConnection),
}

impl Session {
    async fn open(url: &str) -> Session {
        if url.starts_with("mysql:") {
            Session::Mysql(MySqlConnection::connect(url).await.unwrap())
        } else {
            Session::Postgres(PgConnection::connect(url).await.unwrap())
        }
    }

    async fn execute(&mut self, sql: &'static str) {
        match self {
            Session::Postgres(connection) => connection.execute(sql).await.map(drop).unwrap(),
            Session::Mysql(connection) => connection.execute(sql).await.map(drop).unwrap(),
        }
    }
}

/// `lock` blocks the row of the key `idle`, and all new keys.
async fn tries_fail_and_waiters_wait(url: String, lock: &'static str) {
    let tenure = connect(format!("{url}?timeout=4s")).await;
    take_a_turn(tenure.mutex("idle")).await;
    let mut other = Session::open(&url).await;
    other.execute(lock).await;
    let policy = Policy::new().outage(Outage::RunWithoutLock(HOUR));
    let mutex = |key: &str| tenure.mutex(key).ttl(HOUR).policy(policy);
    let waiter = acquiring(mutex("awaited"));
    let impatient = tokio::spawn(mutex("impatient").acquire_within(Duration::from_secs(4)));
    // There are so many that the last ones time out in the client's queue.
    let locks: Vec<_> = (0..16).map(|index| mutex(&format!("new/{index}"))).chain([mutex("idle")]).collect();
    let tries = join_all(locks.iter().map(|lock| lock.try_acquire()));
    let (results, behind_a_try) = tokio::join!(biased; tries, async { Some(acquiring(mutex("new/0"))) });
    for result in results {
        assert_refused(&result.expect_err(&url), ErrorKind::Unavailable, "");
    }
    assert_eq!(impatient.await.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    drop(other);
    for waiter in behind_a_try.into_iter().chain([waiter]) {
        assert!(!in_time(waiter).await.unwrap().is_degraded());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_key_on_postgres_or_mysql_is_not_busy_and_degrades_no_lease() {
    let postgres = PostgresHarness::plain();
    let mysql = MysqlHarness::plain();
    tokio::join!(
        tries_fail_and_waiters_wait(
            postgres.server().url(),
            "begin; select pg_advisory_xact_lock(7310586371929040742) from tenure.keys for update",
        ),
        tries_fail_and_waiters_wait(
            mysql.server().url(),
            "begin; select 1 from tenure_keys, tenure_meta for update"
        ),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_blocked_session_lock_on_postgres_degrades_no_lease() {
    let postgres = PostgresHarness::plain();
    let url = postgres.server().url();
    let tenure = connect(format!("{url}?hold=session&timeout=60s")).await;
    take_a_turn(tenure.mutex("idle")).await;
    let mut other = Session::open(&url).await;
    other.execute("begin; select from tenure.session_holds for update").await;
    let lock = tenure.mutex("idle").policy(Policy::new().outage(Outage::RunWithoutLock(HOUR)));
    assert_eq!(lock.try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tries_that_race_for_a_new_key_on_postgres_or_mysql_are_granted_or_busy() {
    let postgres = PostgresHarness::plain();
    let mysql = MysqlHarness::plain();
    for url in [postgres.server().url(), mysql.server().url()] {
        let clients = join_all([(); 4].map(|()| connect(format!("{url}?timeout=60s")))).await;
        for key in 0..100 {
            let tries = clients.iter().map(|client| client.mutex(key.to_string()).ttl(HOUR).try_acquire());
            let leases: Vec<_> = join_all(tries).await.into_iter().filter_map(Result::unwrap).collect();
            assert_eq!(leases.len(), 1);
            for lease in leases {
                let _ = lease.release().await.unwrap();
            }
        }
    }
}

async fn inspects_after_a_table_lock(
    url: String,
    parameters: &str,
    lock: &'static str,
) -> tenure::Result<()> {
    let tenure = connect(format!("{url}?timeout=60s{parameters}")).await;
    let mut other = Session::open(&url).await;
    other.execute(lock).await;
    let unlock = async move {
        // This is longer than any wait with the default timeout.
        tokio::time::sleep(Duration::from_secs(4)).await;
        drop(other);
    };
    tokio::join!(tenure.inspect("k"), unlock).0.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_timeout_decides_how_long_postgres_and_mysql_wait_for_a_table() {
    let postgres = PostgresHarness::plain();
    let mysql = MysqlHarness::plain();
    let results = join_all([
        inspects_after_a_table_lock(postgres.server().url(), "", "begin; lock tenure.notes"),
        inspects_after_a_table_lock(postgres.server().url(), "&connections=1", "begin; lock tenure.holds"),
        inspects_after_a_table_lock(
            postgres.server().url(),
            "&hold=session",
            "begin; lock tenure.session_notes",
        ),
        inspects_after_a_table_lock(mysql.server().url(), "", "lock tables tenure_notes write"),
    ])
    .await;
    assert!(results.iter().all(Result::is_ok), "{results:#?}");
}
