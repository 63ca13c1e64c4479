//! Deployments and clients of version 0.1.1 that version 0.1.2 broke. Each test also runs with 0.1.1.

use std::path::PathBuf;

use serde_json::json;

use super::mixed_fleet::current;
use crate::releases;
use crate::support::served::{Served, serve_with, wait_until};
use crate::support::{Database, redis, redis_url};

fn programs() -> [PathBuf; 2] {
    [releases::program("ec28f570", "seckill"), current().into()]
}

#[test]
fn a_redis_user_with_the_commands_of_that_version_gets_flags() {
    const COMMANDS: &str = "-@all +ping +time +evalsha +script|load +multi +exec +exists +del +pexpire +pttl +get +set \
        +hget +hmget +hgetall +hkeys +hlen +hset +hdel +hincrby +sadd +sismember +smembers";
    for program in programs() {
        let database = Database::sqlite();
        let redis = redis();
        let restrict: Vec<&str> =
            ["ACL", "SETUSER", "default"].into_iter().chain(COMMANDS.split(' ')).collect();
        redis.raw(0).unwrap().demand(&restrict).unwrap();
        let node = Served::ready(serve_with(&program, &database.url(), &redis_url(&redis)).arg("--dev"));
        node.open(1);
        assert_eq!(node.buy_until_decided("ann").0, 201);
        wait_until(&format!("a flag of {program:?} rejects a buyer"), || {
            node.buy("bob");
            node.metric("seckill_stopped_total{layer=\"flag\"}") > 0
        });
        assert_eq!(node.metric("seckill_degraded_total{without=\"cache\"}"), 0, "{program:?}");
    }
}

#[test]
fn a_client_reads_its_own_changes_of_the_stock_however_often_it_asks() {
    for program in programs() {
        let database = Database::sqlite();
        let node = Served::ready(serve_with(&program, &database.url(), "memory").arg("--dev"));
        node.open(5);
        let assert_stock = |units: u32| {
            for _ in 0..100 {
                assert_eq!(node.get("/sales/s/stock").1["tea"], units, "{program:?}");
            }
        };
        for round in 0..5 {
            assert_stock(5);
            let order = node.buy(&round.to_string()).unwrap().1;
            assert_stock(4);
            node.send("DELETE", &format!("/orders/{}", order["number"].as_str().unwrap()), &[], "");
            for (units, quantity) in [(5, -2), (3, 2)] {
                assert_stock(units);
                let key = format!("idempotency-key: {round}-{units}");
                node.send(
                    "POST",
                    "/sales/s/stock",
                    &[&key],
                    &json!({ "item": "tea", "quantity": quantity }).to_string(),
                );
            }
        }
    }
}
