//! Group commit, on each database and with both guards.

use futures_util::future::join_all;
use tenure_seckill::database::{Bought, Database, DatabaseError, Guard};
use tenure_seckill::sale::{Purchase, State};
use tenure_seckill::service::Service;

use crate::support::{TestDatabase, assert_sound, basket, buy, layers, name, new_order, purchase, sale, tea};

const GUARDS: [(Guard, &str); 2] = [(Guard::Decrement, "decrement"), (Guard::Version, "version")];

async fn selling(database: &TestDatabase, guard: Guard, id: &str, stock: &[(&str, u32)]) -> Database {
    let db = database.connect_with(guard).await;
    db.create(&sale(id), &basket(stock), "test").await.unwrap();
    db
}

async fn outcomes(db: &Database, batch: &[(Purchase, Option<i64>)]) -> Vec<&'static str> {
    let describe = |outcome| match outcome {
        Ok(Bought::New(_)) => "new",
        Ok(Bought::Before(_)) => "before",
        Err(DatabaseError::SoldOut(_)) => "sold out",
        Err(DatabaseError::AlreadyBought(_)) => "already bought",
        Err(DatabaseError::Reused) => "key reused",
        Err(DatabaseError::Stale) => "stale",
        Err(DatabaseError::Closed) => "closed",
        Err(DatabaseError::Contended) => "contended",
        Err(DatabaseError::Failed(_)) => "failed",
        Err(other) => panic!("{other}"),
    };
    db.buy_batch(batch).await.into_iter().map(describe).collect()
}

/// Each commit that deducts an item raises its version by one.
fn commits(database: &TestDatabase, sale: &str) -> i64 {
    database.count(&format!("select max(version) from seckill_stock where sale = '{sale}'"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_has_one_commit_and_returns_the_orders_that_it_stored() {
    for database in TestDatabase::all() {
        for (guard, id) in GUARDS {
            let db = selling(&database, guard, id, &[("Tea", 500), ("cup", 500)]).await;
            // These names mean something in SQL and in array literals.
            let buyers = ["NULL", "{a}", "o'brien", "?", "$1", "%"].map(str::to_owned);
            let buyers = buyers.into_iter().chain((6..200).map(|buyer| buyer.to_string()));
            let request = |(position, buyer): (i64, String)| {
                (
                    purchase(id, &buyer, "r", &[("Tea", 2), ("cup", 1)]),
                    (position % 2 == 0).then_some(position + 1),
                )
            };
            let batch: Vec<_> = (0..).zip(buyers).map(request).collect();
            let orders: Vec<_> = db.buy_batch(&batch).await.into_iter().map(new_order).collect();
            assert_eq!(commits(&database, id), 1);
            assert_eq!(db.orders(&name(id), None, "", 1000).await.unwrap(), orders, "in order of arrival");
            assert_sound(&db, id, 600, 200).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_keys_second_orders_and_stale_tokens_do_not_affect_their_batch() {
    for database in TestDatabase::all() {
        for (guard, id) in GUARDS {
            let db = selling(&database, guard, id, &[("tea", 20)]).await;
            let request = |buyer, key, units, token| (purchase(id, buyer, key, &[("tea", units)]), token);
            let earlier = [
                request("old", "r1", 1, Some(5)),
                request("two", "r1", 1, None),
                request("eve", "r1", 1, Some(8)),
            ];
            let eve = new_order(db.buy_batch(&earlier).await.remove(2));
            db.end(&eve, State::Cancelled).await.unwrap();
            let (batch, expected): (Vec<_>, Vec<_>) = [
                (request("ann", "r1", 1, Some(1)), "new"),
                (request("ann", "r1", 1, Some(2)), "before"),
                (request("ann", "r2", 1, Some(3)), "already bought"),
                (request("ann", "r1", 2, None), "key reused"),
                (request("old", "r1", 1, Some(4)), "before"),
                (request("two", "r2", 1, None), "already bought"),
                (request("eve", "r2", 1, Some(7)), "stale"),
                (request("eve", "r3", 1, Some(8)), "stale"),
                (request("eve", "r4", 1, Some(9)), "new"),
                (request("bob", "r1", 1, None), "new"),
            ]
            .into_iter()
            .unzip();
            assert_eq!(outcomes(&db, &batch).await, expected, "{} {id}", database.url());
            db.close(&name(id)).await.unwrap();
            let late = [request("bob", "r1", 1, None), request("joe", "r1", 1, Some(1))];
            assert_eq!(outcomes(&db, &late).await, ["before", "closed"]);
            assert_sound(&db, id, 5, 5).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_earliest_requests_of_a_batch_get_the_last_units() {
    for database in TestDatabase::all() {
        for (guard, id) in GUARDS {
            let db = selling(&database, guard, id, &[("tea", 6), ("cup", 1)]).await;
            let request = |buyer, lines: &[(&str, u32)]| (purchase(id, buyer, "r", lines), None);
            assert_eq!(outcomes(&db, &[request("old", &[("tea", 1)])]).await, ["new"]);
            let (batch, expected): (Vec<_>, Vec<_>) = [
                (request("zoe", &[("tea", 1), ("cup", 1)]), "new"),
                (request("yan", &[("tea", 1), ("cup", 1)]), "sold out"),
                (request("xia", &[("tea", 9)]), "sold out"),
                (request("old", &[("tea", 1)]), "before"),
                (request("will", &[("tea", 3)]), "new"),
                (request("val", &[("tea", 2)]), "sold out"),
                (request("uma", &[("pot", 1)]), "sold out"),
                (request("tom", &[("tea", 1)]), "new"),
                (request("ann", &[("tea", 1)]), "sold out"),
                (request("zoe", &[("tea", 1), ("cup", 1)]), "before"),
            ]
            .into_iter()
            .unzip();
            assert_eq!(outcomes(&db, &batch).await, expected, "{} {id}", database.url());
            assert_sound(&db, id, 7, 4).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_that_the_database_rejects_fails_alone() {
    for database in TestDatabase::all() {
        let db = database.selling(&[("tea", 20)]).await;
        database.run(match database {
            TestDatabase::Sqlite(_) => {
                "create trigger picky before insert on seckill_orders when new.buyer in ('3', '11')
                 begin select raise(abort, 'not this buyer'); end"
            }
            _ => "alter table seckill_orders add constraint picky check (buyer not in ('3', '11'))",
        });
        let batch: Vec<_> = (0..16).map(|buyer| (tea(buyer), Some(1))).collect();
        let expected: Vec<_> = (0..16).map(|buyer| if buyer % 8 == 3 { "failed" } else { "new" }).collect();
        assert_eq!(outcomes(&db, &batch).await, expected, "{}", database.url());
        assert_sound(&db, "s", 14, 14).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_order_whose_row_stays_locked_fails_alone() {
    let check = async |database: TestDatabase| {
        drop(database.selling(&[("tea", 20)]).await);
        let db = Database::open(&format!("{}?timeout=8s", database.plain_url()), Guard::Decrement, 4)
            .await
            .unwrap();
        // A paused node has begun ann's order.
        let _paused = database.hold("insert into seckill_turns (sale, buyer, token) values ('s', 'ann', 1)");
        let batch = [(tea("bob"), Some(2)), (tea("ann"), Some(2)), (tea("eve"), Some(2))];
        assert_eq!(outcomes(&db, &batch).await, ["new", "contended", "new"], "{}", database.url());
    };
    join_all(TestDatabase::production().map(check)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overlapping_batches_of_several_nodes_sell_each_unit_once() {
    for database in TestDatabase::all() {
        for (guard, id) in GUARDS {
            let db = selling(&database, guard, id, &[("B", 50), ("a", 50)]).await;
            let node = async |node: u32| {
                for round in 0..4 {
                    let buyers = (0..20)
                        .map(|buyer| round * 20 + if node.is_multiple_of(2) { buyer } else { 19 - buyer });
                    let request = |buyer: u32| {
                        purchase(id, &buyer.to_string(), &node.to_string(), &[("B", 1), ("a", 1)])
                    };
                    let mut batch: Vec<_> = buyers.map(|buyer| (request(buyer), None)).collect();
                    while !batch.is_empty() {
                        let mut outcomes = outcomes(&db, &batch).await.into_iter();
                        assert!(
                            outcomes.clone().all(|outcome| outcome != "failed"),
                            "{} {id}",
                            database.url()
                        );
                        batch.retain(|_| outcomes.next() == Some("contended"));
                    }
                }
            };
            join_all((0..4).map(node)).await;
            assert_sound(&db, id, 100, 50).await;
        }
    }
}

/// The test has one thread, so the buyers queue up before the first batch has returned.
#[tokio::test]
async fn the_service_batches_concurrent_orders() {
    for database in TestDatabase::all() {
        let service = Service::new(layers(database.selling(&[("tea", 101)]).await));
        buy(&service, "first").await.unwrap();
        assert!(join_all((0..100).map(|buyer| buy(&service, buyer))).await.iter().all(Result::is_ok));
        assert!(commits(&database, "s") < 10, "{}", commits(&database, "s"));
        assert_sound(service.database(), "s", 101, 101).await;
    }
}
