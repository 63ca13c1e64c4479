//! A write that outlasts its timeout must not create an order for a buyer who was told `sold-out`.

use std::time::Duration;

use futures_util::future::join_all;
use tenure_lab::proxy::Kind;
use tenure_seckill::database::Guard;
use tenure_seckill::service::{Refusal, Service};

use crate::support::late_writes::{KEY, Scene};
use crate::support::retries::{final_answer, is_final, open_database};
use crate::support::{
    LOCALHOST, TestDatabase, assert_sound, layers, name, open, purchase, tea, until, with_long_timeout,
};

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
