//! Units that must first wait for the flags of other nodes still go to buyers in their order of arrival.

use std::sync::LazyLock;
use std::time::Duration;

use futures_util::future::join_all;
use tenure_lab::server::EtcdServer;
use tenure_seckill::now_ms;
use tenure_seckill::sale::{Sale, Terms};
use tenure_seckill::service::{Layers, Refusal, Service};
use tenure_seckill::turns::Turns;
use tokio::time::{Instant, sleep_until};

use crate::support::shop::Shop;
use crate::support::{
    HOUR, LOCALHOST, TestDatabase, basket, buy, name, open, purchase, sale, with_long_timeout,
};

const UNITS: u32 = 5;

async fn on_each_cache(scene: impl AsyncFn(&Shop)) {
    let shops = [Shop::on_redis(TestDatabase::sqlite()), Shop::in_memory()];
    join_all(shops.iter().map(|shop| scene(shop))).await;
}

/// The lock store answers each batch in the order of its keys.
async fn layers(shop: &Shop) -> Layers {
    static LOCK_STORE: LazyLock<EtcdServer> =
        LazyLock::new(|| EtcdServer::start(Default::default()).unwrap());
    let url = format!("etcd://{}?prefix={}/", LOCK_STORE.address(), rand::random::<u64>());
    let turns = Some(Turns::new(tenure::connect(with_long_timeout(url)).await.unwrap()));
    Layers { sold_out_for: Duration::from_millis(500), turns, ..shop.layers().await }
}

/// The buyers keep coming until well after the longest lease has ended.
async fn assert_the_first_buyers_win(shop: &Shop, node: &Service) {
    let start = Instant::now();
    let visit = async |buyer: u32| {
        sleep_until(start + Duration::from_millis(25) * buyer).await;
        // The names are a permutation in which the first buyers come last.
        match buy(node, format!("u{:02}", 99 - buyer * 7 % 30 - if buyer < UNITS { 0 } else { 30 })).await {
            Ok(_) => Some(buyer),
            Err(Refusal::SoldOut) => None,
            Err(refusal) => panic!("{shop}: buyer {buyer}: {refusal:?}"),
        }
    };
    // With at most 30 futures, `join_all` polls them in order, even if their timers fire together.
    let winners: Vec<u32> = join_all((0..30).map(visit)).await.into_iter().flatten().collect();
    assert_eq!(winners, Vec::from_iter(0..UNITS), "{shop}");
}

#[tokio::test]
async fn restocked_units_go_to_the_first_buyers() {
    on_each_cache(async |shop| {
        let node = open(layers(shop).await, 1).await;
        buy(&node, "ann").await.unwrap();
        assert_eq!(buy(&node, "late").await, Err(Refusal::SoldOut));
        node.restock(&name("s"), &name("tea"), UNITS, &name("more")).await.unwrap();
        // This rejection must not raise a flag against the smaller orders.
        let too_many = purchase("s", "greedy", "r", &[("tea", UNITS + 1)]);
        assert_eq!(node.buy(too_many, LOCALHOST).await, Err(Refusal::SoldOut));
        assert_the_first_buyers_win(shop, &node).await;
    })
    .await;
}

#[tokio::test]
async fn cancelled_units_go_to_the_first_buyers() {
    on_each_cache(async |shop| {
        let node = open(layers(shop).await, UNITS).await;
        let order = node.buy(purchase("s", "ann", "r", &[("tea", UNITS)]), LOCALHOST).await.unwrap();
        assert_eq!(buy(&node, "late").await, Err(Refusal::SoldOut));
        node.cancel(&order.number, &order.buyer).await.unwrap();
        assert_the_first_buyers_win(shop, &node).await;
    })
    .await;
}

#[tokio::test]
async fn the_units_of_a_sale_that_is_opened_by_hand_go_to_the_first_buyers() {
    on_each_cache(async |shop| {
        let node = Service::new(layers(shop).await);
        let upcoming = Sale { opens_at: now_ms() + HOUR, closes_at: now_ms() + 2 * HOUR, ..sale("s") };
        node.create(&upcoming, &basket(&[("tea", UNITS)])).await.unwrap();
        assert_eq!(buy(&node, "early").await, Err(Refusal::Closed));
        node.change(&name("s"), &Terms { opens_at: Some(0), ..Terms::default() }).await.unwrap();
        assert_the_first_buyers_win(shop, &node).await;
    })
    .await;
}

#[tokio::test]
async fn the_first_buyers_win_while_the_cache_is_loaded_again() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    let node = open(layers(&shop).await, UNITS).await;
    shop.redis().raw(0).unwrap().demand(&["FLUSHALL"]).unwrap();
    assert_the_first_buyers_win(&shop, &node).await;
}

#[tokio::test]
async fn the_first_buyers_win_while_the_node_begins_to_bypass_the_cache() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    let node = open(layers(&shop).await, UNITS).await;
    shop.redis().kill();
    assert_the_first_buyers_win(&shop, &node).await;
}

#[tokio::test]
async fn the_lock_store_does_not_reorder_a_crowd_without_reservations() {
    let shop = Shop::in_memory();
    let node = open(Layers { cache: None, ..layers(&shop).await }, UNITS).await;
    buy(&node, "first").await.unwrap();
    let bought = join_all((10..40).rev().map(|name| buy(&node, name))).await;
    let winners: Vec<u32> =
        (1..).zip(bought).filter_map(|(place, order)| order.ok().map(|_| place)).collect();
    assert_eq!(winners, Vec::from_iter(1..UNITS));
    assert_eq!(shop.database.count("select count(*) from seckill_turns"), 0);
}
