//! A new epoch sends no winner away, and gives no order to a request whose reservation is lost.

use std::time::Duration;

use futures_util::future::join_all;
use tenure_lab::proxy::{Direction, Kind, Verdict};
use tenure_seckill::cache::Open;
use tenure_seckill::database::{DatabaseError, Guard};
use tenure_seckill::reconcile;
use tenure_seckill::sale::{Order, Purchase, State};
use tenure_seckill::service::{Refusal, Service};
use tokio::time::sleep;

use crate::support::retries::{final_answer, is_final, open_database};
use crate::support::shop::{Shop, with_redis};
use crate::support::{
    LOCALHOST, TestDatabase, assert_sound, buy, name, new_order, on_redis, open, purchase, redis, tea, until,
    with_cache, with_long_timeout,
};

/// Ann's idempotency key, by which a proxy recognizes her write.
const KEY: &str = "late-key";

fn flush(shop: &Shop) {
    shop.redis().raw(0).unwrap().demand(&["FLUSHALL"]).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_winners_get_their_orders_after_the_cache_and_the_nodes_have_restarted() {
    with_redis(async |shop| {
        let db = open(shop.layers().await, 20).await.database().clone();
        flush(shop);
        let nodes = join_all((0..3).map(async |_| shop.node_with_cache_proxy().await)).await;
        // Loading the script would take further round trips.
        nodes[0].0.cache().unwrap().take(&tea("nobody")).await.unwrap();
        // Every node finds the cache empty, but the others learn that only after the first has reserved all units.
        for ((_, proxy), delay_ms) in nodes.iter().zip([10, 100, 150]) {
            proxy.delay(Direction::Reply, Duration::from_millis(delay_ms));
        }
        let answers = join_all((0..60).map(|buyer| buy(&nodes[buyer % 3].0, buyer))).await;
        let rejections: Vec<Refusal> = answers.into_iter().filter_map(Result::err).collect();
        assert_eq!(rejections, vec![Refusal::SoldOut; 40], "{shop}");
        assert_sound(&db, "s", 20, 20).await;
        let replaced = shop.redis().raw(0).unwrap().demand(&["HGET", "seckill:{s}:counts", "#from"]).unwrap();
        assert_eq!(replaced.text(), None, "{shop}: a second epoch was opened");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_dies_during_its_load_does_not_stop_the_others() {
    let shop = Shop::on_redis(TestDatabase::postgres());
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

fn anns_request() -> Purchase {
    purchase("s", "ann", KEY, &[("tea", 1)])
}

/// Returns the answer to ann, whose write reaches the database only after `meanwhile`.
async fn order_with_delay(shop: &Shop, meanwhile: impl AsyncFnOnce()) -> Result<Order, Refusal> {
    let (proxy, url) = shop.database.proxy();
    // In a transaction, the write would already hold locks when it is caught.
    let db = open_database(&with_long_timeout(format!("{url}?pgbouncer=false")), Guard::Decrement, 4).await;
    let node = Service::new(with_cache(db, on_redis(shop.redis()).await));
    let trap = proxy.trap(|kind, message| kind == Kind::Request && message.holds(KEY));
    let deliver = async {
        until("ann's write is on its way", async || trap.first().is_some()).await;
        trap.stop();
        meanwhile().await;
        for message in trap.caught() {
            message.deliver().await;
        }
    };
    tokio::join!(node.buy(anns_request(), LOCALHOST), deliver).0
}

/// Opens a new epoch, as a node does once nobody sells without the cache any more.
async fn end_a_bypass(shop: &Shop, node: &Service) {
    shop.database.run("update seckill_epochs set bypass_until = 0");
    reconcile::once(node, node.abandoned_after(), false).await.unwrap();
    assert_eq!(shop.database.count("select count(bypass_until) from seckill_epochs"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reserved_order_is_written_although_a_bypass_ends_while_it_is_in_flight() {
    let shop = Shop::on_redis(TestDatabase::postgres());
    let node = open(shop.layers().await, 1).await;
    let answer = order_with_delay(&shop, async || end_a_bypass(&shop, &node).await).await;
    assert!(answer.is_ok(), "{answer:?}");
    assert_sound(node.database(), "s", 1, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_write_is_not_repeated_after_the_database_has_answered_sold_out() {
    let shop = Shop::on_redis(TestDatabase::postgres());
    let other = open(shop.layers().await, 1).await;
    let db = other.database();
    // The cache has missed this order.
    let bobs = new_order(db.buy(&tea("bob"), None).await);
    let (node, proxy) = shop.node_with_cache_proxy().await;
    let (loader, loaders_proxy) = shop.node_with_cache_proxy().await;
    let load = loaders_proxy.trap(|kind, message| kind == Kind::Request && message.holds("\r\nbob\r\n"));
    // Of the requests before her second write, only the question about her reservation names its field.
    let question = proxy.trap(|kind, message| kind == Kind::Request && message.holds(&format!("ann:{KEY}")));
    let fenced = async {
        until("the new epoch is open", async || load.first().is_some()).await;
        node.buy(anns_request(), LOCALHOST).await
    };
    let meanwhile = async {
        until("ann's write is fenced", async || question.first().is_some()).await;
        assert!(matches!(db.buy(&anns_request(), None).await, Err(DatabaseError::SoldOut(_))));
        db.end(&bobs, State::Cancelled).await.unwrap();
        for trap in [&load, &question] {
            trap.stop();
            for message in trap.caught() {
                message.deliver().await;
            }
        }
    };
    let (answer, (), ()) = tokio::join!(fenced, meanwhile, end_a_bypass(&shop, &loader));
    assert!(matches!(answer, Err(Refusal::Overloaded(_))), "{answer:?}");
    assert_eq!(db.order_of(&bobs.sale, &name("ann"), &name(KEY)).await.unwrap(), None);
}

/// Bob's reservation makes the node's cache reject ann's repeat, and then ends without an order.
async fn reject_anns_repeat(node: &Service) {
    let cache = node.cache().unwrap();
    let bob = tea("bob");
    let too_many = purchase("s", "eve", "r", &[("tea", 2)]);
    assert_eq!(final_answer(node, &too_many).await, Err(Refusal::SoldOut), "this request loads the cache");
    cache.take(&bob).await.unwrap();
    assert_eq!(final_answer(node, &anns_request()).await, Err(Refusal::SoldOut));
    assert!(cache.undo(&bob.sale, &Open::by(&bob)).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_request_whose_reservation_is_lost_gets_no_order_after_sold_out() {
    let shop = Shop::on_redis(TestDatabase::postgres());
    let node = open(shop.layers().await, 1).await;
    let answer = order_with_delay(&shop, async || {
        flush(&shop);
        reject_anns_repeat(&node).await;
    })
    .await;
    assert!(!is_final(&answer), "{answer:?}");
    assert_sound(node.database(), "s", 0, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fenced_request_gets_no_order_after_another_cache_has_answered_sold_out() {
    let shop = Shop::on_redis(TestDatabase::postgres());
    let node = open(shop.layers().await, 1).await;
    let other_cache = redis();
    let other = Service::new(with_cache(shop.database.connect().await, on_redis(&other_cache).await));
    let answer = order_with_delay(&shop, async || {
        reject_anns_repeat(&other).await;
        end_a_bypass(&shop, &node).await;
    })
    .await;
    assert!(!is_final(&answer), "{answer:?}");
    assert_sound(node.database(), "s", 0, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_buyer_is_told_sold_out_by_a_node_that_has_missed_the_end_of_a_bypass() {
    with_redis(async |shop| {
        let node = open(shop.layers().await, 1).await;
        let other = Service::new(shop.layers().await);
        buy(&node, "ann").await.unwrap();
        shop.database.run("update seckill_epochs set bypass_until = 9999999999999");
        // This request waits half a second for the flags of the other nodes, and its epoch ends meanwhile.
        let end = async {
            sleep(Duration::from_millis(200)).await;
            end_a_bypass(shop, &other).await;
        };
        assert_eq!(tokio::join!(buy(&node, "bob"), end).0, Err(Refusal::SoldOut), "{shop}");
    })
    .await;
}
