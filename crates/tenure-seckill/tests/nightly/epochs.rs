//! Buyers still get final answers if a new epoch cannot be opened or loaded.

use std::time::Duration;

use tenure_lab::proxy::Verdict;
use tenure_seckill::reconcile;
use tenure_seckill::service::{Refusal, Service};
use tokio::time::sleep;

use crate::support::retries::{final_answer, open_database};
use crate::support::shop::{Shop, with_redis};
use crate::support::{TestDatabase, basket, on_redis, open, purchase, sale, tea, with_cache};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_winner_gets_an_order_although_the_newest_epoch_was_never_loaded() {
    with_redis(async |shop| {
        let node = open(shop.layers().await, 5).await;
        // A node has opened an epoch, has lost the cache before it loaded that, and keeps selling without it.
        shop.database
            .run("update seckill_epochs set epoch = epoch + 1, opened_at = 0, bypass_until = 9999999999999");
        shop.database.run("update seckill_stock set epoch = epoch + 1");
        assert!(final_answer(&node, &tea("ann")).await.is_ok(), "{shop}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_buyer_is_told_sold_out_while_the_cache_is_full() {
    with_redis(async |shop| {
        let node = open(shop.layers().await, 1).await;
        final_answer(&node, &tea("bob")).await.unwrap();
        shop.redis().raw(0).unwrap().demand(&["CONFIG", "SET", "maxmemory", "1"]).unwrap();
        shop.database.run("update seckill_epochs set opened_at = 0, bypass_until = 0");
        assert_eq!(final_answer(&node, &tea("ann")).await, Err(Refusal::SoldOut), "{shop}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_items_sell_if_the_cache_is_lost_while_one_item_is_stuck() {
    let shop = Shop::on_redis(TestDatabase::postgres());
    let db = open_database(&shop.database.plain_url(), Default::default(), 8).await;
    let node = Service::new(with_cache(db, on_redis(shop.redis()).await));
    node.create(&sale("s"), &basket(&[("cake", 1), ("tea", 1)])).await.unwrap();
    let _lock = shop.database.lock_item("s", "tea");
    shop.redis().raw(0).unwrap().demand(&["FLUSHALL"]).unwrap();
    assert!(final_answer(&node, &purchase("s", "ann", "r", &[("cake", 1)])).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_with_slow_loads_do_not_keep_replacing_each_others_epochs() {
    let shop = Shop::on_redis(TestDatabase::postgres());
    final_answer(&open(shop.layers().await, 1).await, &tea("ann")).await.unwrap();
    let nodes = [shop.node_with_cache_proxy().await, shop.node_with_cache_proxy().await];
    for (_, proxy) in &nodes {
        // Only a load names the fields of the hours as arguments, next to a buyer.
        proxy.rule(|message| {
            let is_load = message.holds("\r\n#opens\r\n") && message.holds("\r\nann\r\n");
            if is_load { Verdict::Delay(Duration::from_secs(4)) } else { Verdict::Pass }
        });
    }
    shop.database.run("update seckill_epochs set epoch = epoch + 1, opened_at = 0");
    let first = async { final_answer(&nodes[0].0, &tea("bob")).await };
    let second = async {
        sleep(Duration::from_secs(1)).await;
        final_answer(&nodes[1].0, &tea("eve")).await
    };
    assert_eq!(tokio::join!(first, second), (Err(Refusal::SoldOut), Err(Refusal::SoldOut)));
}

/// A second load would reject the sale's first orders.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reconciler_does_not_load_a_sale_that_its_node_is_creating() {
    let shop = Shop::on_redis(TestDatabase::postgres());
    let node = Service::new(shop.layers().await);
    let create = async {
        for number in 0..30 {
            let sale = sale(&format!("s{number}"));
            node.create(&sale, &basket(&[("tea", 1)])).await.unwrap();
            assert_eq!(shop.database.count("select count(*) from seckill_ledger where kind = 'REBUILD'"), 0);
            node.remove(&sale.id).await.unwrap();
        }
    };
    let reconcile = async {
        loop {
            let _ = reconcile::once(&node, node.abandoned_after(), false).await;
        }
    };
    tokio::select! {
        () = create => {}
        () = reconcile => {}
    }
}
