//! A write that outlasts its timeout must not create an order for a buyer who was told `sold-out`.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tenure_lab::proxy::{Kind, Trap};
use tenure_seckill::cache::Open;
use tenure_seckill::database::Guard;
use tenure_seckill::reconcile;
use tenure_seckill::sale::Purchase;
use tenure_seckill::service::{Layers, Refusal, Service};
use tokio::time::sleep;

use crate::support::retries::{
    decided, eventual_order, final_answer, is_final, open_database, retry_after, start_reconciler,
};
use crate::support::shop::Shop;
use crate::support::{
    LOCALHOST, TestDatabase, assert_sound, basket, layers, name, on_redis, open, purchase, sale, tea, until,
    with_cache, with_long_timeout, with_parameter,
};

const CONNECTIONS: u32 = 4;
/// Ann's idempotency key, by which a proxy recognizes her write.
const KEY: &str = "late-key";
/// How long a reservation outlives its `Retry-After`, plus a margin.
const RESERVATION_MARGIN: Duration = Duration::from_millis(4000);
/// The timeout of the node's writes. On a busy machine, a write through a proxy can take longer than a second.
const TIMEOUT: Duration = Duration::from_secs(2);
/// A deferred trigger stands in for a slow disk or a missing synchronous replica. No timeout of the server ends it.
const HANG_COMMITS: &str = "
    create table hanging as select 1 as flag;
    create function hang() returns trigger language plpgsql as $$ begin
        while exists (select from hanging) loop perform pg_sleep(0.05); end loop;
        return null;
    end $$;
    create constraint trigger hang after insert on seckill_orders initially deferred
    for each row execute function hang()";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_that_waits_for_a_table_lock_does_not_contradict_sold_out() {
    let check = async |database: TestDatabase| {
        let url = database.plain_url();
        // MariaDB waits a whole second for a lock, so its statement outlasts this timeout.
        let scene = Scene::with_timeout(database, &url, Duration::from_millis(600)).await;
        let lock = scene.shop.database.lock_ledger();
        let delay = scene.order_in_vain().await;
        scene.return_late(delay, async || drop(lock)).await;
    };
    join_all(TestDatabase::all().map(check)).await;
}

/// On PostgreSQL the statement commits itself.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_statement_that_arrives_after_its_timeout_does_not_contradict_sold_out() {
    let check = async |(database, parameters): (TestDatabase, &str)| {
        let (proxy, url) = database.proxy();
        let scene = Scene::new(database, &format!("{url}{parameters}")).await;
        scene.deliver_late(proxy.trap(|kind, message| kind == Kind::Request && message.holds(KEY))).await;
    };
    join_all([(TestDatabase::postgres(), "?pgbouncer=false"), (TestDatabase::mariadb(), "")].map(check))
        .await;
}

/// The node takes the proxy for a pooler, so on PostgreSQL too its orders end with a separate commit.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_arrives_after_its_timeout_does_not_contradict_sold_out() {
    let check = async |database: TestDatabase| {
        let (proxy, url) = database.proxy();
        let scene = Scene::new(database, &url).await;
        let mut writer = None;
        let trap = proxy.trap(move |kind, message| {
            if kind == Kind::Request && message.holds(KEY) {
                writer = Some(message.connection);
            }
            kind == Kind::Request && writer == Some(message.connection) && message.holds("commit")
        });
        scene.deliver_late(trap).await;
    };
    join_all(TestDatabase::production().map(check)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_hangs_in_the_database_does_not_contradict_sold_out() {
    let database = TestDatabase::postgres();
    let url = database.plain_url();
    let scene = Scene::new(database, &url).await;
    let database = &scene.shop.database;
    database.run(HANG_COMMITS);
    let delay = scene.order_in_vain().await;
    scene.return_late(delay, async || database.run("delete from hanging")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_commit_that_hangs_until_after_the_close_does_not_contradict_closed() {
    let database = TestDatabase::postgres();
    let url = database.plain_url();
    let scene = Scene::new(database, &url).await;
    let Scene { node, ann, shop } = &scene;
    shop.database.run(HANG_COMMITS);
    scene.order_in_vain().await;
    shop.database.run("update seckill_sales set opens_at = 0, closes_at = 1");
    scene.order_in_vain().await;

    shop.database.run("delete from hanging");
    let answer = final_answer(node, ann).await;
    let order = shop.database.connect().await.order_of(&ann.sale, &ann.buyer, &ann.request).await.unwrap();
    assert_eq!(answer, order.ok_or(Refusal::Closed));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_without_a_reservation_is_not_retried_after_a_refill() {
    let check = async |database: TestDatabase| {
        let (proxy, url) = database.proxy();
        let direct = open(layers(database.connect().await), 1).await;
        let delayed = Service::new(layers(open_database(&with_long_timeout(url), Guard::Decrement, 4).await));
        let ann = purchase("s", "ann", KEY, &[("tea", 1)]);
        let trap = proxy.trap(|kind, message| kind == Kind::Request && message.holds(KEY));
        let meanwhile = async {
            until("ann's write is on its way", async || trap.first().is_some()).await;
            trap.stop();
            let bob = final_answer(&direct, &tea("bob")).await.unwrap();
            assert_eq!(final_answer(&direct, &ann).await, Err(Refusal::SoldOut));
            direct.cancel(&bob.number, &bob.buyer).await.unwrap();
            for message in trap.caught() {
                message.deliver().await;
            }
        };
        let (first_answer, ()) = tokio::join!(delayed.buy(ann.clone(), LOCALHOST), meanwhile);
        assert!(!is_final(&first_answer), "{}: {first_answer:?}", database.product());
        assert_sound(direct.database(), "s", 0, 0).await;
    };
    join_all(TestDatabase::production().map(check)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restock_of_a_plentiful_item_does_not_reject_the_writes_in_flight() {
    let check = async |database: TestDatabase| {
        let (proxy, url) = database.proxy();
        let direct = open(layers(database.connect().await), 100).await;
        let delayed = Service::new(layers(open_database(&with_long_timeout(url), Guard::Decrement, 4).await));
        let ann = purchase("s", "ann", KEY, &[("tea", 1)]);
        let trap = proxy.trap(|kind, message| kind == Kind::Request && message.holds(KEY));
        let meanwhile = async {
            until("ann's write is on its way", async || trap.first().is_some()).await;
            trap.stop();
            direct.database().restock(&ann.sale, &name("tea"), 1, &name("more"), "test").await.unwrap();
            for message in trap.caught() {
                message.deliver().await;
            }
        };
        let (answer, ()) = tokio::join!(delayed.buy(ann.clone(), LOCALHOST), meanwhile);
        assert!(answer.is_ok(), "{}: {answer:?}", database.product());
    };
    join_all(TestDatabase::production().map(check)).await;
}

/// A node with short timeouts, and a sale of one unit that ann wants.
struct Scene {
    node: Service,
    ann: Purchase,
    shop: Shop,
}

impl Scene {
    async fn new(database: TestDatabase, url: &str) -> Scene {
        Scene::with_timeout(database, url, TIMEOUT).await
    }

    async fn with_timeout(database: TestDatabase, url: &str, timeout: Duration) -> Scene {
        let shop = Shop::on_redis(database);
        let url = with_parameter(url, &format!("timeout={}ms", timeout.as_millis()));
        let db = open_database(&url, Guard::Decrement, CONNECTIONS).await;
        let layers = with_cache(db, on_redis(shop.redis()).await);
        let node = Service::new(Layers { patience: timeout + Duration::from_secs(1), ..layers });
        for (id, units) in [("s", 1), ("warm-up", 100)] {
            decided(async || node.create(&sale(id), &basket(&[("tea", units)])).await).await.unwrap();
        }
        // On a new connection, only the preparation of the statement would be late, and it would never be executed.
        for buyer in 0..3 * CONNECTIONS {
            let purchase = purchase("warm-up", &buyer.to_string(), "r", &[("tea", 1)]);
            until("an order is written", async || node.database().buy(&purchase, None).await.is_ok()).await;
        }
        Scene { node, ann: purchase("s", "ann", KEY, &[("tea", 1)]), shop }
    }

    /// Sends ann's request, which cannot be written in time. Returns its `Retry-After`.
    async fn order_in_vain(&self) -> Duration {
        let answer = self.node.buy(self.ann.clone(), LOCALHOST).await;
        let delay = answer.as_ref().err().and_then(retry_after);
        delay.unwrap_or_else(|| panic!("{}: ann must be told to retry: {answer:?}", self.shop))
    }

    async fn deliver_late(&self, trap: Trap) {
        let delay = self.order_in_vain().await;
        trap.stop();
        let deliver = async || {
            for message in trap.caught() {
                message.deliver().await;
            }
        };
        self.return_late(delay, deliver).await;
    }

    /// Ann returns after her reservation has run out, and after bob has tried to reserve the unit. Only then does
    /// `unblock` let her first write continue.
    async fn return_late(&self, delay: Duration, unblock: impl AsyncFnOnce()) {
        let Scene { node, ann, shop } = self;
        let cache = node.cache().unwrap();
        let end = Instant::now() + delay + RESERVATION_MARGIN;
        while Instant::now() < end
            && cache.known(&ann.sale).await.unwrap().is_some_and(|known| !known.open.is_empty())
        {
            sleep(Duration::from_millis(200)).await;
            // The round may fail on the same obstacle as the order.
            let _ = reconcile::once(node, node.abandoned_after(), false).await;
        }
        // Bob's request never reaches the database, so the unit is still there for ann's first write.
        cache.take(&tea("bob")).await.unwrap();
        let answer = node.buy(ann.clone(), LOCALHOST).await;

        unblock().await;
        // The lock is granted once the late write has ended.
        drop(shop.database.lock_ledger());
        let db = shop.database.connect().await;
        let order = db.order_of(&ann.sale, &ann.buyer, &ann.request).await.unwrap();
        match &answer {
            Err(Refusal::SoldOut) => assert_eq!(order, None, "{shop}: ann was told sold-out"),
            Ok(told) => assert_eq!(order.as_ref(), Some(told), "{shop}"),
            Err(_) => assert!(!is_final(&answer), "{shop}: {answer:?}"),
        }

        // Whatever became of the write, the unit is not lost.
        cache.undo(&ann.sale, &Open::by(&tea("bob"))).await.unwrap();
        let _reconciler = start_reconciler(node).await;
        eventual_order(node, ann).await;
        assert_sound(&db, "s", 1, 1).await;
    }
}
