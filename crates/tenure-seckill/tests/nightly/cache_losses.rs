//! The cache loses single keys, as by eviction, or all of them. Buyers who have an order must still get it.

use std::time::Duration;

use tenure_lab::proxy::Direction;
use tenure_seckill::cache::Taken;
use tenure_seckill::service::{Refusal, Service};
use tokio::time::sleep;

use crate::support::cache_losses::{assert_repeats_get, evict, keys, sell_out};
use crate::support::retries::{eventual_order, final_answer, start_reconciler};
use crate::support::shop::{Shop, with_redis};
use crate::support::{TestDatabase, assert_sound, buy, layers, name, open, tea, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reconciler_reloads_an_idle_sale_after_any_key_has_vanished() {
    with_redis(async |shop| {
        let (node, orders) = sell_out(shop).await;
        for key in keys(shop) {
            // A new reconciler compares everything in its first round. The loss must come after that.
            let _reconciler = start_reconciler(&node).await;
            sleep(Duration::from_millis(300)).await;
            evict(shop, &key);
            let context = format!("{shop} without {key}");
            let agrees = async || node.cache_agrees(&name("s")).await == Ok(Some(true));
            until(&format!("the cache agrees on {context}"), agrees).await;
            assert_repeats_get(&node, &orders, &context).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_unit_is_sold_although_the_key_with_its_reservation_has_vanished() {
    with_redis(async |shop| {
        let node = open(shop.layers().await, 1).await;
        let shed = buy(&shop.overloaded_node().await, "ann").await;
        assert!(matches!(shed, Err(Refusal::Overloaded(_))), "{shop}: {shed:?}");
        let _reconciler = start_reconciler(&node).await;
        evict(shop, "seckill:{s}:open");
        eventual_order(&node, &tea("ann")).await;
        until("the cache agrees", async || node.cache_agrees(&name("s")).await == Ok(Some(true))).await;
        assert_sound(node.database(), "s", 1, 1).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeat_gets_its_order_while_another_node_is_loading_the_flushed_cache() {
    with_redis(async |shop| {
        let (node, orders) = sell_out(shop).await;
        let (slow_node, proxy) = shop.node_with_cache_proxy().await;
        shop.redis().raw(0).unwrap().demand(&["FLUSHALL"]).unwrap();
        // If the load takes several requests, the delay leaves time for the repeats between them.
        proxy.delay(Direction::Request, Duration::from_millis(200));
        let repeat = async {
            let cache = node.cache().unwrap();
            until("the load has begun", async || cache.known(&name("s")).await.unwrap().is_some()).await;
            assert_repeats_get(&node, &orders, &shop.to_string()).await;
            proxy.heal();
        };
        let late = tea("late");
        assert_eq!(tokio::join!(final_answer(&slow_node, &late), repeat).0, Err(Refusal::SoldOut), "{shop}");
    })
    .await;
}

/// Version 0.1.0 stored neither an epoch nor former buyers. The missing epoch makes a node load them.
#[tokio::test]
async fn a_repeat_gets_its_order_from_a_cache_in_the_first_format() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    let uncached = open(layers(shop.database.connect().await), 1).await;
    let first = buy(&uncached, "eve").await.unwrap();
    let cancelled = uncached.cancel(&first.number, &first.buyer).await.unwrap();
    let live = buy(&uncached, "ann").await.unwrap();
    let sale = uncached.database().sale(&name("s")).await.unwrap();
    for command in [
        &format!("HSET seckill:{{s}}:counts #opens {} #closes {}", sale.opens_at, sale.closes_at),
        "HSET seckill:{s}:counts #changes 4 #filled 1700000000000000 tea 0",
        "HSET seckill:{s}:buyers ann r",
    ] {
        shop.redis().raw(0).unwrap().demand(&Vec::from_iter(command.split(' '))).unwrap();
    }
    let node = Service::new(shop.layers().await);
    let decision = node.cache().unwrap().reserve(&tea("eve")).await.unwrap();
    assert!(
        decision.taken == Taken::SoldOut && !decision.may_have_order,
        "the cache knows eve: {decision:?}"
    );

    assert_eq!(final_answer(&node, &tea("eve")).await, Ok(cancelled));
    assert_eq!(final_answer(&node, &tea("ann")).await, Ok(live));
    assert_eq!(final_answer(&node, &tea("bob")).await, Err(Refusal::SoldOut));
}
