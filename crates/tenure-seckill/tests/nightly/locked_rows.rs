//! A stock row that stays locked delays no other item and no other sale. SQLite has no row locks.

use futures_util::future::join_all;
use tenure_seckill::database::Guard;
use tenure_seckill::sale::{Sale, State};
use tenure_seckill::service::Service;

use crate::support::retries::{open_database, start_reconciler};
use crate::support::{TestDatabase, basket, layers, new_order, purchase, sale, until, with_parameter};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orders_that_cannot_expire_do_not_stop_the_expiry_in_another_sale() {
    let check = async |database: TestDatabase| {
        let db = database.connect().await;
        let mut orders = Vec::new();
        // The stuck orders are the oldest, so each round meets them first.
        for (id, units) in [("stuck", 3), ("other", 1)] {
            db.create(&Sale { pay_within_ms: 1, ..sale(id) }, &basket(&[("tea", units)]), "test")
                .await
                .unwrap();
            for buyer in 0..units {
                orders.push(new_order(
                    db.buy(&purchase(id, &buyer.to_string(), "r", &[("tea", 1)]), None).await,
                ));
            }
        }
        let lock = database.lock_item("stuck", "tea");
        let url = with_parameter(database.plain_url(), "timeout=1s");
        let node = Service::new(layers(open_database(&url, Guard::Decrement, 8).await));
        let _reconciler = start_reconciler(&node).await;

        let has_expired = async |number: &str| db.order(number).await.unwrap().state == State::Expired;
        let what = format!("the other sale's order expires on {}", database.product());
        until(&what, async || has_expired(&orders[3].number).await).await;
        drop(lock);
        for order in &orders {
            until("the stuck order expires", async || has_expired(&order.number).await).await;
        }
    };
    join_all(TestDatabase::production().map(check)).await;
}
