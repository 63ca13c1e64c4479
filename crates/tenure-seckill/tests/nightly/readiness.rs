//! `/ready` tests what an order needs, and not only that the stores reply.

use serde_json::Value;
use serde_json::json;
use tenure_lab::proxy::Kind;

use crate::support::readiness::selling;
use crate::support::served::{FAR_FUTURE, Served, free_port, items, new_sale, wait_until};
use crate::support::{HOUR, TestDatabase, redis, redis_url, with_long_timeout};

#[test]
fn a_full_cache_is_reported_as_away_and_the_stock_comes_from_the_database() {
    for database in TestDatabase::all() {
        let cache = redis();
        let node = selling(&database, &redis_url(&cache));
        let limit_memory =
            |bytes| cache.raw(0).unwrap().demand(&["CONFIG", "SET", "maxmemory", bytes]).unwrap();
        limit_memory("1");
        for buyer in ["bob", "eve"] {
            assert_eq!(node.buy_until_decided(buyer).0, 201);
        }
        let (status, ready) = node.get("/ready");
        assert_eq!((status, ready["cache"].as_str()), (200, Some("away")), "{}", database.product());
        wait_until("the stock is the database's", || node.get("/sales/s/stock").1["tea"] == 17);

        limit_memory("0");
        wait_until("the cache is back", || node.get("/ready").1["cache"] == "ok");
    }
}

#[test]
fn a_node_is_not_ready_while_it_may_not_insert_orders_on_mariadb() {
    let database = TestDatabase::mariadb();
    let TestDatabase::Mariadb(server) = &database else { unreachable!() };
    let node = selling(&database, "memory");

    let (name, user) = (server.database(), server.login());
    database.run(&format!("revoke insert on {name}.* from {user}@'127.0.0.1'"));
    // A session keeps the permissions that it had on its database when it connected.
    server.kill_connections();
    until_reconnected_but_not_ready(&node);
}

#[test]
fn a_node_is_not_ready_while_transactions_are_read_only_by_default() {
    let database = TestDatabase::postgres();
    let TestDatabase::Postgres(server) = &database else { unreachable!() };
    let node = selling(&database, "memory");

    database.run(&format!("alter database {} set default_transaction_read_only = on", server.database()));
    server.kill_connections();
    until_reconnected_but_not_ready(&node);
}

/// A probe on a killed connection fails too, so the node must first replace those.
fn until_reconnected_but_not_ready(node: &Served) {
    let mut streak = 0;
    wait_until("the node can read, but is not ready", || {
        let is_expected = node.get("/sales").0 == 200 && node.get("/ready").0 == 503;
        streak = if is_expected { streak + 1 } else { 0 };
        // The node has ten connections.
        streak > 10
    });
}

/// The cache's timeout outlasts the test's, so `/ready` cannot have waited for it.
#[test]
fn a_node_is_ready_without_waiting_for_a_cache_that_hangs() {
    let database = TestDatabase::sqlite();
    let cache = redis();
    let node = selling(&database, &format!("redis://{}?timeout=600s", cache.address()));
    cache.pause().unwrap();
    assert_eq!(node.get("/ready").0, 200);
    cache.resume().unwrap();
}

#[test]
fn the_cache_is_reported_as_away_if_its_user_lacks_a_command_of_an_order() {
    for command in ["-evalsha", "-hset"] {
        let database = TestDatabase::sqlite();
        let cache = redis();
        let node = selling(&database, &redis_url(&cache));
        cache.raw(0).unwrap().demand(&["ACL", "SETUSER", "default", command]).unwrap();
        let mut buyer = 0;
        wait_until(&format!("the cache is reported with {command}"), || {
            buyer += 1;
            node.buy(&buyer.to_string());
            node.get("/ready") == (200, json!({ "database": "ok", "cache": "away" }))
        });
    }
}

#[test]
fn the_figures_name_a_locked_item_and_its_overdue_orders_while_another_item_sells() {
    let database = TestDatabase::postgres();
    let node = Served::start(&database.plain_url(), "memory");
    let sale = new_sale("s", (0, FAR_FUTURE), &[("cup", 100_000), ("tea", 9)]);
    assert_eq!(node.send("POST", "/sales", &[], &sale.to_string()).0, 201);
    assert_eq!(node.buy_until_decided("ann").0, 201);
    let lock = database.lock_item("s", "tea");
    database.run(&format!("update seckill_orders set pay_until = {}", tenure_seckill::now_ms() - HOUR));
    let mut buyer = 0;
    wait_until("only the locked item is stuck", || {
        buyer += 1;
        node.buy("bob");
        node.buy_of("s", &[("cup", 1)], &format!("x-buyer: {buyer}"));
        node.get("/operator/figures").1["activity"]["s"]["stuck_items"] == json!(["tea"])
    });
    let overdue_ms = || node.get("/operator/figures").1["sales"][0]["overdue_ms"].as_i64();
    assert!(overdue_ms() >= Some(HOUR));
    wait_until("the metric has the age", || node.metric("seckill_overdue_seconds") >= 3600);
    drop(lock);
    wait_until("the order has expired", || {
        overdue_ms().is_none() && node.metric("seckill_overdue_seconds") == 0
    });
}

#[test]
fn an_order_that_is_overtaken_by_returning_units_reports_no_outage() {
    let database = TestDatabase::postgres();
    let (proxy, url) = database.proxy();
    let node = Served::start(&with_long_timeout(format!("{url}?pgbouncer=false")), "none");
    node.open(1);
    let trap = proxy.trap(|kind, message| kind == Kind::Request && message.holds("late-key"));
    let answer = std::thread::scope(|scope| {
        let headers = ["x-buyer: ann", "idempotency-key: late-key"];
        let node = &node;
        let order = scope
            .spawn(move || node.send("POST", "/sales/s/orders", &headers, &items(&[("tea", 1)]).to_string()));
        wait_until("the write is on its way", || trap.first().is_some());
        trap.stop();
        let restock = json!({ "item": "tea", "quantity": 1 }).to_string();
        assert_eq!(node.send("POST", "/sales/s/stock", &["idempotency-key: more"], &restock).0, 200);
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            for message in trap.caught() {
                message.deliver().await;
            }
        });
        order.join().unwrap()
    });
    assert_eq!((answer.0, answer.1["code"].as_str()), (429, Some("overloaded")));
    assert_eq!(node.get("/ready").1["database"], "ok");
    let mut figures = Value::Null;
    wait_until("the database answers a probe in time", || {
        figures = node.get("/operator/figures").1;
        figures["stores"]["database"] != "slow"
    });
    assert_eq!(figures["stores"]["database"], "ok");
    assert_eq!(figures["activity"]["s"]["stuck_items"], json!([]));
}

#[test]
fn a_node_starts_while_its_cache_cannot_serve() {
    let stale_replica =
        ["CONFIG SET replica-serve-stale-data no".to_owned(), format!("REPLICAOF 127.0.0.1 {}", free_port())];
    let full = ["CONFIG SET maxclients 1".to_owned()];
    for (commands, remedy) in [(&stale_replica[..], "REPLICAOF NO ONE"), (&full, "CONFIG SET maxclients 100")]
    {
        let database = TestDatabase::sqlite();
        let cache = redis();
        let mut operator = cache.raw(0).unwrap();
        let mut send = |command: &str| drop(operator.demand(&Vec::from_iter(command.split(' '))).unwrap());
        commands.iter().for_each(|command| send(command));
        let node = selling(&database, &redis_url(&cache));
        send(remedy);
        wait_until("the cache is used", || node.get("/ready").1["cache"] == "ok");
    }
}

#[test]
fn a_node_with_a_database_number_starts_while_its_cache_runs_a_long_script() {
    let cache = redis();
    let [mut operator, mut script] = [(); 2].map(|()| cache.raw(0).unwrap());
    operator.demand(&["CONFIG", "SET", "lua-time-limit", "10"]).unwrap();
    std::thread::spawn(move || drop(script.demand(&["EVAL", "while true do end", "0"])));
    wait_until("the server is busy", || operator.demand(&["PING"]).is_err());
    selling(&TestDatabase::sqlite(), &format!("redis://{}/3?timeout=60s", cache.address()));
}
