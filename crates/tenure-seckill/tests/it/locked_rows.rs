//! A stock row that stays locked delays no other item and no other sale. SQLite has no row locks.

use std::time::Duration;

use futures_util::future::join_all;
use tenure_seckill::database::Guard;
use tenure_seckill::service::{Layers, Refusal, Service};

use crate::support::retries::{is_final, open_database};
use crate::support::{LOCALHOST, TestDatabase, in_memory, name, purchase, until, with_cache};

/// A busy machine may time out any order, so waves of buyers come until one wave has no such failure.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_item_sells_while_its_batches_also_have_orders_for_a_locked_item() {
    let check = async |database: TestDatabase| {
        let db = database.selling(&[("free", 100_000), ("locked", 100_000)]).await;
        let layers =
            with_cache(open_database(&database.plain_url(), Guard::Decrement, 12).await, in_memory());
        let node = Service::new(Layers { patience: Duration::from_secs(8), ..layers });
        let _lock = database.lock_item("s", "locked");

        let mut wave = 0;
        until(&format!("only the locked item's buyers must retry on {}", database.product()), async || {
            wave += 1;
            let order = async |number: usize| {
                let item = ["locked", "free"][number % 2];
                let answer =
                    node.buy(purchase("s", &format!("{wave}-{number}"), "r", &[(item, 1)]), LOCALHOST).await;
                if item == "free" {
                    assert!(answer.is_ok() || !is_final(&answer), "{answer:?}");
                    return answer.is_ok();
                }
                assert!(!is_final(&answer), "{answer:?}");
                matches!(answer, Err(Refusal::Overloaded(_)))
            };
            join_all((0..60).map(order)).await.into_iter().all(|is_expected| is_expected)
        })
        .await;
        assert_eq!(db.audit(&name("s")).await.unwrap(), []);
    };
    join_all(TestDatabase::production().map(check)).await;
}
