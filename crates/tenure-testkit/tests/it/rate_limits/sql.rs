//! Names that share a transaction.

use sqlx::{Connection as _, Executor as _, MySqlConnection, PgConnection};

use super::*;

/// Another transaction is about to lock the rows of the first two names, and to insert that of the third.
const LOCKED: [&str; 3] = ["updated", "deleted", "inserted"];
const LOCK_ROWS: &str = "begin; update tenure_rates set used = used + 1 where name = 'updated';
    delete from tenure_rates where name = 'deleted'; insert into tenure_rates (name) values ('inserted')";
const CREATE_ROWS: &str = "insert into tenure_rates (name) values ('updated'), ('deleted')";

async fn names_share_requests(harness: &dyn Harness) {
    let tenure = connect(with_parameter(harness, "timeout=60s")).await;
    let proxy = harness.faults().unwrap().line();
    proxy.delay(tenure_lab::proxy::Direction::Reply, SECOND / 100);
    let before = proxy.reads();
    // Each name has its own settings, so a reply that reached another name would show.
    join_all((1..=500).map(async |burst| {
        let limit = tenure.rate_limit(format!("shared/{burst}"), 1, HOUR).burst(burst + 2);
        let (reset, one, other) = tokio::join!(limit.reset(), limit.try_take(1), limit.try_take(1));
        reset.unwrap();
        assert_eq!([one.unwrap().remaining(), other.unwrap().remaining()], [burst + 1, burst]);
    }))
    .await;
    assert!(proxy.reads() - before < 200, "{} reads", proxy.reads() - before);
    proxy.heal();
}

async fn locked_rows_delay_only_their_names(harness: &dyn Harness, parameter: &str) {
    let tenure = connect(with_parameter(harness, &format!("timeout=60s&{parameter}"))).await;
    let mut blocked = LOCKED.map(|name| {
        let limit = tenure.rate_limit(name, 1, HOUR);
        tokio::spawn(async move { limit.try_take(1).await })
    });
    for round in 0..3 {
        assert_eq!(count_allowed(&tenure, &format!("{parameter}/{round}"), 5).await, 5);
    }
    assert!(!blocked.iter().all(tokio::task::JoinHandle::is_finished), "{parameter}");
    for task in &mut blocked {
        let error = in_time(task).await.unwrap().unwrap_err();
        assert!(error.is_unavailable() && !error.may_have_taken_effect(), "{error}");
    }
}

#[tokio::test]
async fn postgres_decides_names_together() {
    let harness = PostgresHarness::plain();
    names_share_requests(&harness).await;
    let mut other = PgConnection::connect(&harness.server().url()).await.unwrap();
    for statement in ["set search_path = tenure", CREATE_ROWS, LOCK_ROWS] {
        other.execute(statement).await.unwrap();
    }
    for parameter in ["hold=rows", "connections=1", "hold=session"] {
        locked_rows_delay_only_their_names(&harness, parameter).await;
    }
}

#[tokio::test]
async fn mysql_decides_names_together() {
    let harness = MysqlHarness::plain();
    names_share_requests(&harness).await;
    let options = harness.server().superuser().database(harness.server().database());
    let mut other = MySqlConnection::connect_with(&options).await.unwrap();
    for statement in [CREATE_ROWS, LOCK_ROWS] {
        other.execute(statement).await.unwrap();
    }
    for parameter in ["max_ttl=1h", "connections=1"] {
        locked_rows_delay_only_their_names(&harness, parameter).await;
    }
}

#[tokio::test]
async fn mysql_opens_a_second_connection_only_for_a_row_that_stays_locked() {
    let harness = MysqlHarness::plain();
    let tenure = connect(with_parameter(&harness, "timeout=60s&connections=1")).await;
    let limit = tenure.rate_limit("updated", 1, HOUR);
    let _first = limit.try_take(1).await.unwrap();
    let options = harness.server().superuser().database(harness.server().database());
    let mut other = MySqlConnection::connect_with(&options).await.unwrap();
    other.execute("begin; update tenure_rates set used = used + 1 where name = 'updated'").await.unwrap();

    let proxy = harness.faults().unwrap().line();
    let before = proxy.connections();
    let begun = Instant::now();
    let taking = tokio::spawn(async move { while limit.try_take(1).await.is_err() {} });
    until("a take waits for the row", HANG, async || proxy.connections() > before).await;
    assert!(begun.elapsed() >= SECOND / 4, "connected after {:?}", begun.elapsed());
    other.execute("commit").await.unwrap();
    in_time(taking).await.unwrap();
}

async fn each_name_is_granted_once(url: &str, prefix: &str) {
    let tenure = connect(url).await;
    assert_eq!([count_allowed(&tenure, prefix, 20).await, count_allowed(&tenure, prefix, 20).await], [20, 0]);
}

#[tokio::test]
async fn postgres_needs_neither_the_batch_routine_nor_a_grant_for_it() {
    let harness = PostgresHarness::plain();
    let server = harness.server();
    server.spoil();
    server.sql(
        "drop function tenure.tenure_rate_batch;
         alter default privileges revoke execute on functions from public;
         create role earlier login password 'secret';
         grant usage on schema tenure to earlier;
         grant all on all tables in schema tenure to earlier;
         grant execute on all functions in schema tenure to earlier",
    );
    let url = format!("postgres://earlier:secret@{}/{}", server.address(), server.database());
    each_name_is_granted_once(&url, "missing").await;
    tenure::init(&server.url()).await.unwrap();
    each_name_is_granted_once(&url, "installed").await;
    server.sql("revoke execute on function tenure.tenure_rate_batch from public");
    each_name_is_granted_once(&url, "denied").await;
}

#[tokio::test]
async fn mysql_needs_neither_the_batch_routine_nor_a_grant_for_it() {
    let harness = MysqlHarness::plain();
    let server = harness.server();
    server.spoil();
    // The user who will add the routine must be the definer of the others.
    server.sql("drop procedure tenure_version");
    tenure::init(&server.url()).await.unwrap();
    server.sql("drop procedure tenure_rate_batch; drop procedure tenure_rate_batch_rows");
    each_name_is_granted_once(&server.url(), "missing").await;

    server.sql("create user earlier@localhost");
    for row in
        server.sql("select routine_name from information_schema.routines where routine_schema = database()")
    {
        let name = row[0].as_ref().unwrap();
        server.sql(&format!("grant execute on procedure {name} to earlier@localhost"));
    }
    tenure::init(&server.url()).await.unwrap();
    let socket = server.sql("select @@socket")[0][0].clone().unwrap();
    let url = format!("mysql://earlier@localhost/{}?socket={socket}", server.database());
    each_name_is_granted_once(&url, "denied").await;
}
