//! A node dies in the middle of an order or a batch, and another one takes over.

use std::process::Command;

use rustix::process::Signal;

use crate::support::served::{Served, serve, wait_until};
use crate::support::{TestDatabase, redis, redis_url};

const DATABASES: [fn() -> TestDatabase; 3] =
    [TestDatabase::sqlite, TestDatabase::postgres, TestDatabase::mariadb];

fn on_each_database(test: fn(TestDatabase)) {
    std::thread::scope(|scope| {
        for database in DATABASES {
            scope.spawn(move || test(database()));
        }
    });
}

fn node(database: &TestDatabase, cache: &str, patience: &str) -> Command {
    let mut node = serve(&database.url(), cache);
    node.args(["--dev", "--patience", patience, "--writers", "2"]);
    node
}

/// Empties the database for the next case of a test.
fn clear(database: &TestDatabase) {
    for table in ["sales", "stock", "orders", "lines", "ledger"] {
        database.run(&format!("delete from seckill_{table}"));
    }
}

#[track_caller]
fn assert_sound(node: &Served, orders: u32) {
    let audit = node.get("/sales/s/audit").1;
    assert!(audit["sound"] == true && audit["orders"] == orders, "{audit}");
}

#[test]
fn a_crash_in_the_middle_of_an_order_loses_no_unit() {
    on_each_database(|database| {
        let redis = redis();
        let cache = redis_url(&redis);
        for (point, left) in [("after-cache", 2), ("before-commit", 2), ("after-commit", 1)] {
            let dying = Served::ready(node(&database, &cache, "60").env("SECKILL_DIES_AT", point));
            dying.open(2);
            assert_eq!(dying.buy("ann"), None, "{point}: the node dies");
            drop(dying);
            let next = Served::ready(&mut node(&database, &cache, "4"));
            wait_until(&format!("{point}: the cache is repaired"), || {
                next.get("/sales/s/stock").1["tea"] == left
            });
            let (status, order) = next.buy_until_decided("ann");
            assert!(status == 201 && order["state"] == "reserved", "{point}: {order}");
            assert_eq!(next.buy_until_decided("bob").0, 201);
            assert_eq!(next.buy_until_decided("eve").1["code"], "sold-out");
            assert_sound(&next, 2);
            drop(next);
            clear(&database);
        }
    });
}

/// One order waits for a locked stock row, and five more queue up behind it as the second batch.
#[test]
fn a_crash_inside_a_batch_commits_all_of_its_orders_or_none() {
    on_each_database(|database| {
        let redis = redis();
        let cache = redis_url(&redis);
        // A statement that waits in PostgreSQL may still commit after its client has died.
        for (death, committed) in [("before-commit:1", 1..=1), ("after-commit:1", 6..=6), ("SIGKILL", 0..=1)]
        {
            let dying = Served::ready(node(&database, &cache, "60").env("SECKILL_DIES_AT", death));
            dying.open(6);
            let answers = buy_in_two_batches(&database, &dying, death);
            assert!(
                answers[1..].iter().all(Option::is_none),
                "{death}: no buyer in the batch gets a response: {answers:?}"
            );
            drop(dying);
            let orders = database.count("select count(*) from seckill_orders");
            assert!(committed.contains(&orders), "{death}: {orders} orders");

            let next = Served::ready(&mut node(&database, &cache, "60"));
            assert_eq!(
                next.buy_until_decided("late").1["code"],
                "sold-out",
                "{death}: the buyers keep their units"
            );
            for buyer in 0..6 {
                assert_eq!(next.buy_until_decided(&buyer.to_string()).0, 201, "{death}");
            }
            assert_sound(&next, 6);
            wait_until("the cache agrees", || next.get("/sales/s/audit").1["cache_agrees"] == true);
            drop(next);
            clear(&database);
        }
    });
}

/// Returns the status that each of six buyers got.
fn buy_in_two_batches(database: &TestDatabase, node: &Served, death: &str) -> Vec<Option<u16>> {
    let stall = database.stall();
    let backlog = || node.get("/operator/figures").1["activity"]["s"]["backlog"].clone();
    std::thread::scope(|scope| {
        let buy = |buyer: u32| scope.spawn(move || node.buy(&buyer.to_string()).map(|(status, _)| status));
        let mut buyers = vec![buy(0)];
        wait_until("the first batch has begun", || node.metric("seckill_batch_orders_count") == 1);
        buyers.extend((1..6).map(buy));
        wait_until("the second batch is complete", || backlog() == 6);
        if death == "SIGKILL" {
            node.signal(Signal::KILL);
            wait_until("the node is dead", || node.answer("GET", "/health", &[], "").is_none());
        }
        drop(stall);
        buyers.into_iter().map(|buyer| buyer.join().unwrap()).collect()
    })
}
