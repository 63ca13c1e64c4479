//! A sold-out sale whose keys in Redis a test can remove.

use tenure_seckill::sale::Order;
use tenure_seckill::service::Service;

use crate::support::retries::final_answer;
use crate::support::shop::{Shop, order_and_cancel};
use crate::support::{open, tea};

/// Sells the only unit to eve, who cancels, and then to ann. Returns both orders.
pub(crate) async fn sell_out(shop: &Shop) -> (Service, [Order; 2]) {
    let node = open(shop.layers().await, 1).await;
    let cancelled = order_and_cancel(&node, &tea("eve")).await;
    let live = final_answer(&node, &tea("ann")).await.unwrap();
    (node, [live, cancelled])
}

pub(crate) fn keys(shop: &Shop) -> Vec<String> {
    let mut keys = shop.redis().raw(0).unwrap().demand(&["KEYS", "seckill:{s}*"]).unwrap().texts();
    assert!(keys.len() > 1, "{keys:?}");
    keys.sort();
    keys
}

pub(crate) fn evict(shop: &Shop, key: &str) {
    shop.redis().raw(0).unwrap().demand(&["DEL", key]).unwrap();
}

pub(crate) async fn assert_repeats_get(node: &Service, orders: &[Order], context: &str) {
    for order in orders {
        assert_eq!(final_answer(node, &tea(&order.buyer)).await.as_ref(), Ok(order), "{context}");
    }
}
