//! A sale cannot be removed while a late payment for one of its orders may still arrive.

use tenure_seckill::sale::{Sale, State};
use tenure_seckill::service::{Refusal, Service};

use crate::support::{HOUR, TestDatabase, basket, buy, layers, name, sale, until};

#[tokio::test]
async fn a_sale_can_be_removed_only_a_day_after_its_last_order_has_expired() {
    for database in TestDatabase::all() {
        let node = Service::new(layers(database.connect().await));
        node.create(&Sale { pay_within_ms: 1, ..sale("s") }, &basket(&[("tea", 1)])).await.unwrap();
        let order = buy(&node, "ann").await.unwrap();
        until("the order has expired", async || {
            node.expire(&order.number).await.unwrap();
            node.database().order(&order.number).await.unwrap().state == State::Expired
        })
        .await;
        let let_hours_pass = |hours: i64| {
            database.run(&format!("update seckill_orders set pay_until = pay_until - {}", hours * HOUR));
            database.run(&format!("update seckill_ledger set at = at - {}", hours * HOUR));
        };

        let_hours_pass(23);
        assert_eq!(node.remove(&name("s")).await, Err(Refusal::InUse), "{}", database.product());
        assert_eq!(node.database().order(&order.number).await.unwrap().state, State::Expired);
        let_hours_pass(2);
        assert_eq!(node.remove(&name("s")).await, Ok(()), "{}", database.product());
    }
}
