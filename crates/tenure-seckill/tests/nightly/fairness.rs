//! First come, first served: a buyer who is told to retry keeps the place, and overload is shed before it costs
//! anything.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;
use tenure_lab::patience::HANG;
use tenure_seckill::cache::{Cache, Open, Taken};
use tenure_seckill::database::Inventory;
use tenure_seckill::reconcile;
use tenure_seckill::sale::{Purchase, State};
use tenure_seckill::service::{Layers, Refusal, Service};
use tenure_seckill::turns::Turns;
use tokio::time::{Instant, sleep};

use crate::support::served::{Served, items, serve, wait_until};
use crate::support::{
    LOCALHOST, TestDatabase, assert_sound, basket, buy, in_memory, name, new_order, on_redis, open, purchase,
    redis, sale, tea, until, with_cache,
};

/// A node that sheds every order.
async fn overloaded_node(database: &TestDatabase, cache: &Arc<dyn Cache>) -> Service {
    Service::new(Layers { writers: (0, 0), ..with_cache(database.connect().await, cache.clone()) })
}

async fn shed(node: &Service, purchase: Purchase) -> Duration {
    match node.buy(purchase, LOCALHOST).await {
        Err(Refusal::Overloaded(delay)) => delay,
        other => panic!("{other:?}"),
    }
}

async fn available(cache: &dyn Cache, item: &str) -> i64 {
    cache.known(&name("s")).await.unwrap().unwrap().available[item]
}

async fn age_ms(cache: &dyn Cache) -> i64 {
    cache.known(&name("s")).await.unwrap().unwrap().open[0].age_ms
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_buyer_who_was_shed_keeps_the_units_even_with_another_key_or_basket() {
    let server = redis();
    for cache in [in_memory(), on_redis(&server).await] {
        let database = TestDatabase::sqlite();
        let service = open(with_cache(database.connect().await, cache.clone()), 4).await;
        let overloaded = overloaded_node(&database, &cache).await;
        for request in [tea("ann"), tea("b:ob"), purchase("s", "eve", "r", &[("tea", 2)])] {
            shed(&overloaded, request).await;
        }
        assert_eq!(buy(&service, "late").await, Err(Refusal::SoldOut));
        buy(&service, "ann").await.unwrap();
        let more = purchase("s", "b:ob", "r2", &[("tea", 2)]);
        assert_eq!(service.buy(more, LOCALHOST).await, Err(Refusal::SoldOut), "the other unit is eve's");
        service.buy(purchase("s", "b:ob", "r3", &[("tea", 1)]), LOCALHOST).await.unwrap();
        buy(&service, "eve").await.unwrap();
        assert_eq!(available(&*cache, "tea").await, 1, "eve has given one unit up");
        assert_eq!(service.cache_agrees(&name("s")).await, Ok(Some(true)));
        assert_sound(service.database(), "s", 3, 3).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_units_of_a_buyer_who_never_returns_go_back_on_sale_after_retry_after_and_the_margin() {
    let server = redis();
    let check = async |cache: Arc<dyn Cache>| {
        let database = TestDatabase::sqlite();
        let service = open(with_cache(database.connect().await, cache.clone()), 1).await;
        let overloaded = overloaded_node(&database, &cache).await;
        let start = Instant::now();
        let retry_after = shed(&overloaded, tea("ann")).await.as_secs() + 1;
        until("the unit is released", async || {
            reconcile::once(&service, service.abandoned_after(), false).await.unwrap();
            available(&*cache, "tea").await == 1
        })
        .await;
        assert!(start.elapsed() >= Duration::from_millis(retry_after * 1000 + 2990), "{:?}", start.elapsed());
        buy(&service, "bob").await.unwrap();
        assert_eq!(buy(&service, "ann").await, Err(Refusal::SoldOut));
        assert_eq!(database.count("select count(*) from seckill_ledger where kind = 'RECONCILE'"), 1);
    };
    tokio::join!(check(in_memory()), check(on_redis(&server).await));
}

async fn reserve_for_ann(cache: &dyn Cache) -> Open {
    let inventory = Inventory { available: [("tea".to_owned(), 1)].into(), ..Inventory::default() };
    assert!(cache.load(&sale("s"), &inventory, None).await.unwrap());
    assert_eq!(cache.take(&tea("ann")).await.unwrap(), Taken::Held);
    Open::by(&tea("ann"))
}

#[tokio::test]
async fn a_retry_renews_a_reservation_that_the_reconciler_is_about_to_release() {
    let server = redis();
    for cache in [in_memory(), on_redis(&server).await] {
        let open = reserve_for_ann(&*cache).await;
        cache.park(&name("s"), &open, -3_600_000).await.unwrap();
        let seen_by_reconciler = Open { age_ms: age_ms(&*cache).await, ..open };
        assert!(seen_by_reconciler.age_ms >= 3_600_000);
        assert_eq!(cache.take(&tea("ann")).await.unwrap(), Taken::Held);
        assert!(!cache.undo(&name("s"), &seen_by_reconciler).await.unwrap());
        assert_eq!(available(&*cache, "tea").await, 0);
    }
}

#[tokio::test]
async fn only_an_identical_request_joins_a_reservation_and_it_cannot_shorten_it() {
    let server = redis();
    for cache in [in_memory(), on_redis(&server).await] {
        let open = reserve_for_ann(&*cache).await;
        let larger = purchase("s", "ann", "r", &[("tea", 3)]);
        assert_eq!(cache.take(&larger).await.unwrap(), Taken::Already);
        assert_eq!(cache.take(&tea("ann")).await.unwrap(), Taken::Again);
        cache.renew(&name("s"), &open, -3_600_000).await.unwrap();
        assert!(age_ms(&*cache).await < 3_600_000);

        // The same holds within one batch.
        assert!(cache.undo(&name("s"), &open).await.unwrap());
        let requests = [tea("ann"), larger, tea("ann"), tea("bob")];
        let taken = join_all(requests.iter().map(async |request| cache.take(request).await.unwrap())).await;
        assert_eq!(taken, [Taken::Held, Taken::Already, Taken::Again, Taken::SoldOut]);
        cache.park(&name("s"), &open, -3_600_000).await.unwrap();
        assert!(age_ms(&*cache).await < 3_600_000);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeating_an_ended_order_costs_neither_the_buyers_place_nor_a_right_count() {
    let server = redis();
    for cache in [in_memory(), on_redis(&server).await] {
        let database = TestDatabase::sqlite();
        let service = open(with_cache(database.connect().await, cache.clone()), 1).await;
        let overloaded = overloaded_node(&database, &cache).await;
        let cancelled = buy(&service, "ann").await.unwrap();
        service.cancel(&cancelled.number, &cancelled.buyer).await.unwrap();
        let newer = purchase("s", "ann", "r2", &[("tea", 1)]);
        shed(&overloaded, newer.clone()).await;
        assert_eq!(buy(&service, "ann").await.unwrap().state, State::Cancelled);
        reconcile::once(&service, Duration::MAX, true).await.unwrap();
        assert_eq!(buy(&service, "late").await, Err(Refusal::SoldOut));
        service.buy(newer, LOCALHOST).await.unwrap();
        assert_eq!(service.cache_agrees(&name("s")).await, Ok(Some(true)));
    }
}

/// The count is lowered once by the reconciler, and once by the database's rejection of a late buyer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_winner_whom_the_cache_missed_still_gets_the_order_after_the_count_is_lowered() {
    let server = redis();
    for cache in [in_memory(), on_redis(&server).await] {
        for lowered_by in ["the reconciler", "a late buyer"] {
            cache.forget(&name("s")).await.unwrap();
            let database = TestDatabase::sqlite();
            let service = Service::new(with_cache(database.connect().await, cache.clone()));
            service.create(&sale("s"), &basket(&[("tea", 1), ("cup", 2)])).await.unwrap();
            shed(&overloaded_node(&database, &cache).await, purchase("s", "eve", "r", &[("cup", 1)])).await;
            let order = new_order(service.database().buy(&tea("ann"), None).await);
            if lowered_by == "the reconciler" {
                reconcile::once(&service, Duration::MAX, true).await.unwrap();
            } else {
                let late = purchase("s", "late", "r", &[("tea", 1), ("cup", 1)]);
                assert_eq!(service.buy(late, LOCALHOST).await, Err(Refusal::SoldOut));
            }
            assert_eq!(
                [available(&*cache, "tea").await, available(&*cache, "cup").await],
                [0, 1],
                "{lowered_by}"
            );
            assert_eq!(buy(&service, "bob").await, Err(Refusal::SoldOut));
            assert_eq!(buy(&service, "ann").await, Ok(order), "{lowered_by}");
            service.buy(purchase("s", "late", "r", &[("cup", 1)]), LOCALHOST).await.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retries_renew_a_reservation_in_memory_for_a_minute() {
    let cache = in_memory();
    let open = reserve_for_ann(&*cache).await;
    for (seconds, age_after_retry) in [(30, 0), (29, 0), (2, 2000)] {
        sleep(Duration::from_secs(seconds)).await;
        cache.take(&tea("ann")).await.unwrap();
        cache.park(&name("s"), &open, 0).await.unwrap();
        assert_eq!(age_ms(&*cache).await, age_after_retry);
    }
}

#[tokio::test]
async fn retries_do_not_renew_a_reservation_in_redis_that_is_older_than_a_minute() {
    let server = redis();
    let cache = on_redis(&server).await;
    let open = reserve_for_ann(&*cache).await;
    let renewed = tenure_seckill::now_ms() - 2000;
    let reservation = format!("{renewed} ann tea 1 #moved 59000 #parked 1");
    server.raw(0).unwrap().demand(&["HSET", "seckill:{s}:open", "ann:r", &reservation]).unwrap();
    assert_eq!(cache.take(&tea("ann")).await.unwrap(), Taken::Held);
    cache.park(&name("s"), &open, 0).await.unwrap();
    assert!(age_ms(&*cache).await >= 2000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_are_repaired_while_reservations_are_open() {
    let server = redis();
    for cache in [in_memory(), on_redis(&server).await] {
        let database = TestDatabase::sqlite();
        let service = Service::new(with_cache(database.connect().await, cache.clone()));
        let db = service.database();
        service.create(&sale("s"), &basket(&[("tea", 3), ("cup", 5)])).await.unwrap();
        let cancelled = buy(&service, "bob").await.unwrap();
        // Ann's reservation has no order yet, and eve's has one.
        shed(&overloaded_node(&database, &cache).await, tea("ann")).await;
        assert_eq!(cache.take(&tea("eve")).await.unwrap(), Taken::Held);
        db.buy(&tea("eve"), None).await.unwrap();
        reconcile::once(&service, Duration::MAX, true).await.unwrap();
        assert_eq!(database.count("select count(*) from seckill_ledger where kind = 'ADJUST'"), 0);

        // The cache misses a cancellation and a withdrawal.
        assert!(db.end(&cancelled, State::Cancelled).await.unwrap());
        db.adjust(&name("s"), &name("cup"), -2, &name("broken"), "test").await.unwrap();
        reconcile::once(&service, Duration::MAX, true).await.unwrap();
        assert_eq!([available(&*cache, "tea").await, available(&*cache, "cup").await], [1, 3]);
        service.buy(purchase("s", "bob", "r2", &[("tea", 1)]), LOCALHOST).await.unwrap();
        assert_eq!(buy(&service, "late").await, Err(Refusal::SoldOut));
        buy(&service, "ann").await.unwrap();
        assert_sound(db, "s", 3, 3).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_is_shed_asks_for_no_lock_and_gets_a_random_delay() {
    let database = TestDatabase::sqlite();
    let turns = Turns::new(tenure::connect("memory:").await.unwrap());
    let layers = with_cache(database.connect().await, in_memory());
    let service = open(Layers { writers: (0, 0), turns: Some(turns.clone()), ..layers }, 100).await;
    // A request that asked for one of these locks would time out as `Busy`.
    let _leases = join_all((0..100).map(async |buyer| turns.take(&tea(buyer)).await.unwrap())).await;
    let delays = join_all((0..100).map(|buyer| shed(&service, tea(buyer)))).await;
    assert_eq!(delays.iter().map(Duration::as_secs).collect::<BTreeSet<_>>(), BTreeSet::from([0, 1, 2]));
}

/// Forty buyers wait for a locked row: half to order, and half to cancel.
#[test]
fn buyers_cannot_take_the_operators_connections() {
    let database = TestDatabase::postgres();
    let url = format!("{}?timeout={}s", database.plain_url(), HANG.as_secs() * 10);
    let node = Served::ready(serve(&url, "memory").args(["--dev", "--patience", "600", "--writers", "1"]));
    node.open(100);
    let order = |buyer: u32| {
        format!("/orders/{}", node.buy(&buyer.to_string()).unwrap().1["number"].as_str().unwrap())
    };
    let orders: Vec<String> = (0..21).map(order).collect();
    let stall = database.stall();
    std::thread::scope(|scope| {
        let node = &node;
        for (buyer, order) in orders[..20].iter().enumerate() {
            scope.spawn(move || node.send("DELETE", order, &[&format!("x-buyer: {buyer}")], ""));
            scope.spawn(move || node.buy(&format!("new-{buyer}")));
        }
        let waiting = "select count(*) from pg_stat_activity where wait_event_type = 'Lock'";
        wait_until("the buyers wait", || {
            database.count(waiting) >= 5 && node.get("/sales/s/stock").1["tea"] == 59
        });
        assert_eq!(node.send("POST", &format!("{}/payment", orders[20]), &[], "").1["state"], "paid");
        assert_eq!(node.get("/sales/s/audit").1["sound"], true);
        assert_eq!(node.get("/ready").0, 200);
        assert_eq!(node.get("/operator/figures").1["sales"][0]["items"][0]["paid"], json!(1));
        assert_eq!(database.count(waiting), 5, "one batch and four cancellations");
        drop(stall);
    });
    assert_eq!(
        node.send(
            "POST",
            "/sales/s/orders",
            &["x-buyer: x", "idempotency-key: r"],
            &items(&[("tea", 1)]).to_string()
        )
        .0,
        201
    );
}
