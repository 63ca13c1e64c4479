//! A node that starts, or that loses one of its stores, does not harm the other nodes.

use tenure_lab::proxy::{Direction, Proxy, Resp, Verdict};
use tenure_lab::server::{Data, RedisServer};

use crate::support::served::{FAR_FUTURE, Served, free_port, new_sale, serve, wait_until};
use crate::support::shop::Shop;
use crate::support::{TestDatabase, assert_sound, buy, open, redis, redis_url, with_long_timeout};

const BYPASSES: &str = "select count(*) from seckill_epochs where bypass_until is not null";

fn cut_for_good(proxy: &Proxy) {
    proxy.refuse(true);
    proxy.cut();
}

#[test]
fn units_come_back_while_the_first_node_has_lost_only_its_database() {
    let database = TestDatabase::postgres();
    let redis = redis();
    let url = redis_url(&redis);
    let (proxy, proxied_url) = database.proxy();
    let node = |database: &str| Served::ready(serve(database, &url).args(["--dev", "--lock", &url]));
    let _first = node(&proxied_url);
    let second = node(&database.url());
    second.open(1);
    assert_eq!(second.buy_until_decided("ann").0, 201);

    cut_for_good(&proxy);
    database.run("update seckill_orders set pay_until = 0");
    wait_until("the unit is sold again", || second.buy("bob").unwrap().0 == 201);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_connection_to_the_cache_costs_only_a_reconnection() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    open(shop.layers().await, 4).await;
    let (node, proxy) = shop.node_with_cache_proxy().await;
    buy(&node, "ann").await.unwrap();
    proxy.cut();
    buy(&node, "bob").await.unwrap();

    for (buyer, direction) in [("carol", Direction::Request), ("david", Direction::Reply)] {
        let mut is_sent = false;
        let mut is_cut = false;
        proxy.rule(move |message| {
            is_sent |= message.holds(buyer);
            if is_cut || !is_sent || message.direction != direction {
                return Verdict::Pass;
            }
            is_cut = true;
            Verdict::Cut
        });
        buy(&node, buyer).await.unwrap();
    }
    assert_eq!(shop.database.count(BYPASSES), 0);
    assert_sound(node.database(), "s", 4, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_that_passes_probes_but_loses_orders_causes_no_bypass() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    open(shop.layers().await, 1).await;
    let (node, proxy) = shop.node_with_cache_proxy().await;
    proxy.rule(|message| if message.holds("carol") { Verdict::Cut } else { Verdict::Pass });
    assert_eq!(buy(&node, "carol").await.unwrap_err().code(), "unavailable");
    assert_eq!(shop.database.count(BYPASSES), 0);
}

#[test]
fn a_node_starts_while_a_transaction_holds_rows_of_every_table() {
    for database in TestDatabase::all() {
        let first = Served::start(&database.url(), "memory");
        first.open(1);
        assert_eq!(first.buy_until_decided("ann").0, 201);
        let _open = database.hold(
            "update seckill_orders set state = state; update seckill_stock set version = version;
             update seckill_identity set id = id; update seckill_feed set last_place = last_place",
        );
        // SQLite is not ready during any other write, but it can be read.
        let second = Served::spawn(serve(&database.url(), "none").arg("--dev"), free_port());
        wait_until("the second node answers", || second.answer("GET", "/sales/s", &[], "").is_some());
        if !matches!(database, TestDatabase::Sqlite(_)) {
            second.until_ready();
        }
    }
}

const EPOCH: &str = "select epoch from seckill_epochs where sale = 's'";

#[test]
fn an_idle_node_with_another_cache_leaves_the_epoch_alone() {
    let database = TestDatabase::postgres();
    let caches = [redis(), redis()];
    let selling = Served::start(&database.url(), &redis_url(&caches[0]));
    selling.open(1000);
    let epoch = database.count(EPOCH);
    database.run("update seckill_epochs set opened_at = 0");
    let _idle = Served::start(&database.url(), &redis_url(&caches[1]));
    // This spans several rounds of its reconciler.
    std::thread::sleep(std::time::Duration::from_secs(5));
    assert_eq!(selling.buy("ann").unwrap().0, 201);
    assert_eq!(database.count(EPOCH), epoch);

    caches[0].restart(Data::Dropped).unwrap();
    wait_until_the_sale_is_cached(&caches[0]);
}

#[test]
fn old_and_new_nodes_share_the_cache_after_the_database_came_back_empty() {
    let database = TestDatabase::postgres();
    let cache = redis();
    let old = Served::start(&database.url(), &redis_url(&cache));
    database.run("drop schema public cascade; create schema public");
    let new = Served::start(&database.url(), &redis_url(&cache));
    let mut number = 0;
    wait_until("both nodes sell in one epoch", || {
        number += 1;
        let id = format!("s{number}");
        new.send("POST", "/sales", &[], &new_sale(&id, (0, FAR_FUTURE), &[("tea", 2)]).to_string());
        [(&old, "x-buyer: ann"), (&new, "x-buyer: bob")]
            .iter()
            .all(|(node, buyer)| node.buy_of(&id, &[("tea", 1)], buyer).unwrap().0 == 201)
    });
}

#[test]
fn a_lost_sale_is_loaded_again_although_its_newest_epoch_was_never_loaded() {
    let database = TestDatabase::sqlite();
    let cache = redis();
    let node = Served::start(&database.url(), &redis_url(&cache));
    node.open(1);
    // A node has opened an epoch, and has lost the database before it loaded the cache.
    database.run("update seckill_epochs set epoch = epoch + 1, opened_at = 0");
    cache.restart(Data::Dropped).unwrap();
    wait_until_the_sale_is_cached(&cache);
}

#[test]
fn the_reconciler_repeats_the_failed_load_of_a_sale_that_it_has_never_seen() {
    let database = TestDatabase::postgres();
    let cache = redis();
    Served::start(&database.url(), &redis_url(&cache)).open(1);
    cache.restart(Data::Dropped).unwrap();
    let node = Served::start(&database.url(), &redis_url(&cache));
    let epoch = database.count(EPOCH);
    database.run(&format!("alter table seckill_epochs add constraint frozen check (epoch <= {epoch})"));
    assert_eq!(node.buy_until_decided("ann").0, 201);
    database.run("alter table seckill_epochs drop constraint frozen");
    wait_until_the_sale_is_cached(&cache);
}

fn wait_until_the_sale_is_cached(cache: &RedisServer) {
    wait_until("the sale is loaded again without a buyer", || {
        !cache.raw(0).unwrap().demand(&["KEYS", "seckill:{s}:counts"]).unwrap().texts().is_empty()
    });
}

/// A healthy node that stalls for a second counts as having lost the cache, and other tests can stall it for longer.
mod alone {
    use super::*;

    #[test]
    fn the_cache_is_bypassed_only_once_no_node_reaches_it() {
        std::thread::scope(|scope| {
            for database in TestDatabase::all() {
                scope.spawn(move || lose_the_cache_on_one_node_and_then_on_both(&database));
            }
        });
    }

    fn lose_the_cache_on_one_node_and_then_on_both(database: &TestDatabase) {
        let product = database.product();
        let redis = redis();
        let proxy = Proxy::start(redis.address(), Resp).unwrap();
        let healthy = Served::start(&database.url(), &redis_url(&redis));
        let cut_off =
            Served::start(&database.url(), &with_long_timeout(format!("redis://{}", proxy.address())));
        healthy.open(2);
        let order = healthy.buy_until_decided("ann").1;

        cut_for_good(&proxy);
        wait_until("the node without the cache is not ready", || cut_off.get("/ready").0 == 503);
        assert_eq!(cut_off.buy("bob").unwrap().1["code"], "unavailable", "{product}");
        assert_eq!(cut_off.buy("ann").unwrap().1, order, "{product}");
        assert_eq!(healthy.get("/ready").0, 200, "{product}");
        assert_eq!(database.count(BYPASSES), 0, "{product}");

        redis.kill();
        assert_eq!(cut_off.buy_until_decided("bob").0, 201, "{product}");
        assert_eq!(healthy.get("/operator/figures").1["sales"][0]["bypasses_cache"], true, "{product}");
        cut_off.until_ready();
        healthy.until_ready();

        redis.restart(Data::Dropped).unwrap();
        proxy.heal();
        wait_until("the node uses the cache again", || {
            cut_off.buy("eve");
            cut_off.metric("seckill_stopped_total{layer=\"cache\"}") > 0
        });
    }
}
