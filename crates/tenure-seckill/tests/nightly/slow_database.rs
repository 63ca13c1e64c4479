//! The size of the batches adapts to a database that is slow for each commit, or for each row.

use std::time::Duration;

use futures_util::future::join_all;
use tenure_seckill::database::Guard;
use tenure_seckill::service::{Layers, Refusal, Service};
use tokio::time::sleep;

use crate::support::retries::{final_answer, open_database};
use crate::support::{TestDatabase, assert_sound, buy, in_memory, open, tea, with_cache};

/// Starts a node with the default timeouts, whose database sleeps for each `statement` or `row` of new orders.
async fn node_with_delay(database: &TestDatabase, unit: &str, seconds: f64) -> Service {
    let layers = with_cache(open_database(&database.plain_url(), Guard::Decrement, 8).await, in_memory());
    let node = open(Layers { patience: Duration::from_secs(8), ..layers }, 1000).await;
    database.run(&format!(
        "create function delay() returns trigger language plpgsql
           as 'begin perform pg_sleep({seconds}); return new; end';
         create trigger delay before insert on seckill_orders for each {unit} execute function delay()"
    ));
    node
}

/// Sends 20 buyers per second for 10 s. Returns how many got an order, and the number of commits.
async fn sell_with_slow_commits(seconds: f64) -> (i64, i64) {
    let database = TestDatabase::postgres();
    let node = node_with_delay(&database, "statement", seconds).await;
    let visit = async |buyer: u32| {
        sleep(Duration::from_millis(50) * buyer).await;
        let answer = buy(&node, buyer).await;
        assert!(matches!(answer, Ok(_) | Err(Refusal::Overloaded(_))), "{answer:?}");
    };
    join_all((0..200).map(visit)).await;
    (
        database.count("select count(*) from seckill_orders"),
        database.count("select version from seckill_stock"),
    )
}

#[tokio::test]
async fn every_buyer_is_served_if_each_commit_takes_over_a_third_of_the_timeout() {
    assert_eq!(sell_with_slow_commits(1.1).await.0, 200);
}

/// Admission sheds some buyers here, because they would wait for longer than a quarter of their timeout.
#[tokio::test]
async fn batches_stay_large_if_each_commit_takes_two_thirds_of_the_timeout() {
    let (orders, commits) = sell_with_slow_commits(2.0).await;
    assert!(orders > 15 * commits, "{orders} orders in {commits} commits");
}

#[tokio::test]
async fn batches_shrink_until_a_database_with_slow_rows_finishes_them() {
    let database = TestDatabase::postgres();
    let node = node_with_delay(&database, "row", 0.1).await;
    for answer in join_all((0..50).map(async |buyer| final_answer(&node, &tea(buyer)).await)).await {
        answer.unwrap();
    }
    assert_sound(node.database(), "s", 50, 50).await;
}
