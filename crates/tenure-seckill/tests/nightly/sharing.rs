//! A cache that fails over, and shops that share their cache or their lock store.

use tenure_lab::server::ReplicatedMariadb;

use crate::support::served::{Log, Served, report, seckill, serve, wait_until};
use crate::support::{TestDatabase, redis, redis_url, with_long_timeout};

#[test]
fn a_cache_that_is_a_replica_is_reported_and_its_counts_are_not_used() {
    let database = TestDatabase::sqlite();
    let cache = redis();
    let primary = redis();
    let node = Served::start(&database.url(), &redis_url(&cache));
    node.open(5);
    // The cache keeps its counts, because its primary never answers.
    primary.pause().unwrap();
    cache.raw(0).unwrap().demand(&["REPLICAOF", "127.0.0.1", &primary.address().port().to_string()]).unwrap();
    assert_eq!(node.buy("ann").unwrap().0, 201);
    assert_eq!(node.get("/ready"), (200, serde_json::json!({ "database": "ok", "cache": "away" })));
    assert_eq!(node.get("/sales/s/stock").1["tea"], 4);
    primary.resume().unwrap();
}

#[test]
fn a_node_follows_a_switchover_of_mariadb() {
    let pair = ReplicatedMariadb::start().unwrap();
    let node = Served::start(&with_long_timeout(pair.url()), "memory");
    node.open(2);
    assert_eq!(node.buy("ann").unwrap().0, 201);
    pair.switch_over(|| ()).unwrap();
    assert_eq!(node.buy_until_decided("bob").0, 201);
    // A connection that is left in the pool reads from the demoted server, which may lag.
    wait_until("both orders are counted", || node.get("/sales/s/audit").1["orders"] == 2);
}

#[test]
fn two_shops_with_one_cache_have_separate_counts() {
    let redis = redis();
    let url = redis_url(&redis);
    let [staging_database, database] = [TestDatabase::sqlite(), TestDatabase::postgres()];
    let staging = Served::start(&staging_database.url(), &url);
    let mut command = serve(&database.url(), &url);
    let log = Log::of(&mut command);
    let production = Served::ready(command.args(["--dev", "--patience", "60"]));
    staging.open(1);
    production.open(8);
    assert_eq!(staging.buy("ann").unwrap().0, 201);
    for buyer in ["ann", "bob", "eve"] {
        assert_eq!(production.buy(buyer).unwrap().0, 201, "{buyer}");
    }
    assert_eq!(staging.buy("bob").unwrap().1["code"], "sold-out");
    assert!(log.text().contains("separate keys"), "{}", log.text());
    let shared =
        redis.raw(0).unwrap().demand(&["HGET", "seckill:{s}:counts", "tea"]).unwrap().text().unwrap();
    assert_eq!(shared, "0", "the first shop keeps the shared keys");
    // An order is answered before its reservation is settled, and the command compares nothing while one is open.
    wait_until("the orders are settled", || production.get("/sales/s/audit").1["cache_agrees"] == true);
    let audit = report(&seckill(&["audit", "s", "--db", &database.url(), "--cache", &url]).output().unwrap());
    assert_eq!(audit["cache_agrees"], true, "{audit}");

    // Whichever shop reloads the sale first, all nodes of a shop end up with the same counts.
    redis.raw(0).unwrap().demand(&["FLUSHALL"]).unwrap();
    let second_node = Served::start(&database.url(), &url);
    // An order and a reconciler may each open an epoch. A buyer who was admitted in the earlier one is told to retry.
    assert_eq!(second_node.buy_until_decided("joe").0, 201);
    assert_eq!(staging.buy_until_decided("joe").1["code"], "sold-out");
    assert_eq!(production.get("/sales/s/stock").1["tea"], 4);
    assert_eq!(production.metric("seckill_repairs_total{kind=\"ADJUST\"}"), 0);
}

#[test]
fn two_shops_with_one_lock_store_both_expire_their_orders() {
    let redis = redis();
    let url = redis_url(&redis);
    let _running = [TestDatabase::postgres(), TestDatabase::postgres()].map(|database| {
        let node =
            Served::ready(serve(&database.url(), &url).args(["--dev", "--patience", "60", "--lock", &url]));
        node.open(1);
        assert_eq!(node.buy("ann").unwrap().0, 201);
        database.run("update seckill_orders set pay_until = 0");
        wait_until("the order expires", || {
            database.value("select state from seckill_orders").unwrap() == "expired"
        });
        // The unit returns to the cache only after the database has committed the expiry.
        wait_until("the unit is sold again", || node.buy("bob").unwrap().0 == 201);
        (node, database)
    });
}

#[tokio::test]
async fn a_copy_of_a_database_is_another_shop() {
    for [original, copy] in
        [TestDatabase::sqlite, TestDatabase::postgres, TestDatabase::mariadb].map(|start| [start(), start()])
    {
        let shop = async |database: &TestDatabase| database.connect().await.shop().get().unwrap().to_owned();
        let first = shop(&original).await;
        assert_eq!(shop(&original).await, first);
        shop(&copy).await;
        let id = original.value("select id from seckill_identity").unwrap();
        copy.run(&format!("update seckill_identity set id = '{id}'"));
        assert_ne!(shop(&copy).await, first, "{}", copy.url());
    }
}
