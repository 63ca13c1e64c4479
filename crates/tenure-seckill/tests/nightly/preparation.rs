//! A node prepares a sale before it opens, and that leaves no trace.

use crate::support::preparation::{announce, node_with_locks};
use crate::support::retries::{eventual_order, start_reconciler};
use crate::support::shop::with_redis;
use crate::support::{assert_sound, tea};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prepared_sale_sells_its_unit_once_it_opens() {
    with_redis(async |shop| {
        let node = node_with_locks(shop).await;
        announce(&node, "s").await;
        let _reconciler = start_reconciler(&node).await;
        eventual_order(&node, &tea("ann")).await;
        assert_sound(node.database(), "s", 1, 1).await;
    })
    .await;
}
