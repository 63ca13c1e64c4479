//! The operator's changes to a running sale, on each database and cache.

use futures_util::future::join_all;
use tenure_lab::server::{PostgresOptions, PostgresServer, RedisOptions, RedisServer};
use tenure_seckill::cache::{Cache, RedisCache};
use tenure_seckill::database::{Bought, Database, DatabaseError, Guard};
use tenure_seckill::reconcile;
use tenure_seckill::sale::{Order, State, Terms};
use tenure_seckill::service::Refusal;

use crate::support::{
    LOCALHOST, TestDatabase, assert_sound, basket, buy, in_memory, name, new_order, on_redis, open, purchase,
    redis, sale, tea, until, with_cache, with_long_timeout,
};

async fn place_order(db: &Database, buyer: &str) -> Order {
    new_order(db.buy(&tea(buyer), None).await)
}

/// A late payment for a cancelled order takes its units again, if they are left. The operator can still end a paid
/// order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_payment_takes_the_units_of_a_cancelled_order_again() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("tea", 1)]).await;
        let order = place_order(&db, "ann").await;
        assert!(db.end(&order, State::Cancelled).await.unwrap());
        assert_eq!(db.pay(&order.number).await.unwrap().state, State::Paid, "the unit was free");
        assert_sound(&db, "s", 1, 1).await;
        let ended = join_all((0..3).map(|_| db.end(&order, State::RefundDue))).await;
        assert_eq!(
            ended.into_iter().filter(|ended| *ended.as_ref().unwrap()).count(),
            1,
            "exactly one call ends the order"
        );
        assert_eq!(db.pay(&order.number).await.unwrap().state, State::RefundDue, "the operator ended it");
        let other = place_order(&db, "bob").await;
        assert!(db.end(&other, State::Cancelled).await.unwrap());
        place_order(&db, "eve").await;
        assert_eq!(db.pay(&other.number).await.unwrap().state, State::RefundDue, "the unit was resold");
        assert_eq!(db.settle(&other.number, State::Refunded).await.unwrap().state, State::Refunded);
        assert_sound(&db, "s", 1, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_operator_closes_and_reopens_a_sale_and_adjusts_its_stock() {
    let server = redis();
    for (database, cache) in
        TestDatabase::all().into_iter().zip([in_memory(), on_redis(&server).await, in_memory()])
    {
        cache.forget(&name("s")).await.unwrap();
        let service = open(with_cache(database.connect().await, cache.clone()), 4).await;
        let sale = service.database().sale(&name("s")).await.unwrap();
        buy(&service, "ann").await.unwrap();
        let closed = service.close(&sale.id).await.unwrap();
        assert!(closed.closes_at < sale.closes_at);
        assert_eq!(buy(&service, "bob").await, Err(Refusal::Closed));
        let later = Terms { closes_at: Some(sale.closes_at), ..Terms::default() };
        assert_eq!(service.change(&sale.id, &later).await.unwrap(), sale);
        buy(&service, "bob").await.unwrap();
        let wrong = Terms { closes_at: Some(1_796_119_200), ..Terms::default() };
        assert!(matches!(service.change(&sale.id, &wrong).await, Err(Refusal::Invalid(_))));

        // Gives the cache outdated hours.
        let generation = cache.stock(&sale.id).await.unwrap().unwrap().generation;
        assert!(cache.replace_hours(&closed, generation).await.unwrap());
        reconcile::once(&service, std::time::Duration::MAX, false).await.unwrap();
        assert_eq!(cache.hours(&sale.id).await.unwrap(), Some((sale.opens_at, sale.closes_at)));

        let adjust = async |quantity: i64, request: &str| {
            service.adjust(&sale.id, &name("tea"), quantity, &name(request)).await
        };
        assert_eq!(adjust(-3, "r1").await, Err(Refusal::SoldOut), "only two units are left");
        assert_eq!(adjust(-1, "r1").await, Ok(true));
        assert_eq!(adjust(-1, "r1").await, Ok(false), "an adjustment is idempotent");
        assert_eq!(cache.known(&sale.id).await.unwrap().unwrap().available["tea"], 1);
        assert_eq!(adjust(-2, "r1").await, Err(Refusal::Reused));
        buy(&service, "eve").await.unwrap();
        assert_eq!(buy(&service, "joe").await, Err(Refusal::SoldOut));
        let cup = purchase("s", "joe", "r2", &[("cup", 1)]);
        assert_eq!(service.buy(cup.clone(), LOCALHOST).await, Err(Refusal::NoItem(name("cup"))));
        service.offer(&sale.id, &name("cup")).await.unwrap();
        service.restock(&sale.id, &name("cup"), 1, &name("r1")).await.unwrap();
        service.buy(cup, LOCALHOST).await.unwrap();
        assert_sound(service.database(), "s", 4, 4).await;
    }
}

/// An order that involves money is never removed, even under concurrent purchases.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sale_is_removed_only_without_orders() {
    for database in TestDatabase::all() {
        let db = database.connect().await;
        for round in 0..5 {
            db.create(&sale("s"), &basket(&[("tea", 4)]), "test").await.unwrap();
            let purchases: Vec<_> = (0..4).map(tea).collect();
            let id = name("s");
            let (bought, removed) = tokio::join!(
                join_all(purchases.iter().map(|purchase| db.buy(purchase, None))),
                db.remove(&id)
            );
            let orders: Vec<Order> = bought
                .into_iter()
                .filter_map(|bought| match bought {
                    Ok(Bought::New(order) | Bought::Before(order)) => Some(order),
                    Err(DatabaseError::SoldOut(_) | DatabaseError::Closed | DatabaseError::Contended) => None,
                    other => panic!("{}: {other:?}", database.url()),
                })
                .collect();
            match removed {
                Ok(()) => assert_eq!(orders, [], "{}, round {round}", database.url()),
                Err(DatabaseError::InUse | DatabaseError::Contended) => {
                    let sold = i64::try_from(orders.len()).unwrap();
                    assert_sound(&db, "s", sold, sold).await;
                    for order in &orders {
                        assert!(db.end(order, State::Cancelled).await.unwrap());
                    }
                    db.remove(&id).await.unwrap();
                }
                other => panic!("{other:?}"),
            }
            assert!(matches!(db.sale(&id).await, Err(DatabaseError::Unknown)));
            assert!(matches!(db.remove(&id).await, Err(DatabaseError::Unknown)));
        }
    }
}

/// The first of two servers is a standby. It is promoted after the primary is killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_url_with_several_hosts_follows_the_primary() {
    let primary = PostgresServer::start(Default::default()).unwrap();
    let standby = primary.standby().unwrap();
    let url = primary.url();
    let both =
        url.replace(&primary.address().to_string(), &format!("{},{}", standby.address(), primary.address()));
    assert_ne!(url, both);
    let db = Database::open(&both, Guard::Decrement, 4).await.unwrap();
    db.create(&sale("s"), &basket(&[("tea", 9)]), "test").await.unwrap();
    place_order(&db, "ann").await;
    let follower = db.clone();
    let following = tokio::spawn(async move { follower.follow().await });
    standby.catch_up(&primary).unwrap();
    primary.kill();
    standby.promote().unwrap();
    until("the promoted standby accepts an order", async || db.buy(&tea("bob"), None).await.is_ok()).await;
    following.abort();
    assert_sound(&db, "s", 2, 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificate_parameters_work_as_in_lock_urls() {
    let options = PostgresOptions { tls: true, password: Some("p/w".to_owned()), ..Default::default() };
    let server = PostgresServer::start(options).unwrap();
    let ca = format!("{}?sslmode=verify-full&ca={}", server.url(), server.certificate().display());
    for url in [ca, format!("{}?sslmode=verify-full&verify=no", server.url())] {
        let db = Database::open(&with_long_timeout(&url), Guard::Decrement, 2).await;
        db.unwrap_or_else(|error| panic!("{url}: {error}")).ping().await.unwrap();
    }
    let server = RedisServer::start(RedisOptions { tls: true, ..Default::default() }).unwrap();
    let url = format!("rediss://{}", server.tls_address().unwrap());
    let without_ca = RedisCache::connect(&url).await.unwrap();
    assert!(without_ca.ping().await.is_err(), "the server's certificate is not trusted");
    let with_ca = format!("{url}?timeout=60s&ca={}", server.certificate().display());
    RedisCache::connect(&with_ca).await.unwrap().ping().await.unwrap();
}
