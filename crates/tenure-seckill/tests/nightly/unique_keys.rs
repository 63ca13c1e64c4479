//! A restore creates the unique keys last. Until then, no write may add a row that one of them would reject.

use serde_json::json;
use tenure_lab::server::MariadbServer;
use tenure_seckill::database::{Bought, Database, Guard};
use tenure_seckill::sale::State;

use crate::support::served::{Log, Served, free_port, serve, wait_until};
use crate::support::unique_keys::{assert_lacks, repair};
use crate::support::{
    TestDatabase, assert_sound, basket, name, new_order, purchase, redis, redis_url, sale, tea,
};

/// Replaces a table with a copy that has its rows, but no index.
fn drop_keys(database: &TestDatabase, table: &str) {
    database.run(&format!("create table keyless as select * from {table}"));
    database.run(&format!("drop table {table}"));
    database.run(&format!("alter table keyless rename to {table}"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_order_is_created_or_revived_without_the_keys_of_the_orders() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("tea", 9)]).await;
        let ended = new_order(db.buy(&purchase("s", "ann", "earlier", &[("tea", 1)]), None).await);
        db.end(&ended, State::Cancelled).await.unwrap();
        let live = new_order(db.buy(&tea("ann"), None).await);

        drop_keys(&database, "seckill_orders");
        database.run("create index not_unique on seckill_orders (sale, live)");
        database.run("create unique index too_wide on seckill_orders (sale, live, number)");
        database.run(match database {
            TestDatabase::Mariadb(_) => "create unique index incomplete on seckill_orders (sale, live(9))",
            _ => "create unique index incomplete on seckill_orders (sale, live) where state = 'paid'",
        });
        assert_lacks(db.buy(&tea("bob"), None).await, "seckill_orders", "sale, live");
        assert!(!db.is_ready().await);
        database.run(match database {
            TestDatabase::Mariadb(_) => "drop index incomplete on seckill_orders",
            _ => "drop index incomplete",
        });
        assert_lacks(db.pay(&ended.number).await, "seckill_orders", "sale, live");

        database.run(match database {
            TestDatabase::Mariadb(_) => {
                "create unique index `any (name)` on seckill_orders (live desc, sale)"
            }
            _ => "create unique index \"any (name)\" on seckill_orders (live desc, sale)",
        });
        assert_lacks(db.buy(&tea("ann"), None).await, "seckill_orders", "sale, buyer, request");

        assert_eq!(repair(&database), 2, "{}", database.product());
        assert!(db.is_ready().await);
        assert_eq!(db.buy(&tea("ann"), None).await.unwrap(), Bought::Before(live));
        new_order(db.buy(&tea("bob"), None).await);
        assert_sound(&db, "s", 2, 2).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_other_write_fails_without_its_key_and_works_after_the_repair() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("tea", 9)]).await;
        let order = new_order(db.buy(&tea("ann"), Some(5)).await);
        let restock = async || db.restock(&name("s"), &name("tea"), 1, &name("more"), "test").await;

        drop_keys(&database, "seckill_turns");
        for (buyer, token) in [("ann", 4), ("ann", 6), ("bob", 1)] {
            assert_lacks(db.buy(&tea(buyer), Some(token)).await, "seckill_turns", "sale, buyer");
        }
        drop_keys(&database, "seckill_ledger");
        assert_lacks(restock().await, "seckill_ledger", "sale, item, request, kind");
        assert_lacks(db.end(&order, State::Cancelled).await, "seckill_ledger", "sale, item, request, kind");
        database.run(match database {
            TestDatabase::Postgres(_) => "alter table seckill_stock drop constraint seckill_stock_pkey",
            TestDatabase::Mariadb(_) => "alter table seckill_stock drop primary key",
            TestDatabase::Sqlite(_) => {
                "drop table seckill_stock;
                 create table seckill_stock (sale text, item text, available bigint, version bigint,
                     epoch bigint default 0, barrier bigint default 0);
                 insert into seckill_stock values ('s', 'tea', 8, 1, 0, 0)"
            }
        });
        assert_lacks(db.offer(&name("s"), &name("tea")).await, "seckill_stock", "sale, item");
        drop_keys(&database, "seckill_sales");
        assert_lacks(db.create(&sale("s"), &basket(&[("tea", 9)]), "test").await, "seckill_sales", "id");

        assert_eq!(repair(&database), 4, "{}", database.product());
        new_order(db.buy(&tea("bob"), Some(1)).await);
        assert!(restock().await.unwrap());
        assert!(db.end(&order, State::Cancelled).await.unwrap());
        assert_sound(&db, "s", 1, 1).await;
    }
}

#[test]
fn a_node_that_starts_without_keys_reports_them_adds_no_row_and_recovers() {
    const TABLES: [&str; 4] = ["seckill_epochs", "seckill_events", "seckill_feed", "seckill_identity"];
    let start = |database: &TestDatabase| {
        let redis = redis();
        Served::start(&database.url(), "memory").open(5);
        for table in TABLES {
            drop_keys(database, table);
            database.run(&format!("delete from {table}"));
        }
        let mut command = serve(&database.url(), &redis_url(&redis));
        let log = Log::of(&mut command);
        let node = Served::spawn(command.args(["--dev", "--writers", "2"]), free_port());
        node.until_ready();
        assert!(log.text().contains("seckill_feed lacks its unique key on (slot); unless"), "{}", log.text());
        // The first order tries to open an epoch.
        node.buy("ann").unwrap();
        for table in TABLES {
            assert_eq!(database.count(&format!("select count(*) from {table}")), 0, "{table}");
        }
        assert_eq!(repair(database), TABLES.len());
        (node, redis)
    };
    let databases = TestDatabase::all();
    // The nodes wait for their next check concurrently.
    let nodes = databases.each_ref().map(start);
    for (database, (node, _)) in databases.iter().zip(&nodes) {
        wait_until("the node has an identity", || {
            database.count("select count(*) from seckill_identity") == 1
        });
        assert_eq!(node.buy_until_decided("ann").0, 201, "{}", database.product());

        drop_keys(database, "seckill_events");
        assert_eq!(node.get("/events").0, 503, "{}", database.product());
        assert_eq!(repair(database), 1);
        assert_eq!(node.get("/events").1["events"][0]["position"], json!(1), "{}", database.product());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_reports_a_table_of_another_engine() {
    let database = TestDatabase::mariadb();
    let db = database.selling(&[("tea", 9)]).await;
    database.run("alter table seckill_stock engine = MyISAM");
    let findings = db.audit(&name("s")).await.unwrap();
    let [finding] = &findings[..] else { panic!("{findings:?}") };
    assert_eq!(finding.invariant, "engine");
    database.run(finding.what.split('`').nth(1).unwrap());
    assert_sound(&db, "s", 0, 0).await;
}

/// The driver adds `NO_ENGINE_SUBSTITUTION` to the mode of each session.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_table_is_created_in_an_enforced_engine() {
    let server = MariadbServer::start(Default::default()).unwrap();
    server.spoil();
    // Only MariaDB has this setting.
    if !server.value("select version()").unwrap().contains("MariaDB") {
        return;
    }
    server.sql("set global enforce_storage_engine = Aria, global sql_mode = ''");
    let error =
        Database::open(&server.url(), Guard::default(), 1).await.expect_err("no table can be created");
    assert!(format!("{error:?}").contains("NO_ENGINE_SUBSTITUTION"), "{error}");
    assert!(server.sql("show tables").is_empty());
}
