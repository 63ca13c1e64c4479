//! A node prepares a sale before it opens, and that leaves no trace.

use std::time::Duration;

use tenure_seckill::now_ms;
use tenure_seckill::sale::Sale;
use tenure_seckill::service::{Layers, Service};
use tenure_seckill::turns::{Locks, Turns};
use tokio::time::sleep;

use crate::support::retries::{eventual_order, start_reconciler};
use crate::support::shop::{Shop, with_redis};
use crate::support::{TestDatabase, assert_sound, basket, sale, tea, until};

async fn node_with_locks(shop: &Shop) -> Service {
    let turns = Turns::new(Locks::connect("memory:").await.unwrap());
    Service::new(Layers { turns: Some(turns), ..shop.layers().await })
}

async fn announce(node: &Service, id: &str) {
    node.create(&Sale { opens_at: now_ms() + 1500, ..sale(id) }, &basket(&[("tea", 1)])).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_plans_the_write_before_any_order_and_stores_nothing() {
    let shop = Shop::on_redis(TestDatabase::postgres());
    let node = node_with_locks(&shop).await;
    let _reconciler = start_reconciler(&node).await;
    let waiting_writers = "select count(*) from pg_stat_activity
        where datname = current_database() and state = 'idle' and query like '-- Writes a group of orders%'";
    // A busy machine can miss an opening.
    let mut sales = 0;
    until("a connection has run the write", async || {
        sales += 1;
        announce(&node, &format!("s{sales}")).await;
        sleep(Duration::from_secs(1)).await;
        shop.database.count(waiting_writers) > 0
    })
    .await;
    for table in ["orders", "lines", "turns", "new_events"] {
        assert_eq!(shop.database.count(&format!("select count(*) from seckill_{table}")), 0, "{table}");
    }
    assert!(shop.redis().raw(0).unwrap().demand(&["KEYS", "*rehearsal*"]).unwrap().texts().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prepared_sale_sells_its_unit_once_it_opens() {
    with_redis(async |shop| {
        let node = node_with_locks(shop).await;
        announce(&node, "s").await;
        let _reconciler = start_reconciler(&node).await;
        eventual_order(&node, &tea("ann")).await;
        assert_sound(node.database(), "s", 1, 1).await;
    })
    .await;
}
