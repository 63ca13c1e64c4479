//! A restore creates the unique keys last. Until then, no write may add a row that one of them would reject.

use serde_json::json;
use tenure_lab::server::{PostgresOptions, PostgresServer};
use tenure_seckill::sale::State;

use crate::support::served::Served;
use crate::support::unique_keys::{assert_lacks, repair};
use crate::support::{TestDatabase, assert_sound, name, new_order, tea};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_needs_the_key_of_the_new_events_and_accepts_no_deferrable_key() {
    let database = TestDatabase::postgres();
    let db = database.selling(&[("tea", 9)]).await;
    let order = new_order(db.buy(&tea("ann"), None).await);
    database.run("alter table seckill_new_events drop constraint seckill_new_events_pkey");
    assert_lacks(db.buy(&tea("bob"), None).await, "seckill_new_events", "id");
    assert_lacks(db.pay(&order.number).await, "seckill_new_events", "id");
    assert_eq!(repair(&database), 1);

    database.run(
        "alter table seckill_orders drop constraint seckill_orders_sale_live_key, add unique (sale, live) deferrable",
    );
    assert_lacks(db.buy(&tea("bob"), None).await, "seckill_orders", "sale, live");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_can_make_the_ledger_append_only_on_postgres() {
    let database = TestDatabase::postgres();
    let db = database.selling(&[("tea", 9)]).await;
    database.run("create rule append_only as on update to seckill_ledger do instead nothing");
    let order = new_order(db.buy(&tea("ann"), None).await);
    assert!(db.restock(&name("s"), &name("tea"), 1, &name("more"), "test").await.unwrap());
    assert!(db.end(&order, State::Cancelled).await.unwrap());
    assert_sound(&db, "s", 0, 0).await;
}

#[test]
fn a_node_checks_its_keys_without_the_catalog_of_indexes_on_postgres() {
    // Without a password the node would log in as the superuser, who has every permission.
    let options = PostgresOptions { password: Some("secret".to_owned()), ..Default::default() };
    let server = PostgresServer::start(options).unwrap();
    server.spoil();
    let login = server.login();
    let (user, _) = login.split_once(':').unwrap();
    let database = TestDatabase::Postgres(server);
    database.run("revoke select on pg_index from public");
    let node = Served::start(&database.url(), "memory");
    node.open(5);
    database.run(&format!("revoke insert on seckill_feed from {user}"));
    assert_eq!(node.buy_until_decided("ann").0, 201);

    database.run("alter table seckill_events drop constraint seckill_events_pkey");
    assert_eq!(node.get("/events").0, 503);
    assert_eq!(repair(&database), 1);
    assert_eq!(node.get("/events").1["events"][0]["position"], json!(1));

    database.run("alter table seckill_feed drop constraint seckill_feed_pkey");
    database.run("insert into seckill_feed select * from seckill_feed");
    assert_eq!(node.buy_until_decided("bob").0, 201);
    assert_eq!(node.get("/events").0, 503);
}
