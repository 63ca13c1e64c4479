//! A new epoch sends no winner away, and gives no order to a request whose reservation is lost.

use std::time::Duration;

use futures_util::future::join_all;
use tenure_seckill::service::{Refusal, Service};
use tenure_testkit::proxy::{Direction, Verdict};

use crate::support::shop::{Shop, with_redis};
use crate::support::{Database, assert_sound, buy, open, until};

fn flush(shop: &Shop) {
    shop.redis().raw(0).unwrap().demand(&["FLUSHALL"]).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_winners_get_their_orders_after_the_cache_and_the_nodes_have_restarted() {
    with_redis(async |shop| {
        let books = open(shop.layers().await, 20).await.books().clone();
        flush(shop);
        let nodes = join_all((0..3).map(async |_| shop.node_with_cache_proxy().await)).await;
        // Every node finds the cache empty before the first load arrives.
        for (_, proxy) in &nodes {
            proxy.delay(Direction::Request, Duration::from_millis(50));
        }
        let answers = join_all((0..60).map(|buyer| buy(&nodes[buyer % 3].0, buyer))).await;
        let rejections: Vec<Refusal> = answers.into_iter().filter_map(Result::err).collect();
        assert_eq!(rejections, vec![Refusal::SoldOut; 40], "{shop}");
        assert_sound(&books, "s", 20, 20).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_dies_during_its_load_does_not_stop_the_others() {
    let shop = Shop::on_redis(Database::postgres());
    let epoch = || shop.database.count("select epoch from seckill_epochs");
    open(shop.layers().await, 1).await;
    let first_epoch = epoch();
    flush(&shop);
    let (dying, proxy) = shop.node_with_cache_proxy().await;
    // Only a load names the fields of the hours as arguments.
    proxy.rule(|message| if message.holds("\r\n#opens\r\n") { Verdict::Mute } else { Verdict::Pass });
    tokio::select! {
        answer = buy(&dying, "ann") => panic!("{answer:?}"),
        () = until("the load has begun", async || epoch() > first_epoch) => {}
    }
    let other = Service::new(shop.layers().await);
    assert!(buy(&other, "bob").await.is_ok());
}
