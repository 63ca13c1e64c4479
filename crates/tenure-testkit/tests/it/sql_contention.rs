//! The locks of other transactions on PostgreSQL and MySQL are neither a busy lock nor an outage.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use sqlx::{Connection as _, Executor as _, MySqlConnection, PgConnection};
use tenure::engine::{AcquireRequest, LockEntry, Mode, Owner, RenewRequest, Renewed};
use tenure::{ErrorKind, Key, Outage, Policy};
use tenure_lab::patience::{HANG, check_bound, until};
use tenure_testkit::harness::{Harness, MysqlHarness, PostgresHarness};

use crate::support::{acquiring, assert_refused, busy_of, connect, grant_of, in_time, take_a_turn};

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

fn is_row_awaited_on_postgres(postgres: &PostgresHarness) -> bool {
    let waiting =
        "select 1 from pg_stat_activity where wait_event_type = 'Lock' and datname = current_database()";
    !postgres.sql(waiting).is_empty()
}

fn is_row_awaited_on_mysql(mysql: &MysqlHarness) -> bool {
    let database = mysql.server().value("select database()");
    // On MySQL 9, `information_schema.processlist` fails while a statement contains binary data.
    mysql.server().sql("show full processlist").iter().any(|session| {
        let statement = session[7].as_deref().unwrap_or_default();
        session[3] == database && statement.contains("name = ") && statement.ends_with("for update")
    })
}

/// `lock` locks the rows of the keys that begin with `blocked`, and `is_row_awaited` asks the server whether a call
/// waits for a row.
async fn a_renewal_waits_for_its_row(url: String, lock: &'static str, is_row_awaited: impl Fn() -> bool) {
    let tenure = connect(&url).await;
    let engine = tenure.engine();
    let acquire = async |key: String, id: u128| {
        let request = AcquireRequest::new(
            Key::new(&key).unwrap(),
            Owner::from_id(id),
            Mode::Permits { take: 1, of: 200 },
            HOUR,
        );
        LockEntry { raw: Some(grant_of(engine.acquire(&request).await).raw), ..request.lock_entry() }
    };
    let blocked = join_all((1..=200).map(|id| acquire("blocked".to_owned(), id))).await;
    // These are more keys than a client remembers as blocked.
    let also_blocked = join_all((201..=300).map(|id| acquire(format!("blocked-{id}"), id))).await;
    let free = acquire("available".to_owned(), 1000).await;
    let mut other = Session::open(url.split('?').next().unwrap()).await;
    other.execute(lock).await;

    let began = Instant::now();
    let replies =
        engine.renew(&RenewRequest::new(&[&blocked[..], std::slice::from_ref(&free)].concat())).await;
    check_bound(began.elapsed(), Duration::from_secs(1));
    assert!(matches!(&replies[199..], [Renewed::Unknown(error), Renewed::Kept(_)] if error.is_contended()));
    assert_ne!(engine.renewal_group(&blocked[0]), engine.renewal_group(&free));

    let renewed = join_all(also_blocked.chunks(1).chain([&blocked[..]]).map(async |entries| {
        while !engine
            .renew(&RenewRequest::new(entries))
            .await
            .iter()
            .all(|reply| matches!(reply, Renewed::Kept(_)))
        {}
    }));
    let unblocked = async {
        until("the renewal waits for its row", HANG, async || is_row_awaited()).await;
        let began = Instant::now();
        assert!(matches!(
            engine.renew(&RenewRequest::new(std::slice::from_ref(&free))).await[..],
            [Renewed::Kept(_)]
        ));
        check_bound(began.elapsed(), Duration::from_millis(700));
        other.execute("commit").await;
    };
    in_time(async { tokio::join!(renewed, unblocked) }).await;
    for entry in blocked.iter().chain(&also_blocked).chain([&free]) {
        let _ = engine.release(entry).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r27_a_renewal_on_postgres_or_mysql_queues_for_its_row_and_delays_no_other_key() {
    let postgres = PostgresHarness::plain();
    let mysql = MysqlHarness::plain();
    for parameters in ["?timeout=60s", "?timeout=60s&connections=1"] {
        a_renewal_waits_for_its_row(
            postgres.server().url() + parameters,
            "begin; select from tenure.keys where key >= 'blocked' for update",
            || is_row_awaited_on_postgres(&postgres),
        )
        .await;
        a_renewal_waits_for_its_row(
            mysql.server().url() + parameters,
            "begin; select 1 from tenure_keys where name >= 'blocked' for update",
            || is_row_awaited_on_mysql(&mysql),
        )
        .await;
    }
}

/// `lock` locks the row of the key `blocked` in the session `other`.
async fn a_refresh_waits_for_its_row(
    h: &dyn Harness,
    mut other: Session,
    lock: &'static str,
    is_row_awaited: impl Fn() -> bool,
) {
    let url = h.client_url().unwrap() + "&timeout=60s&connections=1";
    let holder = connect(&url).await;
    let _held = holder.mutex("blocked").ttl(HOUR).acquire().await.unwrap();
    let tenure = connect(&url).await;
    let engine = tenure.engine();
    let proxy = h.faults().unwrap().line();
    let mut connections_opened_by_a_refresh = async |id: u128| {
        let request =
            AcquireRequest::new(Key::new("blocked").unwrap(), Owner::from_id(id), Mode::Exclusive, HOUR)
                .with_join(true);
        let _queued = busy_of(engine.acquire(&request).await);
        let before = proxy.connections();
        other.execute(lock).await;
        let refreshed = async {
            while matches!(
                engine.renew(&RenewRequest::new(&[request.lock_entry()])).await[..],
                [Renewed::Unknown(_)]
            ) {}
        };
        let unblocked = async {
            until("the refresh waits for its row", HANG, async || is_row_awaited()).await;
            other.execute("commit").await;
        };
        in_time(async { tokio::join!(refreshed, unblocked) }).await;
        let _ = engine.release(&request.lock_entry()).await.unwrap();
        proxy.connections() - before
    };

    take_a_turn(tenure.mutex("available").ttl(HOUR)).await;
    assert!(tenure.mutex("blocked").ttl(HOUR).try_acquire().await.unwrap().is_none());
    assert_eq!(connections_opened_by_a_refresh(1).await, 0, "the client has nothing else to renew");
    let _lease = tenure.mutex("available").ttl(HOUR).acquire().await.unwrap();
    assert_eq!(connections_opened_by_a_refresh(2).await, 1, "the first connection stays free for the lease");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r27_a_waiter_with_one_connection_to_postgres_queues_for_its_row() {
    let h = PostgresHarness::plain();
    let other = Session::open(&h.server().url()).await;
    let lock = "begin; select from tenure.keys where key = 'blocked' for update";
    a_refresh_waits_for_its_row(&h, other, lock, || is_row_awaited_on_postgres(&h)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn r27_a_waiter_with_one_connection_to_mysql_queues_for_its_row() {
    let h = MysqlHarness::plain();
    let other = Session::open(&h.server().url()).await;
    let lock = "begin; select 1 from tenure_keys where name = 'blocked' for update";
    a_refresh_waits_for_its_row(&h, other, lock, || is_row_awaited_on_mysql(&h)).await;
}

/// The wait for the row outlasts the client's timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retried_renewal_that_times_out_on_postgres_is_no_outage() {
    let postgres = PostgresHarness::plain();
    let url = postgres.server().url();
    let holder = connect(format!("{url}?timeout=60s")).await;
    let lease = holder.mutex("blocked").ttl(HOUR).acquire().await.unwrap();
    let entry = LockEntry {
        key: lease.key().clone(),
        owner: lease.owner(),
        mode: Mode::Exclusive,
        term: HOUR,
        raw: Some(1),
    };
    let impatient =
        tenure::Tenure::builder().url(format!("{url}?timeout=1s")).retry(tenure::Retry::default());
    let impatient = impatient.connect().await.unwrap();
    let mut other = Session::open(&url).await;
    other.execute("begin; select from tenure.keys for update").await;
    // On a busy machine, the batch can time out too.
    let times_out_as_contention = async || {
        let replies = impatient.engine().renew(&RenewRequest::new(std::slice::from_ref(&entry))).await;
        matches!(&replies[..], [Renewed::Unknown(error)] if error.may_have_taken_effect() && error.is_contended())
    };
    until("the retry times out", HANG, times_out_as_contention).await;
    other.execute("commit").await;
}
