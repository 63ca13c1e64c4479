//! The SQL fence on each database: which tokens it admits, and how it stores high-water marks.

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use sqlx::Connection as _;
use tenure::engine::Mode;
use tenure::fence::sql::{Dialect, TokenColumn, script};
use tenure::fence::{FenceError, Mark, Stamp};
use tenure::{ErrorKind, Key, Token};

use self::databases::{Kind, TestDb, dedicated_connection};

/// Defines a test of each case for each database.
macro_rules! on_each_database {
    ($($case:ident),* $(,)?) => {
        mod postgres { $(#[tokio::test] async fn $case() { super::$case::<sqlx::Postgres>().await })* }
        mod mysql { $(#[tokio::test] async fn $case() { super::$case::<sqlx::MySql>().await })* }
        mod sqlite { $(#[tokio::test] async fn $case() { super::$case::<sqlx::Sqlite>().await })* }
    };
}

mod any_driver;
mod databases;
mod transactions;

on_each_database!(
    a_stale_holder_is_rejected,
    a_former_leader_is_rejected,
    permits_degraded_leases_and_invalid_names_are_rejected,
    another_lock_is_a_mismatch,
    a_rollback_restores_the_high_water_mark,
    entering_requires_a_transaction,
    a_missing_table_is_reported_with_a_remedy,
    no_holder_is_admitted_without_the_unique_key,
    marks_are_listed_shown_and_reset,
    names_are_compared_byte_by_byte,
    random_entries_match_the_model,
    a_token_column_fences_its_row,
    a_read_only_database_is_reported,
);

fn stamp_of(engine: &'static str, key: &str, mode: Mode, token: u64) -> Stamp {
    Stamp::new(engine, Key::new(key).unwrap(), mode, token.to_string().parse().unwrap()).unwrap()
}

fn writer(token: u64) -> Stamp {
    stamp_of("memory", "account/7", Mode::Exclusive, token)
}

/// Enters the fence in a new transaction, and commits it if the token is admitted.
async fn enter<DB: Kind>(db: &TestDb<DB>, name: &str, stamp: impl Into<Stamp>) -> Result<(), FenceError> {
    let mut transaction = db.pool.begin().await.unwrap();
    let entered = db.fence.enter(&mut *transaction, name, stamp).await;
    if entered.is_ok() {
        transaction.commit().await.unwrap();
    } else {
        transaction.rollback().await.unwrap();
    }
    entered
}

async fn mark<DB: Kind>(db: &TestDb<DB>, name: &str) -> Option<Mark> {
    let mut connection = db.pool.acquire().await.unwrap();
    db.fence.show(&mut *connection, name).await.unwrap().map(|shown| shown.mark)
}

async fn a_stale_holder_is_rejected<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let tenure = tenure::connect("memory:").await.unwrap();
    let early = tenure.mutex("account/7").acquire().await.unwrap();
    let late_token = early.token().get() + 1024;
    for _ in 0..2 {
        enter(&db, "account/7", &early).await.unwrap();
    }
    for _ in 0..2 {
        enter(&db, "account/7", writer(late_token)).await.unwrap();
    }
    let mut transaction = db.pool.begin().await.unwrap();
    let error = db.fence.enter(&mut *transaction, "account/7", &early).await.unwrap_err();
    assert!(error.is_stale());
    let FenceError::Stale { name, seen, given, .. } = &error else { panic!("{error:?}") };
    assert_eq!((&**name, *seen, *given), ("account/7", late_token, early.token().get()));
    assert!(error.to_string().starts_with("fence \"account/7\": the token"), "{error}");
    // A rejection is not a database error, so the transaction is still usable.
    assert!(DB::run(&mut *transaction, "select 1").await.is_ok());
    // Each resource has its own high-water mark.
    db.fence.enter(&mut *transaction, "account/8", &early).await.unwrap();
}

async fn a_former_leader_is_rejected<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let tenure = tenure::connect("memory:").await.unwrap();
    let first = tenure.election("leader").campaign("first").await.unwrap();
    let former = Stamp::from(&first);
    first.resign().await.unwrap().or_lost().unwrap();
    let second = tenure.election("leader").campaign("second").await.unwrap();
    enter(&db, "outbox", &second).await.unwrap();
    assert!(enter(&db, "outbox", former).await.unwrap_err().is_stale());
}

async fn permits_degraded_leases_and_invalid_names_are_rejected<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let permits = stamp_of("memory", "k", Mode::Permits { take: 1, of: 3 }, 7);
    assert!(matches!(enter(&db, "a", &permits).await, Err(FenceError::Unsupported { .. })));
    let degraded = stamp_of("memory", "k", Mode::Exclusive, 0);
    assert!(matches!(enter(&db, "a", &degraded).await, Err(FenceError::Degraded { .. })));
    for name in ["", "a\nb", &"n".repeat(1025)] {
        let error = enter(&db, name, writer(1)).await.unwrap_err();
        let FenceError::Store(error) = error else { panic!("{error:?}") };
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
    assert_eq!(mark(&db, "a").await, None);
}

async fn another_lock_is_a_mismatch<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let ours = writer(5);
    enter(&db, "a", &ours).await.unwrap();
    let others = [
        stamp_of("redis", "account/7", Mode::Exclusive, 9),
        stamp_of("memory", "account/8", Mode::Exclusive, 9),
        stamp_of("memory", "Account/7", Mode::Shared, 9),
        stamp_of("memory", "account/7 ", Mode::Exclusive, 9),
        writer(9).in_realm("eu").unwrap(),
    ];
    for other in &others {
        let error = enter(&db, "a", other).await.unwrap_err();
        assert!(matches!(error, FenceError::Mismatch { .. }), "{error:?}");
        assert!(error.to_string().contains("belongs to the key \"account/7\" on memory"), "{error}");
    }
    assert_eq!(mark(&db, "a").await, Some(Mark { writers: 5, readers: 0 }));

    // The fence's realm applies to a stamp that has no realm.
    let fence = db.fence.clone().in_realm("eu").unwrap();
    let mut transaction = db.pool.begin().await.unwrap();
    fence.enter(&mut *transaction, "b", &writer(5)).await.unwrap();
    fence.enter(&mut *transaction, "b", writer(6).in_realm("eu").unwrap()).await.unwrap();
    let us = writer(7).in_realm("us").unwrap();
    let error = fence.enter(&mut *transaction, "b", &us).await.unwrap_err();
    assert!(matches!(error, FenceError::Mismatch { .. }), "{error:?}");
}

async fn a_rollback_restores_the_high_water_mark<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    enter(&db, "a", writer(5)).await.unwrap();
    let mut transaction = db.pool.begin().await.unwrap();
    db.fence.enter(&mut *transaction, "a", &writer(9)).await.unwrap();
    db.fence.enter(&mut *transaction, "new", &writer(9)).await.unwrap();
    transaction.rollback().await.unwrap();
    assert_eq!(mark(&db, "a").await, Some(Mark { writers: 5, readers: 0 }));
    assert_eq!(mark(&db, "new").await, None);
    enter(&db, "a", writer(6)).await.unwrap();

    let mut transaction = db.pool.begin().await.unwrap();
    let mut inner = transaction.begin().await.unwrap();
    db.fence.enter(&mut *inner, "a", &writer(9)).await.unwrap();
    inner.rollback().await.unwrap();
    db.fence.enter(&mut *transaction, "a", &writer(7)).await.unwrap();
    let mut inner = transaction.begin().await.unwrap();
    db.fence.enter(&mut *inner, "a", &writer(8)).await.unwrap();
    inner.commit().await.unwrap();
    transaction.commit().await.unwrap();
    assert_eq!(mark(&db, "a").await, Some(Mark { writers: 8, readers: 0 }));
}

async fn entering_requires_a_transaction<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let mut connection = dedicated_connection(&db).await;
    let error = db.fence.enter(&mut connection, "a", &writer(5)).await.unwrap_err();
    assert!(error.to_string().contains("there is no open transaction"), "{error}");
    let mut transaction = connection.begin().await.unwrap();
    db.fence.enter(&mut *transaction, "a", &writer(5)).await.unwrap();
    transaction.commit().await.unwrap();
    assert!(db.fence.enter(&mut connection, "a", &writer(5)).await.is_err());
}

async fn a_missing_table_is_reported_with_a_remedy<DB: Kind>() {
    let db = TestDb::<DB>::without_table().await;
    let error = enter(&db, "a", writer(5)).await.unwrap_err();
    assert!(error.to_string().contains("run: tenure init URL"), "{error}");
    // Creating the table is idempotent, even if two connections do it concurrently.
    let mut one = db.pool.acquire().await.unwrap();
    let mut two = db.pool.acquire().await.unwrap();
    let both = tokio::join!(db.fence.create(&mut *one), db.fence.create(&mut *two));
    assert!(both.0.is_ok() && both.1.is_ok(), "{both:?}");
    db.fence.create(&mut *one).await.unwrap();
    for statement in script(DB::DIALECT, None).unwrap().split_terminator(";\n") {
        DB::run(&mut *two, statement).await.unwrap();
    }
    drop((one, two));
    enter(&db, "a", writer(5)).await.unwrap();
}

async fn no_holder_is_admitted_without_the_unique_key<DB: Kind>() {
    let db = TestDb::<DB>::without_table().await;
    let table = if DB::DIALECT == Dialect::Postgres { "tenure.marks" } else { "tenure_marks" };
    let keyless = script(DB::DIALECT, None).unwrap().replace(" primary key", "").replace(" PRIMARY KEY", "");
    db.run(&Vec::from_iter(keyless.replace(", without rowid", "").split_terminator(";\n"))).await;
    db.run(&[
        &format!("insert into {table} values ('a', 'memory', '', 'account/7', 5, 0)"),
        &format!("create index not_unique on {table} (name)"),
        &format!("create unique index too_wide on {table} (name, writers)"),
    ])
    .await;
    // The same connection must notice that another one has created the key.
    let mut connection = dedicated_connection(&db).await;
    let mut enter = async |name: &str, stamp: Stamp| {
        let mut transaction = connection.begin().await.unwrap();
        let entered = db.fence.enter(&mut *transaction, name, stamp).await;
        transaction.rollback().await.unwrap();
        entered
    };
    let reader = stamp_of("memory", "account/7", Mode::Shared, 4);
    for (name, stamp) in [("a", writer(4)), ("a", writer(6)), ("a", reader), ("new", writer(1))] {
        let error = enter(name, stamp).await.unwrap_err();
        let FenceError::Store(error) = error else { panic!("{error:?}") };
        assert_eq!(error.kind(), ErrorKind::Invalid, "{error}");
        assert!(error.to_string().contains("lacks its unique key on (name)"), "{error}");
    }

    db.run(&[&format!("create unique index any_name on {table} (name)")]).await;
    assert!(enter("a", writer(4)).await.unwrap_err().is_stale());
    enter("a", writer(6)).await.unwrap();
    enter("new", writer(1)).await.unwrap();
}

async fn marks_are_listed_shown_and_reset<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    for name in ["b/2", "a", "b/1", "b/3", "c", "b", "b0"] {
        enter(&db, name, writer(5)).await.unwrap();
    }
    let mut connection = db.pool.acquire().await.unwrap();
    let mut names = async |starts_with: &str, after: Option<&str>, limit| {
        let found = db.fence.list(&mut *connection, starts_with, after, limit).await.unwrap();
        found.into_iter().map(|shown| shown.name).collect::<Vec<_>>()
    };
    assert_eq!(names("b/", None, 2).await, ["b/1", "b/2"]);
    assert_eq!(names("b/", Some("b/2"), 2).await, ["b/3"]);
    assert_eq!(names("", None, 1000).await, ["a", "b", "b/1", "b/2", "b/3", "b0", "c"]);
    assert!(names("x", None, 10).await.is_empty());

    let shown = db.fence.reset(&mut *connection, "a").await.unwrap().unwrap();
    assert_eq!((&*shown.name, &*shown.engine, &*shown.realm, &*shown.key), ("a", "memory", "", "account/7"));
    assert_eq!(shown.mark, Mark { writers: 5, readers: 0 });
    assert_eq!(db.fence.reset(&mut *connection, "a").await.unwrap(), None);
    drop(connection);
    enter(&db, "a", stamp_of("redis", "other", Mode::Exclusive, 1)).await.unwrap();
}

async fn names_are_compared_byte_by_byte<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let longest = "ä".repeat(512);
    let names = ["a", "A", "a ", "ä", "a\u{308}", "%", "_", "'; drop table x; --", "\\", &longest];
    for (index, name) in names.iter().enumerate() {
        enter(&db, name, writer(index as u64 + 1)).await.unwrap();
    }
    for (index, name) in names.iter().enumerate() {
        assert_eq!(mark(&db, name).await, Some(Mark { writers: index as u64 + 1, readers: 0 }), "{name}");
    }
}

async fn random_entries_match_the_model<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let seed = rand::rng().random();
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let mut model = Mark::default();
    for _ in 0..300 {
        let mode = if random.random() { Mode::Exclusive } else { Mode::Shared };
        let token = random.random_range(1..12);
        let commits = random.random();
        let stamp = stamp_of("memory", "account/7", mode, token);
        let mut transaction = db.pool.begin().await.unwrap();
        let entered = db.fence.enter(&mut *transaction, "a", &stamp).await;
        let expected = model.enter(mode, stamp.token());
        match (entered, expected) {
            (Ok(()), Ok(next)) if commits => {
                transaction.commit().await.unwrap();
                model = next;
                assert_eq!(mark(&db, "a").await, Some(model));
            }
            (Ok(()), Ok(_)) => transaction.rollback().await.unwrap(),
            (Err(FenceError::Stale { seen, .. }), Err(FenceError::Stale { seen: expected, .. })) => {
                assert_eq!(seen, expected);
            }
            other => panic!("{mode:?} {token} at {model:?}: {other:?}"),
        }
        if token == 11 {
            // Without a reset, the high-water mark would stay at its maximum for most of the test.
            db.fence.reset(&mut *db.pool.acquire().await.unwrap(), "a").await.unwrap();
            model = Mark::default();
        }
    }
}

async fn a_token_column_fences_its_row<DB: Kind>() {
    let db = TestDb::<DB>::without_table().await;
    let create = "create table orders (id bigint primary key, token bigint not null default 0, \
                  readers bigint not null default 0)";
    db.run(&[create, "insert into orders (id) values (42)"]).await;
    let mut connection = db.pool.acquire().await.unwrap();
    let column = TokenColumn::new(DB::DIALECT, "token").unwrap().with_readers("readers").unwrap();
    let mut model = Mark::default();
    let w = Mode::Exclusive;
    let r = Mode::Shared;
    for (mode, token) in [(w, 5), (w, 5), (w, 4), (r, 7), (r, 6), (w, 7), (w, 6), (w, 8), (r, 7), (r, 9)] {
        let stamp = stamp_of("memory", "k", mode, token);
        let fragment = column.fragment(&stamp, 1).unwrap();
        let sql = format!("update orders set {} where id = 42 and {}", fragment.set(), fragment.guard());
        // MySQL has no numbered placeholders, so the token is bound once for each use.
        let twice = [fragment.value(); 2];
        let values = if DB::DIALECT == Dialect::MySql { &twice[..] } else { &twice[..1] };
        let rows = DB::run_with(&mut *connection, &sql, values).await.unwrap();
        let entered = fragment.check(rows);
        match model.enter(mode, stamp.token()) {
            Ok(next) => {
                entered.unwrap();
                model = next;
            }
            Err(_) => assert!(entered.unwrap_err().is_stale(), "{mode:?} {token} at {model:?}"),
        }
    }
    let found = DB::query_integer(&mut *connection, "select token * 100 + readers from orders").await;
    assert_eq!(found, 809);

    // A token can be bound and read without a conversion.
    let largest = Token::try_from(i64::MAX).unwrap();
    let placeholder = if DB::DIALECT == Dialect::MySql { "?" } else { "$1" };
    let update = format!("update orders set readers = -1, token = {placeholder}");
    assert_eq!(DB::token(&mut *connection, &update, Some(largest)).await.unwrap(), None);
    assert_eq!(DB::query_integer(&mut *connection, "select token from orders").await, i64::MAX);
    assert_eq!(DB::token(&mut *connection, "select token from orders", None).await.unwrap(), Some(largest));
    let error = DB::token(&mut *connection, "select readers from orders", None).await.unwrap_err();
    assert!(error.to_string().contains("this number is -1"), "{error}");
}

async fn a_read_only_database_is_reported<DB: Kind>() {
    let db = TestDb::<DB>::new().await;
    let mut connection = dedicated_connection(&db).await;
    let mut transaction = connection.begin_with(DB::READ_ONLY).await.unwrap();
    let error = db.fence.enter(&mut *transaction, "a", &writer(5)).await.unwrap_err();
    assert!(error.to_string().contains("the database is read-only"), "{error}");
}
