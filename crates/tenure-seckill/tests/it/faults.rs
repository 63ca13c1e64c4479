//! Faults of the layers around the database.

use futures_util::future::join_all;
use tenure_lab::server::Data;
use tenure_seckill::database::{Database, Guard};
use tenure_seckill::service::{Layers, Refusal, Service};
use tenure_seckill::turns::Turns;

use crate::support::{
    LOCALHOST, TestDatabase, assert_sound, buy, in_memory, on_redis, open, purchase, redis, until,
    until_the_cache_agrees, with_cache,
};

/// The cache first restarts empty, and later misses two orders while it is down. It is reloaded both times.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_sold_twice_if_the_cache_loses_its_data_or_is_unavailable() {
    for database in TestDatabase::production() {
        sell_through_cache_faults(&database).await;
    }
}

async fn sell_through_cache_faults(database: &TestDatabase) {
    let server = redis();
    let service = open(with_cache(database.connect().await, on_redis(&server).await), 6).await;
    for buyer in 0..2 {
        buy(&service, buyer).await.unwrap();
    }
    server.kill();
    server.restart(Data::Dropped).unwrap();
    let buy_until_decided = async |buyer: usize| {
        let mut bought = Err(Refusal::Unknown);
        until("the order is decided", async || {
            bought = buy(&service, buyer).await;
            !matches!(bought, Err(Refusal::Busy(_)))
        })
        .await;
        bought
    };
    buy_until_decided(2).await.unwrap();
    assert!(buy_until_decided(0).await.is_ok(), "a repeated request gets its order despite the data loss");
    server.kill();
    buy_until_decided(3).await.unwrap();
    buy_until_decided(4).await.unwrap();
    server.restart(Data::Kept).unwrap();
    until_the_cache_agrees(&service).await;
    buy_until_decided(5).await.unwrap();
    assert_eq!(buy_until_decided(6).await, Err(Refusal::SoldOut));
    assert_sound(service.database(), "s", 6, 6).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_outage_is_not_reported_as_sold_out() {
    for database in TestDatabase::production() {
        let db = database.selling(&[("tea", 2)]).await;
        let with_default_timeouts = Database::later(&database.plain_url(), Guard::Decrement, 2).unwrap();
        let service = Service::new(with_cache(with_default_timeouts, in_memory()));
        until("an order is accepted", async || buy(&service, "ann").await.is_ok()).await;
        database.kill();
        // The first failure shows that the unit is put back. The next failures open the circuit breaker, which
        // rejects the last request.
        let first = buy(&service, "bob").await;
        let more = join_all((0..6).map(|_| buy(&service, "bob"))).await;
        for rejected in more.into_iter().chain([first, buy(&service, "bob").await]) {
            assert!(matches!(rejected, Err(Refusal::Busy(_) | Refusal::Away(_))), "{rejected:?}");
        }
        database.restart();
        until("the same request gets its order", async || buy(&service, "bob").await.is_ok()).await;
        assert_sound(&db, "s", 2, 2).await;
    }
}

/// The database enforces one order per buyer even without the buyers' locks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_buyer_orders_twice_while_the_lock_store_is_unavailable() {
    let lock = redis();
    let database = TestDatabase::mariadb();
    let tenure = tenure::connect(format!("redis://{}?restart_wait=0", lock.address())).await.unwrap();
    let turns = Some(Turns::new(tenure.clone()));
    let service = open(Layers { turns, ..with_cache(database.connect().await, in_memory()) }, 9).await;
    let buy =
        |buyer: &str, request: &str| service.buy(purchase("s", buyer, request, &[("tea", 1)]), LOCALHOST);
    let (one, other) = tokio::join!(buy("ann", "r1"), buy("ann", "r2"));
    assert!(one.is_ok() ^ other.is_ok(), "{one:?} {other:?}");
    lock.kill();
    buy("bob", "r").await.unwrap();
    assert!(matches!(buy("bob", "r2").await, Err(Refusal::AlreadyBought(_))));
    assert_sound(service.database(), "s", 2, 2).await;
}
