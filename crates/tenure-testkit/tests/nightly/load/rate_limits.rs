//! Rate limits under load.

use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use sqlx::{Connection as _, Executor as _, MySqlConnection, PgConnection};
use tenure::Tenure;
use tenure_lab::patience::check_bound;
use tenure_testkit::harness::{
    Harness, MemoryHarness, MysqlHarness, PostgresHarness, RedisHarness, SqliteHarness,
};

const HOUR: Duration = Duration::from_secs(3600);

async fn take_from_each(tenure: &Tenure, names: std::ops::Range<u32>, tasks: usize) {
    let takes = stream::iter(names).for_each_concurrent(tasks, async |name| {
        tenure.rate_limit(format!("user/{name}"), 1, HOUR).take(1).await.unwrap();
    });
    takes.await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_of_takes_costs_no_lease() {
    let harnesses: [Box<dyn Harness>; 6] = [
        Box::new(MemoryHarness::default()),
        Box::new(SqliteHarness::default()),
        Box::new(RedisHarness::plain()),
        Box::new(RedisHarness::cluster()),
        Box::new(PostgresHarness::plain()),
        Box::new(MysqlHarness::plain()),
    ];
    for harness in harnesses {
        let tenure = harness.tenure().await;
        let ttl = Duration::from_secs(1);
        let lease = tenure.mutex("leader").ttl(ttl).acquire().await.unwrap();
        let begun = Instant::now();
        let mut count = 0;
        while begun.elapsed() < ttl * 4 {
            take_from_each(&tenure, count..count + 10_000, 10_000).await;
            count += 10_000;
        }
        println!("{}: {count} takes in {:?}", harness.name(), begun.elapsed());
        lease.release().await.unwrap_or_else(|error| panic!("{}: {error}", harness.name()));
    }
}

async fn lease_outlasts_takes_of_locked_rows(url: &str) {
    let tenure = crate::support::connect(url).await;
    let lease = tenure.mutex("leader").ttl(Duration::from_secs(1)).acquire().await.unwrap();
    let takes = stream::iter(0..60).for_each_concurrent(20, async |name| {
        let limit = tenure.rate_limit(format!("user/{name}"), 1, HOUR);
        assert!(limit.try_take(1).await.unwrap_err().is_unavailable());
    });
    takes.await;
    assert!(lease.is_held(), "{url}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_rows_cost_no_lease_on_a_single_connection() {
    let postgres = PostgresHarness::plain().with_one_connection();
    take_from_each(&postgres.tenure().await, 0..60, 60).await;
    let mut other = PgConnection::connect(&postgres.server().url()).await.unwrap();
    other.execute("begin; select 1 from tenure.tenure_rates for update").await.unwrap();
    lease_outlasts_takes_of_locked_rows(&postgres.url()).await;

    let mysql = MysqlHarness::plain().with_one_connection();
    take_from_each(&mysql.tenure().await, 0..60, 60).await;
    let options = mysql.server().superuser().database(mysql.server().database());
    let mut other = MySqlConnection::connect_with(&options).await.unwrap();
    other.execute("begin; select 1 from tenure_rates for update").await.unwrap();
    lease_outlasts_takes_of_locked_rows(&mysql.url()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_million_names_cost_time_and_memory_in_proportion() {
    const STEP: u32 = 250_000;
    let harness = RedisHarness::plain();
    let tenure =
        crate::support::connect(format!("redis://{}?restart_wait=0", harness.server().address())).await;
    let resident_kib = |pid: u32| {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim_end_matches("kB").trim().parse::<u32>().unwrap()
    };
    let mut steps = Vec::new();
    for first in [0, STEP, 2 * STEP, 3 * STEP] {
        let begun = Instant::now();
        take_from_each(&tenure, first..first + STEP, 256).await;
        let server = resident_kib(harness.server().process_id().unwrap());
        steps.push((begun.elapsed(), server, resident_kib(std::process::id())));
    }
    println!("the time, the server's KiB and the client's KiB after each {STEP} names: {steps:?}");
    let ((first_time, first_server, first_client), (time, server, client)) = (steps[0], steps[3]);
    check_bound(time, first_time * 2);
    assert!(server < first_server * 5, "the server's memory grows faster than the names");
    assert!(client < first_client + 20_000, "the client keeps something for each name");
}
