//! The lock for each buyer, on several engines.

use futures_util::future::join_all;
use tenure_lab::server::{EtcdServer, ZookeeperServer};
use tenure_seckill::service::{Layers, Refusal, Service};
use tenure_seckill::turns::Turns;
use tenure_testkit::harness::RedlockHarness;

use crate::support::{
    LOCALHOST, TestDatabase, assert_sound, basket, in_memory, purchase, redis, sale, with_cache,
    with_long_timeout,
};

/// Each buyer sends two requests concurrently.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_each_engine_all_units_are_sold_and_no_buyer_gets_two() {
    let redis = redis();
    let redlock = RedlockHarness::of(3);
    let etcd = EtcdServer::start(Default::default()).unwrap();
    let zookeeper = ZookeeperServer::start(Default::default()).unwrap();
    let postgres = TestDatabase::postgres();
    let mariadb = TestDatabase::mariadb();
    let urls = [
        format!("redis://{}?restart_wait=0", redis.address()),
        redlock.url(),
        format!("etcd://{}", etcd.address()),
        format!("zk://{}/locks", zookeeper.address()),
        postgres.plain_url(),
        mariadb.plain_url(),
    ];
    let db = postgres.connect().await;
    for (number, url) in urls.map(with_long_timeout).iter().enumerate() {
        tenure::init(url).await.unwrap();
        let tenure = tenure::connect(url).await.unwrap();
        // A buyer waits only three seconds for the lock, which must not include the warm-up of a new server.
        tenure.mutex("first").acquire().await.unwrap().release().await.unwrap().or_lost().unwrap();
        let turns = Some(Turns::new(tenure.clone()));
        let id = format!("s{number}");
        let service = Service::new(Layers { turns, ..with_cache(db.clone(), in_memory()) });
        service.create(&sale(&id), &basket(&[("tea", 3)])).await.unwrap();
        let buy = |buyer: usize, request: &str| {
            service.buy(purchase(&id, &format!("b{buyer}"), request, &[("tea", 1)]), LOCALHOST)
        };
        let bought =
            join_all((0..10).map(async |buyer| tokio::join!(buy(buyer, "r1"), buy(buyer, "r2")))).await;
        let orders = bought.iter().map(|(one, other)| {
            assert!(one.is_err() || other.is_err(), "{url}: {one:?} {other:?}");
            let mut refusals = [one, other].into_iter().filter_map(|one| one.as_ref().err());
            let is_final =
                |refusal: &Refusal| matches!(refusal, Refusal::SoldOut | Refusal::AlreadyBought(_));
            assert!(refusals.all(is_final), "{url}: {one:?} {other:?}");
            usize::from(one.is_ok() || other.is_ok())
        });
        assert_eq!(orders.sum::<usize>(), 3, "{url}: {bought:?}");
        let turns = format!("select count(*) from seckill_turns where sale = '{id}' and token > 0");
        assert_eq!(postgres.value(&turns).as_deref(), Some("3"), "{url}: each order has a fencing token");
        assert_sound(service.database(), &id, 3, 3).await;
        tenure.close().await.unwrap();
    }
}
