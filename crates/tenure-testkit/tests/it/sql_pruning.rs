//! What a prune locks on PostgreSQL and MySQL. Another transaction stops it halfway, so that its speed does not matter.

use std::time::Duration;

use sqlx::{AssertSqlSafe, Connection as _, Executor as _, MySqlConnection, PgConnection};
use tenure::{Pruned, Tenure};
use tenure_lab::patience::{HANG, until};
use tenure_lab::server::MariadbServer;
use tenure_testkit::harness::{MysqlHarness, PostgresHarness};
use tokio::task::JoinHandle;

use crate::support::connect;

const HOUR: Duration = Duration::from_secs(3600);

fn pruning(tenure: &Tenure) -> JoinHandle<Pruned> {
    let tenure = tenure.clone();
    tokio::spawn(async move { tenure.prune(Duration::ZERO).await.unwrap() })
}

/// Inserts rows whose names are `prefix` and four digits, and whose other columns are `rest`.
fn insert(server: &MariadbServer, table: &str, prefix: &str, count: usize, rest: &str) {
    let rows: Vec<String> = (0..count).map(|index| format!("('{prefix}{index:04}', {rest})")).collect();
    server.sql(&format!("insert into {table} values {}", rows.join(",")));
}

async fn until_deleting_from(server: &MariadbServer, table: &str) {
    let waiting = format!(
        "select 1 from information_schema.processlist where info like 'delete from {table}%' and time >= 1"
    );
    until("the prune waits", HANG, async || !server.sql(&waiting).is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mysql_prunes_behind_any_number_of_held_keys() {
    let h = MysqlHarness::plain();
    let held = "1, 1, 'owner', 4000000000000000";
    insert(h.server(), "tenure_keys (name, raw, used_us, owner, until_us)", "held/", 5000, held);
    insert(h.server(), "tenure_keys (name, raw, used_us)", "order/", 250, "1, 1");
    assert_eq!(h.server().value("call tenure_prune(0, 120)").as_deref(), Some("120"));
    assert_eq!(connect(h.url() + "&timeout=60s").await.prune(HOUR).await.unwrap().keys, 130);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_prune_on_mysql_blocks_no_held_new_or_pruned_key() {
    let h = MysqlHarness::plain();
    let server = h.server();
    let tenure = connect(h.url() + "&timeout=60s").await;
    let _leader = tenure.mutex("leader").ttl(HOUR).acquire().await.unwrap();
    let _permit = tenure.semaphore("limit", 2).ttl(HOUR).acquire().await.unwrap();
    insert(server, "tenure_keys (name, raw, used_us)", "order/", 250, "1, 1");
    server.sql("insert into tenure_holds values ('order/0050', 'owner', 2, 0, 0, 1, 1, '', 0, '')");
    insert(server, "tenure_notes", "order/", 250, "'run1 done 0 1@host;keep=1', 0");
    let mut blockers = Vec::new();
    for row in ["tenure_holds where name = 'order/0050'", "tenure_notes where name = 'order/0150'"] {
        let mut blocker = MySqlConnection::connect(&server.url()).await.unwrap();
        blocker.execute(AssertSqlSafe(format!("begin; select 1 from {row} for update"))).await.unwrap();
        blockers.push(blocker);
    }
    let prune = pruning(&tenure);

    until_deleting_from(server, "tenure_holds").await;
    let renewable = "select 1 from tenure_keys where name in ('leader', 'limit') for update skip locked";
    assert_eq!(server.sql(renewable).len(), 2, "the rows of held keys are locked");
    let _new = tenure.mutex("new").ttl(HOUR).try_acquire().await.unwrap().expect("the key is free");
    blockers[0].execute("commit").await.unwrap();

    until_deleting_from(server, "tenure_notes").await;
    let first_record = "select 1 from tenure_notes where name = 'order/0000'";
    until("the first records are committed", HANG, async || server.sql(first_record).is_empty()).await;
    blockers[1].execute("commit").await.unwrap();
    let pruned = prune.await.unwrap();
    assert_eq!((pruned.keys, pruned.records), (250, 250));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_prunes_on_mysql_do_not_deadlock_on_the_token_floor() {
    let h = MysqlHarness::plain();
    let server = h.server();
    insert(server, "tenure_keys (name, raw, used_us)", "order/", 200, "1, 1");
    let mut blocker = MySqlConnection::connect(&server.url()).await.unwrap();
    blocker.execute("begin; select 1 from tenure_meta lock in share mode").await.unwrap();
    // The engine would hide a deadlock by repeating the call.
    let prune = async || {
        let mut connection = MySqlConnection::connect(&server.url()).await.unwrap();
        connection.execute("call tenure_prune(0, 200)").await.map(drop)
    };
    let waiting = "select 1 from information_schema.processlist where info like 'update tenure_meta%'";
    let release = async {
        until("both prunes wait", HANG, async || server.sql(waiting).len() == 2).await;
        blocker.execute("commit").await.map(drop)
    };
    tokio::try_join!(prune(), prune(), release).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_search_on_postgres_blocks_no_new_or_idle_key() {
    let h = PostgresHarness::plain();
    let tenure = connect(h.url() + "&timeout=60s").await;
    let mut blocker = PgConnection::connect(&h.server().url()).await.unwrap();
    // The prune reads these tables, and an uncontended acquire does not.
    for table in ["places", "session_holds"] {
        h.sql(&format!("insert into @.keys (key, raw) values ('idle/{table}', 1)"));
        blocker.execute(AssertSqlSafe(format!("begin; lock table tenure.{table}"))).await.unwrap();
        let prune = pruning(&tenure);
        until("the prune waits", HANG, async || {
            !h.sql("select 1 from pg_locks where not granted").is_empty()
        })
        .await;
        let mut leases = Vec::new();
        for key in [format!("new/{table}"), format!("idle/{table}")] {
            leases.push(tenure.mutex(key).ttl(HOUR).try_acquire().await.unwrap().expect("the key is free"));
        }
        blocker.execute("commit").await.unwrap();
        prune.await.unwrap();
        for lease in leases {
            assert_eq!(lease.release().await.unwrap(), tenure::engine::Released::Released);
        }
    }
}
