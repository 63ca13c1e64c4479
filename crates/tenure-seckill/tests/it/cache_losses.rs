//! The cache loses single keys, as by eviction, or all of them. Buyers who have an order must still get it.

use tenure_seckill::service::Refusal;

use crate::support::cache_losses::{assert_repeats_get, evict, keys, sell_out};
use crate::support::retries::final_answer;
use crate::support::shop::with_redis;
use crate::support::{tea, until_the_cache_agrees};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeat_gets_its_order_immediately_after_any_key_has_vanished() {
    with_redis(async |shop| {
        let (node, orders) = sell_out(shop).await;
        for key in keys(shop) {
            evict(shop, &key);
            let context = format!("{shop} without {key}");
            // A late buyer comes first, and may set the node's sold-out flag.
            assert_eq!(final_answer(&node, &tea("late")).await, Err(Refusal::SoldOut), "{context}");
            assert_repeats_get(&node, &orders, &context).await;
            until_the_cache_agrees(&node).await;
        }
    })
    .await;
}
