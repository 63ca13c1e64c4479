//! A node's flags spare the cache, and never outlast their cause by more than their lease.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tenure_lab::proxy::{Direction, Proxy, Resp, Verdict};
use tenure_seckill::cache::RedisCache;
use tenure_seckill::service::{Layers, Refusal, Service};
use tokio::time::sleep;

use crate::support::retries::{PROPAGATION, eventual_order, final_answer};
use crate::support::shop::Shop;
use crate::support::{
    LOCALHOST, TestDatabase, basket, buy, name, new_order, open, purchase, sale, tea, until,
    with_long_timeout,
};

async fn until_a_flag_rejects_late_buyers(node: &Service, proxy: &Proxy) {
    until("a hundred buyers cost the cache fewer than ten requests", async || {
        let before = proxy.requests();
        for buyer in 0..100 {
            assert_eq!(final_answer(node, &tea(buyer)).await, Err(Refusal::SoldOut));
        }
        proxy.requests() - before < 10
    })
    .await;
}

#[tokio::test]
async fn a_flag_rejects_late_buyers_without_the_cache_but_not_the_winner() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    let order = buy(&open(shop.layers().await, 1).await, "ann").await.unwrap();
    let (node, proxy) = shop.node_with_cache_proxy().await;
    until_a_flag_rejects_late_buyers(&node, &proxy).await;
    assert_eq!(buy(&node, "ann").await, Ok(order));
}

#[tokio::test]
async fn a_flag_rejects_only_orders_for_more_than_is_left() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    let node = open(shop.layers().await, 1).await;
    for buyer in ["bob", "eve"] {
        assert_eq!(
            final_answer(&node, &purchase("s", buyer, "r", &[("tea", 2)])).await,
            Err(Refusal::SoldOut)
        );
    }
    assert!(final_answer(&node, &tea("ann")).await.is_ok());
}

#[tokio::test]
async fn a_flag_that_is_in_constant_use_ends_when_another_node_returns_a_unit() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    let first = open(shop.layers().await, 1).await;
    let second = Service::new(shop.layers().await);
    let order = buy(&first, "ann").await.unwrap();
    assert_eq!(final_answer(&second, &tea("bob")).await, Err(Refusal::SoldOut));
    let cancel = async {
        sleep(PROPAGATION).await;
        first.cancel(&order.number, &order.buyer).await.unwrap();
    };
    let keep_asking = until("bob gets the unit", async || buy(&second, "bob").await.is_ok());
    tokio::join!(cancel, keep_asking);
}

#[tokio::test]
async fn a_large_sale_keeps_its_flags_through_cancellations_and_sends_each_name_once() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    let (node, proxy) = shop.node_with_cache_proxy().await;
    node.create(&sale("s"), &basket(&[("cup", 9), ("tea", 1)])).await.unwrap();
    let names: Vec<String> = (0..110_000).map(|number| format!("b{number:06}")).collect();
    for chunk in names.chunks(10_000) {
        node.cache().unwrap().add_former_buyers(&name("s"), chunk).await.unwrap();
    }
    let fetches = Arc::new(AtomicUsize::new(0));
    let counter = fetches.clone();
    proxy.rule(move |message| {
        let has_name = message.direction == Direction::Reply && message.holds("b077777");
        counter.fetch_add(usize::from(has_name), Ordering::SeqCst);
        Verdict::Pass
    });

    for round in 0..3 {
        let winner = tea(format!("winner-{round}"));
        let order = eventual_order(&node, &winner).await;
        until_a_flag_rejects_late_buyers(&node, &proxy).await;
        let cup =
            node.buy(purchase("s", &format!("other-{round}"), "r", &[("cup", 1)]), LOCALHOST).await.unwrap();
        node.cancel(&cup.number, &cup.buyer).await.unwrap();
        until_a_flag_rejects_late_buyers(&node, &proxy).await;
        assert_eq!(final_answer(&node, &winner).await.as_ref(), Ok(&order));
        node.cancel(&order.number, &order.buyer).await.unwrap();
    }
    assert_eq!(fetches.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_flag_spares_a_winner_whom_the_log_of_names_has_missed() {
    // A change that is not sealed leaves the log as it is. A failover can replace its last entries.
    for is_failover in [false, true] {
        let shop = Shop::on_redis(TestDatabase::sqlite());
        let (node, proxy) = shop.node_with_cache_proxy().await;
        node.create(&sale("s"), &basket(&[("tea", 2)])).await.unwrap();
        buy(&node, "ann").await.unwrap();
        let order = new_order(node.database().buy(&tea("bob"), None).await);
        let send = |command: &[&str]| shop.redis().raw(0).unwrap().demand(command).unwrap();
        send(&["HSET", "seckill:{s}:counts", "tea", "0"]);
        until_a_flag_rejects_late_buyers(&node, &proxy).await;

        send(&["HSET", "seckill:{s}:buyers", "bob", "r"]);
        if is_failover {
            let last = send(&["HGET", "seckill:{s}:names", "length"]).text().unwrap();
            send(&["HSET", "seckill:{s}:names", &last, "1000000000000000 bob"]);
        } else {
            send(&["HINCRBY", "seckill:{s}:counts", "#changes", "1"]);
        }
        sleep(PROPAGATION).await;
        until_a_flag_rejects_late_buyers(&node, &proxy).await;
        assert_eq!(final_answer(&node, &tea("bob")).await, Ok(order), "failover: {is_failover}");
    }
}

#[tokio::test]
async fn a_flag_that_arrives_between_two_clicks_spares_the_second() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    let other = open(shop.layers().await, 1).await;
    buy(&other, "winner").await.unwrap();
    // This loads the script for leases, which would otherwise take longer than a lease lasts.
    assert_eq!(buy(&other, "loser").await, Err(Refusal::SoldOut));
    sleep(PROPAGATION).await;
    shop.redis().raw(0).unwrap().demand(&["HDEL", "seckill:{s}:counts", "#lease:tea"]).unwrap();
    let proxy = Proxy::start(shop.redis().address(), Resp).unwrap();
    let cache =
        RedisCache::connect(&with_long_timeout(format!("redis://{}", proxy.address()))).await.unwrap();
    let sold_out_for = Duration::from_millis(500);
    let node = Service::new(Layers { cache: Some(Arc::new(cache)), sold_out_for, ..shop.layers().await });
    proxy.delay(Direction::Reply, sold_out_for / 2);

    let late_node = node.clone();
    let late = tokio::spawn(async move { buy(&late_node, "late").await });
    until("the lease is on its way", async || {
        shop.redis()
            .raw(0)
            .unwrap()
            .demand(&["HGET", "seckill:{s}:counts", "#lease:tea"])
            .unwrap()
            .text()
            .is_some()
    })
    .await;
    other.restock(&name("s"), &name("tea"), 1, &name("more")).await.unwrap();
    let (first, second) = tokio::join!(buy(&node, "ann"), async {
        assert_eq!(late.await.unwrap(), Err(Refusal::SoldOut));
        buy(&node, "ann").await
    });
    assert_eq!(first, second);
}
