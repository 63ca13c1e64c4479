//! Faults of the layers around the database.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tenure_lab::patience::{HANG, check_bound};
use tenure_seckill::cache::Taken;
use tenure_seckill::sale::{Sale, State};
use tenure_seckill::service::{Layers, Refusal, Service};
use tenure_seckill::turns::{Locks, Turns};
use tenure_seckill::{now_ms, reconcile};

use crate::support::{
    HOUR, LOCALHOST, TestDatabase, assert_sound, basket, buy, in_memory, layers, name, on_redis, open,
    purchase, redis, sale, tea, until, with_cache,
};

/// Makes the reconciler treat every open reservation as abandoned.
const NO_GRACE: Duration = Duration::ZERO;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cache_rejects_late_buyers_and_counts_returned_units() {
    let server = redis();
    for cache in [in_memory(), on_redis(&server).await] {
        let database = TestDatabase::sqlite();
        let service = open(with_cache(database.connect().await, cache), 3).await;
        let bought = join_all((0..30).map(|buyer| buy(&service, buyer))).await;
        let orders: Vec<_> = bought.iter().flatten().collect();
        assert_eq!(orders.len(), 3, "{bought:?}");
        let late = bought.iter().filter(|bought| **bought == Err(Refusal::SoldOut));
        assert_eq!(late.count(), 27, "{bought:?}");
        let again = buy(&service, &orders[0].buyer).await;
        assert_eq!(again.as_ref(), Ok(orders[0]), "the same request has the same order");
        let more = service.buy(purchase("s", orders[0].buyer.as_str(), "r2", &[("tea", 1)]), LOCALHOST).await;
        assert!(matches!(more, Err(Refusal::AlreadyBought(_) | Refusal::SoldOut)), "{more:?}");

        service.cancel(&orders[1].number, &orders[1].buyer).await.unwrap();
        service.cancel(&orders[1].number, &orders[1].buyer).await.unwrap();
        let gone = buy(&service, &orders[1].buyer).await.unwrap();
        let cancelled = (&orders[1].number, State::Cancelled);
        assert_eq!((&gone.number, gone.state), cancelled, "a repeated request returns its cancelled order");
        assert!(buy(&service, 77).await.is_ok(), "a returned unit is for sale immediately");
        assert_sound(service.database(), "s", 3, 3).await;
    }
}

/// A node has died with the last unit reserved, and no repair has run. Restocked units must still be for sale.
/// They must not be counted again if the cache was reloaded before `add`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restocked_units_are_for_sale_immediately_and_count_once() {
    let server = redis();
    for cache in [in_memory(), on_redis(&server).await] {
        let database = TestDatabase::sqlite();
        let service = open(with_cache(database.connect().await, cache.clone()), 1).await;
        let sale = service.database().sale(&name("s")).await.unwrap();
        assert_eq!(cache.take(&tea("dead")).await.unwrap(), Taken::Held);
        assert_eq!(buy(&service, "ann").await, Err(Refusal::SoldOut));
        assert!(service.restock(&sale.id, &name("tea"), 2, &name("more")).await.unwrap());
        assert!(buy(&service, "ann").await.is_ok(), "the restocked units are for sale");
        assert!(!service.restock(&sale.id, &name("tea"), 2, &name("more")).await.unwrap());

        let filled = cache.filled(&sale.id).await.unwrap().unwrap();
        let changes = cache.known(&sale.id).await.unwrap().unwrap().changes;
        let inventory = service.database().inventory(&sale.id).await.unwrap();
        assert!(cache.load(&sale, &inventory, Some(changes)).await.unwrap());
        cache.add(&sale.id, basket(&[("tea", 5)]).lines(), None, filled).await.unwrap();
        assert_eq!(cache.known(&sale.id).await.unwrap().unwrap().available, inventory.available);
    }
}

/// Without a cache every request goes to the database, which also checks the hours of a sale.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_database_enforces_stock_and_hours_without_a_cache() {
    for database in TestDatabase::all() {
        let db = database.connect().await;
        let service = Service::new(Layers { writers: (16, 100), ..layers(db) });
        let early = Sale { opens_at: now_ms() + HOUR, closes_at: now_ms() + 2 * HOUR, ..sale("early") };
        for (sale, sold) in [(early, 0), (sale("s"), 2)] {
            service.create(&sale, &basket(&[("tea", 2)])).await.unwrap();
            let buy = |buyer: usize| {
                service.buy(purchase(sale.id.as_str(), &format!("b{buyer}"), "r", &[("tea", 1)]), LOCALHOST)
            };
            let bought = join_all((0..8).map(buy)).await;
            let refusal = if sold == 0 { Refusal::Closed } else { Refusal::SoldOut };
            let rejected = bought.iter().filter(|bought| **bought == Err(refusal.clone())).count();
            assert_eq!(rejected, 8 - sold, "{bought:?}");
            let sold = i64::try_from(sold).unwrap();
            assert_sound(service.database(), sale.id.as_str(), sold, sold).await;
        }
        reconcile::once(&service, NO_GRACE, true).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_units_of_an_expired_order_are_for_sale_again() {
    let database = TestDatabase::sqlite();
    let service = Service::new(with_cache(database.connect().await, in_memory()));
    service.create(&Sale { pay_within_ms: 200, ..sale("s") }, &basket(&[("tea", 1)])).await.unwrap();
    buy(&service, "ann").await.unwrap();
    assert_eq!(buy(&service, "bob").await, Err(Refusal::SoldOut));
    tokio::time::sleep(Duration::from_millis(250)).await;
    reconcile::once(&service, NO_GRACE, true).await.unwrap();
    buy(&service, "bob").await.unwrap();
    assert_sound(service.database(), "s", 1, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_overdue_orders_expire_without_a_pause() {
    let database = TestDatabase::sqlite();
    let service = open(with_cache(database.connect().await, in_memory()), 450).await;
    for bought in join_all((0..450).map(|buyer| buy(&service, buyer))).await {
        bought.unwrap();
    }
    database.run("update seckill_orders set pay_until = 1");
    tokio::spawn(reconcile::run(service.clone(), Locks::connect("memory:").await.unwrap()));
    // Each step has its own time limit, because a busy machine may need minutes for all of them.
    for left in (0..450).step_by(50).rev() {
        let has_progressed = async || service.database().overdue(450).await.unwrap().len() <= left;
        until(&format!("at most {left} orders are overdue"), has_progressed).await;
    }
    let longest_pause = database.count(
        "select max(pause) from (select at - lag(at) over (order by at) as pause from seckill_ledger where kind = 'RESTORE')",
    );
    check_bound(Duration::from_millis(longest_pause.unsigned_abs()), Duration::from_millis(450));
}

/// A node that sells one unit, and remembers for an hour that it is sold out.
async fn with_lasting_sold_out_flag(database: &TestDatabase, turns: Option<Turns>) -> Service {
    let layers = with_cache(database.connect().await, in_memory());
    open(Layers { sold_out_for: Duration::from_secs(3600), turns, ..layers }, 1).await
}

#[tokio::test]
async fn a_unit_that_a_repair_finds_is_for_sale_immediately() {
    let database = TestDatabase::sqlite();
    let service = with_lasting_sold_out_flag(&database, None).await;
    let order = buy(&service, "ann").await.unwrap();
    assert_eq!(buy(&service, "bob").await, Err(Refusal::SoldOut));
    // A cancellation that the cache has missed.
    assert!(service.database().end(&order, State::Cancelled).await.unwrap());
    reconcile::once(&service, HANG, true).await.unwrap();
    buy(&service, "bob").await.unwrap();
}

#[tokio::test]
async fn the_unit_of_an_abandoned_request_is_for_sale_immediately() {
    let database = TestDatabase::sqlite();
    let service = with_lasting_sold_out_flag(&database, None).await;
    assert_eq!(service.cache().unwrap().take(&tea("ann")).await.unwrap(), Taken::Held);
    assert_eq!(buy(&service, "bob").await, Err(Refusal::SoldOut));
    reconcile::once(&service, NO_GRACE, true).await.unwrap();
    buy(&service, "bob").await.unwrap();
}

#[tokio::test]
async fn the_unit_of_a_rejected_request_is_for_sale_immediately() {
    let database = TestDatabase::sqlite();
    let turns = Turns::new(tenure::connect("memory:").await.unwrap());
    let service = with_lasting_sold_out_flag(&database, Some(turns.clone())).await;
    // The cache misses a second unit, and that ann has bought it.
    service.database().restock(&name("s"), &name("tea"), 1, &name("more"), "test").await.unwrap();
    service.database().buy(&purchase("s", "ann", "before", &[("tea", 1)]), None).await.unwrap();
    let lease = turns.take(&tea("ann")).await.unwrap();
    let meanwhile = async {
        let known = async || service.cache().unwrap().known(&name("s")).await.unwrap().unwrap();
        until("ann's request has the unit", async || !known().await.open.is_empty()).await;
        assert_eq!(buy(&service, "bob").await, Err(Refusal::SoldOut));
        drop(lease);
    };
    match tokio::join!(buy(&service, "ann"), meanwhile).0 {
        Err(Refusal::AlreadyBought(_)) => {}
        // The machine stalled for longer than a request waits for its lock.
        Err(Refusal::Busy(_)) => reconcile::once(&service, NO_GRACE, true).await.unwrap(),
        other => panic!("{other:?}"),
    }
    buy(&service, "bob").await.unwrap();
}

/// The reconciler runs repeatedly while buyers order and cancel. It must not disturb a request in flight.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repairs_in_the_middle_of_a_sale_do_no_harm() {
    let server = redis();
    let database = TestDatabase::postgres();
    let service = open(with_cache(database.connect().await, on_redis(&server).await), 40).await;
    let is_over = Arc::new(AtomicBool::new(false));
    let repairing = {
        let service = service.clone();
        let is_over = is_over.clone();
        tokio::spawn(async move {
            while !is_over.load(Ordering::SeqCst) {
                reconcile::once(&service, HANG, true).await.unwrap();
            }
        })
    };
    let visit = async |buyer: usize| {
        if let Ok(order) = buy(&service, buyer).await
            && buyer.is_multiple_of(3)
        {
            service.cancel(&order.number, &order.buyer).await.unwrap();
        }
    };
    for group in 0..10 {
        join_all((0..20).map(|buyer| visit(group * 20 + buyer))).await;
    }
    until("the cache agrees", async || service.cache_agrees(&name("s")).await == Ok(Some(true))).await;
    is_over.store(true, Ordering::SeqCst);
    repairing.await.unwrap();
    // New buyers take the remaining units. Temporary rejections do not end the loop.
    for buyer in 1000.. {
        match buy(&service, buyer).await {
            Err(Refusal::SoldOut) => break,
            Ok(_) | Err(Refusal::Busy(_) | Refusal::Overloaded(_)) => {
                assert!(buyer < 10_000, "the item never sells out")
            }
            other => panic!("{other:?}"),
        }
    }
    assert_sound(service.database(), "s", 40, 40).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_are_rejected_outside_the_hours_of_a_sale() {
    let server = redis();
    for cache in [in_memory(), on_redis(&server).await] {
        let database = TestDatabase::sqlite();
        let service = Service::new(with_cache(database.connect().await, cache));
        for (id, from, to) in [("early", HOUR, 2 * HOUR), ("late", -120_000, -60_000)] {
            let sale = Sale { opens_at: now_ms() + from, closes_at: now_ms() + to, ..sale(id) };
            service.create(&sale, &basket(&[("tea", 1)])).await.unwrap();
            let rejected = service.buy(purchase(id, "ann", "r", &[("tea", 1)]), LOCALHOST).await;
            assert_eq!(rejected, Err(Refusal::Closed));
            assert_sound(service.database(), id, 0, 0).await;
        }
    }
}
