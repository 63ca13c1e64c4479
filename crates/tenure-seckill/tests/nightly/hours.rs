//! Changes of a sale's hours, while another node still has the old ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tenure_lab::patience::HANG;
use tenure_lab::proxy::{Direction, Kind, Verdict};
use tenure_seckill::database::{Database, Guard};
use tenure_seckill::reconcile;
use tenure_seckill::sale::{Sale, Terms};
use tenure_seckill::service::{Layers, Refusal, Service};
use tenure_seckill::turns::Locks;
use tokio::time::sleep;

use crate::support::retries::{PROPAGATION, eventual_order, final_answer};
use crate::support::served::{Served, items};
use crate::support::shop::{Shop, with_each_cache, with_redis};
use crate::support::{
    HOUR, LOCALHOST, TestDatabase, basket, buy, name, on_redis, open, redis, redis_url, sale, tea, until,
    with_cache, with_long_timeout,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_round_of_the_reconciler_does_not_undo_an_earlier_opening() {
    with_redis(async |shop| {
        let node = Service::new(shop.layers().await);
        let opens_at = tenure_seckill::now_ms() + HOUR;
        let upcoming = Sale { opens_at, closes_at: opens_at + HOUR, ..sale("s") };
        node.create(&upcoming, &basket(&[("tea", 2)])).await.unwrap();

        // The round has read the old hours by the time that it asks the cache about the sale.
        let (reconciler, proxy) = shop.node_with_cache_proxy().await;
        let trap = proxy.trap(|kind, message| kind == Kind::Request && message.holds("{s}"));
        let open_meanwhile = async {
            until("the round has reached the sale", async || trap.first().is_some()).await;
            trap.stop();
            node.change(&name("s"), &Terms { opens_at: Some(0), ..Terms::default() }).await.unwrap();
            eventual_order(&node, &tea("ann")).await;
            for message in trap.caught() {
                message.deliver().await;
            }
        };
        tokio::join!(reconcile::once(&reconciler, HANG, true), open_meanwhile).0.unwrap();

        sleep(PROPAGATION).await;
        let answer = final_answer(&node, &tea("bob")).await;
        assert!(answer.is_ok(), "{shop}: {answer:?}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_winner_of_a_sale_that_opened_early_gets_the_order_after_the_close() {
    with_each_cache(async |shop| {
        let sold_out_for = Duration::from_millis(500);
        let first = Service::new(shop.layers().await);
        let second = Service::new(Layers { sold_out_for, ..shop.layers().await });
        let opens_at = tenure_seckill::now_ms() + HOUR;
        let upcoming = Sale { opens_at, closes_at: opens_at + HOUR, ..sale("s") };
        first.create(&upcoming, &basket(&[("tea", 2)])).await.unwrap();
        assert_eq!(final_answer(&second, &tea("early")).await, Err(Refusal::Closed));

        let closes_at = tenure_seckill::now_ms() + 6000;
        let terms = Terms { opens_at: Some(0), closes_at: Some(closes_at), ..Terms::default() };
        first.change(&name("s"), &terms).await.unwrap();
        // This renews the second node's flag while it is running out.
        sleep(sold_out_for / 2).await;
        let _ = second.buy(tea("early"), LOCALHOST).await;
        sleep(PROPAGATION).await;
        let answer = final_answer(&first, &tea("ann")).await;

        until("the sale has closed", async || tenure_seckill::now_ms() > closes_at).await;
        assert_eq!(final_answer(&second, &tea("late")).await, Err(Refusal::Closed));
        assert_eq!(final_answer(&second, &tea("ann")).await, answer, "{shop}");
    })
    .await;
}

#[test]
fn a_node_with_the_old_hours_says_that_a_closed_sale_has_closed() {
    for database in TestDatabase::all() {
        let cache = redis();
        let start = || Served::start(&database.url(), &redis_url(&cache));
        let first = start();
        let second = start();
        first.open(5);
        assert_eq!(second.buy_until_decided("ann").0, 201);
        let (status, closed) = first.send("POST", "/sales/s/close", &[], "");
        assert_eq!(status, 200);

        let basket = items(&[("tea", 1)]).to_string();
        let answer = second
            .answer("POST", "/sales/s/orders", &["x-buyer: bob", "idempotency-key: r"], &basket)
            .unwrap();
        let context = format!("{}: {}", database.product(), answer.body);
        assert_eq!(answer.header("retry-after"), "", "{context}");
        let (status, problem) = answer.json();
        assert_eq!(status, 403, "{context}");
        assert!(problem["detail"].as_str().unwrap().starts_with("the sale closed"), "{context}");
        assert_eq!(problem["closes_at"], closed["closes_at"], "{context}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reconciler_rarely_visits_a_future_sale_but_sees_it_open() {
    let shop = Shop::on_redis(TestDatabase::sqlite());
    let (node, proxy) = shop.node_with_cache_proxy().await;
    let opens_at = tenure_seckill::now_ms() + HOUR;
    let future = Sale { opens_at, closes_at: opens_at + HOUR, ..sale("future") };
    for sale in [&future, &sale("open")] {
        node.create(sale, &basket(&[("tea", 2)])).await.unwrap();
    }
    let visits = Arc::new([AtomicU32::new(0), AtomicU32::new(0)]);
    let counters = visits.clone();
    proxy.rule(move |message| {
        for (id, counter) in ["{future}", "{open}"].into_iter().zip(&*counters) {
            counter.fetch_add((message.holds("HLEN") && message.holds(id)).into(), Ordering::SeqCst);
        }
        Verdict::Pass
    });
    let visits_of = |sale: usize| visits[sale].load(Ordering::SeqCst);
    tokio::spawn(reconcile::run(node.clone(), Locks::connect("memory:").await.unwrap()));
    until("several rounds have passed", async || visits_of(1) >= 6).await;
    assert!(visits_of(0) < 5, "{visits:?}");

    // The node that opens the sale dies before it tells the cache.
    shop.database.run("update seckill_sales set opens_at = 0 where id = 'future'");
    let before = visits_of(1);
    let hours = async || node.cache().unwrap().hours(&future.id).await.unwrap();
    until("the cache has the new hours", async || hours().await == Some((0, future.closes_at))).await;
    assert!(visits_of(1) < before + 8, "{visits:?}");
}

/// A later opening in the database alone stands for a clock that is behind that of the cache.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reserved_order_waits_up_to_a_second_for_the_opening_in_the_database() {
    with_redis(async |shop| {
        let node = open(shop.layers().await, 2).await;
        buy(&node, "warm").await.unwrap();
        let set_hours = |hours: String| shop.database.run(&format!("update seckill_sales set {hours}"));
        let now = tenure_seckill::now_ms;
        let closes_at = now() + 2 * HOUR;
        for hours in [(now() + HOUR, closes_at), (0, now() - 1)] {
            set_hours(format!("opens_at = {}, closes_at = {}", hours.0, hours.1));
            assert_eq!(buy(&node, "early").await, Err(Refusal::Closed), "{shop}");
        }
        let opens_at = now() + 900;
        set_hours(format!("opens_at = {opens_at}, closes_at = {closes_at}"));
        buy(&node, "first").await.unwrap_or_else(|refusal| panic!("{shop}: {refusal:?}"));
        assert!(now() >= opens_at, "{shop}");
    })
    .await;
}

/// A query for each rejected order would overload a slow database, and replace `closed` with a request to retry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_that_misses_the_close_does_not_ask_for_the_opening() {
    let (database, cache) = (TestDatabase::postgres(), redis());
    let (proxy, url) = database.proxy();
    let db = Database::open(&with_long_timeout(url), Guard::Decrement, 6).await.unwrap();
    let node = open(with_cache(db, on_redis(&cache).await), 2).await;
    let closes_at = tenure_seckill::now_ms() + 2000;
    node.change(&name("s"), &Terms { closes_at: Some(closes_at), ..Terms::default() }).await.unwrap();
    // This makes the node read the new hours.
    let _ = buy(&node, "warm").await;

    proxy.rule(|message| if message.holds("select opens_at -") { Verdict::Cut } else { Verdict::Pass });
    proxy.hold(Direction::Request, true);
    let close = async {
        until("the sale has closed", async || tenure_seckill::now_ms() > closes_at).await;
        proxy.hold(Direction::Request, false);
    };
    assert_eq!(tokio::join!(buy(&node, "late"), close).0, Err(Refusal::Closed));
}
