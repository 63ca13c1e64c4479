//! A node's flags spare the cache, and never outlast their cause by more than their lease.

use tenure_seckill::service::{Refusal, Service};
use tokio::time::sleep;

use crate::support::retries::{PROPAGATION, final_answer};
use crate::support::shop::Shop;
use crate::support::{Database, buy, open, tea, until, wish};

#[tokio::test]
async fn a_flag_rejects_late_buyers_without_the_cache_but_not_the_winner() {
    let shop = Shop::on_redis(Database::sqlite());
    let order = buy(&open(shop.layers().await, 1).await, "ann").await.unwrap();
    let (node, proxy) = shop.node_with_cache_proxy().await;
    until("a hundred buyers cost the cache fewer than ten requests", async || {
        let before = proxy.requests();
        for buyer in 0..100 {
            assert_eq!(final_answer(&node, &tea(buyer)).await, Err(Refusal::SoldOut));
        }
        proxy.requests() - before < 10
    })
    .await;
    assert_eq!(buy(&node, "ann").await, Ok(order));
}

#[tokio::test]
async fn a_flag_rejects_only_orders_for_more_than_is_left() {
    let shop = Shop::on_redis(Database::sqlite());
    let node = open(shop.layers().await, 1).await;
    for buyer in ["bob", "eve"] {
        assert_eq!(final_answer(&node, &wish("s", buyer, "r", &[("tea", 2)])).await, Err(Refusal::SoldOut));
    }
    assert!(final_answer(&node, &tea("ann")).await.is_ok());
}

#[tokio::test]
async fn a_flag_that_is_in_constant_use_ends_when_another_node_returns_a_unit() {
    let shop = Shop::on_redis(Database::sqlite());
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
