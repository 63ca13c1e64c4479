//! The SQL fence in concurrent and failing transactions, and the statements and permissions that it needs.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use sqlx::{Connection as _, MySql, Pool, Postgres, Sqlite};
use tenure::engine::Mode;
use tenure::fence::sql::Fence;
use tenure::fence::{FenceError, Guard as _, Mark};
use tenure_lab::patience::HANG;
use tenure_lab::proxy::{Direction, Pg, Proxy, Verdict};
use tenure_lab::server::{PostgresOptions, PostgresServer};

use super::databases::{Kind, TestDb, dedicated_connection, pool};
use super::{mark, stamp_of, writer};

on_each_database!(
    a_concurrent_entry_waits_and_sees_the_committed_token,
    concurrent_writers_commit_in_token_order,
);

/// Enters the fence from another task and in another transaction, as a concurrent request would.
fn spawn_enter<DB: Kind>(
    pool: &Pool<DB>,
    fence: &Fence<DB>,
    token: u64,
) -> tokio::task::JoinHandle<Result<(), FenceError>> {
    let pooled_fence = fence.clone().over(pool.clone());
    tokio::spawn(async move { pooled_fence.enter("a", &writer(token)).await })
}

async fn a_concurrent_entry_waits_and_sees_the_committed_token<DB: Kind>() {
    for level in DB::LEVELS {
        for mark_exists in [true, false] {
            // The first transaction's token, whether it commits, the second one's token, whether it passes.
            for (open, commits, token, passes) in
                [(5, true, 9, true), (9, true, 5, false), (9, false, 5, true), (5, false, 9, true)]
            {
                // Repeated with longer pauses until the second transaction has overlapped the first.
                let mut pause = Duration::from_millis(60);
                let (db, entered, case) = loop {
                    let db = TestDb::<DB>::new().await;
                    let pool = db.pool_with(level).await;
                    let case = format!("{level} {mark_exists} {open} {commits} {token}");
                    if mark_exists {
                        spawn_enter(&pool, &db.fence, 1).await.unwrap().unwrap();
                    }
                    let mut transaction = pool.begin().await.unwrap();
                    db.fence.enter(&mut *transaction, "a", writer(open)).await.unwrap();
                    let other = spawn_enter(&pool, &db.fence, token);
                    tokio::time::sleep(pause).await;
                    assert!(!other.is_finished(), "{case}");
                    if commits {
                        transaction.commit().await.unwrap();
                    } else {
                        transaction.rollback().await.unwrap();
                    }
                    let mut entered = other.await.unwrap();
                    if DB::fails_to_serialize(level) && commits {
                        // The second transaction began after the first had committed.
                        let is_late = entered.as_ref().map_or_else(FenceError::is_stale, |()| true);
                        if is_late && pause < HANG {
                            pause *= 10;
                            continue;
                        }
                        let error = entered.unwrap_err();
                        assert!(error.is_contended(), "{case}: {error:?}");
                        assert!(error.to_string().contains("run the whole transaction again"), "{error}");
                        entered = spawn_enter(&pool, &db.fence, token).await.unwrap();
                    }
                    break (db, entered, case);
                };
                let verdict = entered.as_ref().map_err(FenceError::is_stale);
                assert_eq!(verdict, if passes { Ok(&()) } else { Err(true) }, "{case}: {entered:?}");
                let seen = if commits || !passes { open.max(token) } else { token };
                assert_eq!(mark(&db, "a").await, Some(Mark { writers: seen, readers: 0 }), "{case}");
            }
        }
    }
}

/// Several connections present shuffled tokens. The admitted tokens must never decrease.
async fn concurrent_writers_commit_in_token_order<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let row_of = "create table row_of (id bigint primary key, token bigint not null)";
    db.run(&[row_of, "insert into row_of values (1, 0)"]).await;
    let order = Arc::new(Mutex::new(Vec::new()));
    let mut tasks = tokio::task::JoinSet::new();
    for task in 0..5u64 {
        let pool = db.pool.clone();
        let fence = db.fence.clone();
        let order = order.clone();
        tasks.spawn(async move {
            for round in 0..20u64 {
                let token = 1 + (round * 5 + task) * 37 % 101;
                let mut transaction = pool.begin().await.unwrap();
                match fence.enter(&mut *transaction, "a", writer(token)).await {
                    Ok(()) => {
                        // This transaction locks the high-water mark's row, so this is also the commit order.
                        order.lock().unwrap().push(token);
                        let write = format!("update row_of set token = {token} where id = 1");
                        assert_eq!(DB::run(&mut *transaction, &write).await.unwrap(), 1);
                        transaction.commit().await.unwrap();
                    }
                    Err(error) => assert!(error.is_stale() || error.is_contended(), "{error:?}"),
                }
            }
        });
    }
    tasks.join_all().await;
    let order = Arc::try_unwrap(order).unwrap().into_inner().unwrap();
    assert!(order.is_sorted(), "{order:?}");
    let last = *order.last().unwrap();
    assert_eq!(mark(&db, "a").await, Some(Mark { writers: last, readers: 0 }));
    let mut connection = db.pool.acquire().await.unwrap();
    let written = DB::query_integer(&mut *connection, "select token from row_of").await;
    assert_eq!(u64::try_from(written).unwrap(), last);
}

/// SQLite is left out because it runs statements on a worker thread, which the subscriber does not see.
#[tokio::test]
async fn an_admitted_token_costs_one_statement() {
    statements_sent::<Postgres>().await;
    statements_sent::<MySql>().await;
}

async fn statements_sent<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let mut connection = dedicated_connection(&db).await;
    let mut transaction = connection.begin().await.unwrap();
    // sqlx logs each statement that it has sent, and a writer is made for each event.
    let counter = Arc::new(AtomicUsize::new(0));
    let events = counter.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing_subscriber::filter::LevelFilter::DEBUG)
        .with_writer(move || {
            events.fetch_add(1, Ordering::SeqCst);
            std::io::sink()
        })
        .finish();
    // With a single subscriber, tracing asks the thread that reaches a callsite first, which may be another test's.
    let _second = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    let _subscribed = tracing_subscriber::util::SubscriberInitExt::set_default(subscriber);
    db.fence.enter(&mut *transaction, "heard", writer(1)).await.unwrap();
    let mut sent = Vec::new();
    let w = Mode::Exclusive;
    let r = Mode::Shared;
    for (mode, token) in [(w, 5), (w, 5), (w, 6), (r, 7), (r, 7), (w, 1)] {
        let before = counter.load(Ordering::SeqCst);
        let stamp = stamp_of("memory", "account/7", mode, token);
        let _ = db.fence.enter(&mut *transaction, "a", stamp).await;
        sent.push(counter.load(Ordering::SeqCst) - before);
    }
    // MySQL checks the table's key when it inserts a mark.
    let first = if DB::DIALECT == tenure::fence::sql::Dialect::MySql { 2 } else { 1 };
    assert_eq!(sent, [first, 1, 1, 1, 1, 2]);
}

#[tokio::test]
async fn a_reset_without_a_reply_may_have_taken_effect() {
    let server = PostgresServer::start(PostgresOptions::default()).unwrap();
    let proxy = Proxy::start(server.address(), Pg).unwrap();
    let fence = Fence::<Postgres>::new();
    let pool = pool::<Postgres>(&server.url_at(proxy.address()), "").await;
    let mut connection = pool.acquire().await.unwrap();
    fence.create(&mut *connection).await.unwrap();
    proxy.rule(|message| {
        let is_done = message.direction == Direction::Reply && message.holds("DELETE 0");
        if is_done { Verdict::Cut } else { Verdict::Pass }
    });
    match fence.reset(&mut *connection, "account/7").await {
        Err(FenceError::Store(error)) => assert!(error.may_have_taken_effect(), "{error}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_aborted_transaction_is_reported() {
    let db = TestDb::<Postgres>::new().await;
    let mut transaction = db.pool.begin().await.unwrap();
    assert!(Postgres::run(&mut transaction, "select 1 / 0").await.is_err());
    let error = db.fence.enter(&mut transaction, "a", writer(5)).await.unwrap_err();
    assert!(error.to_string().contains("the transaction was aborted by an earlier error"), "{error}");
    assert!(!error.is_contended());
    transaction.rollback().await.unwrap();
}

/// A wait for a row lock ends at the database's timeout, and is reported as contention.
#[tokio::test]
async fn a_lock_timeout_is_reported_as_contention() {
    times_out::<MySql>("set session innodb_lock_wait_timeout = 1").await;
    times_out::<Postgres>("set lock_timeout = '50ms'").await;
}

async fn times_out<DB: Kind>(set_timeout: &'static str) {
    let db = TestDb::<DB>::new().await;
    let pool = db.pool_with(set_timeout).await;
    let mut open = db.pool.begin().await.unwrap();
    db.fence.enter(&mut *open, "a", writer(9)).await.unwrap();
    let error = spawn_enter(&pool, &db.fence, 5).await.unwrap().unwrap_err();
    assert!(error.is_contended(), "{error:?}");
}

/// SQLite rejects a write from a transaction whose snapshot is older than the latest commit.
#[tokio::test]
async fn a_stale_sqlite_snapshot_is_reported_as_contention() {
    let db = TestDb::<Sqlite>::new().await;
    let mut early = db.pool.begin().await.unwrap();
    Sqlite::query_integer(&mut early, "select count(*) from tenure_marks").await;
    spawn_enter(&db.pool, &db.fence, 5).await.unwrap().unwrap();
    let error = db.fence.enter(&mut early, "a", writer(9)).await.unwrap_err();
    assert!(error.is_contended(), "{error:?}");
    early.rollback().await.unwrap();
    spawn_enter(&db.pool, &db.fence, 9).await.unwrap().unwrap();
}

/// Entering needs only `select`, `insert` and `update`. The error reports a missing permission.
#[tokio::test]
async fn least_privilege() {
    let db = TestDb::<Postgres>::new().await;
    db.run(&["drop role if exists weak", "create role weak"]).await;
    db.run(&["grant usage on schema tenure to weak", "grant select, insert on tenure.marks to weak"]).await;
    let weak = db.pool_with("set role weak").await;
    let error = spawn_enter(&weak, &db.fence, 5).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("a permission on \"tenure\".\"marks\" is missing"), "{error}");
    db.run(&["grant update on tenure.marks to weak"]).await;
    spawn_enter(&weak, &db.fence, 5).await.unwrap().unwrap();
    // If the table exists, `create` succeeds without the permission to create tables.
    db.fence.create(&mut weak.acquire().await.unwrap()).await.unwrap();
    weak.close().await;
    db.run(&["drop owned by weak", "drop role weak"]).await;
}
