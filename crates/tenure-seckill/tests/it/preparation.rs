//! A node prepares a sale before it opens, and that leaves no trace.

use std::time::Duration;

use tokio::time::sleep;

use crate::support::preparation::{announce, node_with_locks};
use crate::support::retries::start_reconciler;
use crate::support::shop::Shop;
use crate::support::{TestDatabase, until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgres_plans_the_write_before_any_order_and_stores_nothing() {
    let shop = Shop::on_redis(TestDatabase::postgres());
    let node = node_with_locks(&shop).await;
    let _reconciler = start_reconciler(&node).await;
    let waiting_writers = "select count(*) from pg_stat_activity
        where datname = current_database() and state = 'idle' and query like '-- Writes a group of orders%'";
    // A busy machine can miss an opening.
    let mut sales = 0;
    until("a connection has run the write", async || {
        sales += 1;
        announce(&node, &format!("s{sales}")).await;
        sleep(Duration::from_secs(1)).await;
        shop.database.count(waiting_writers) > 0
    })
    .await;
    for table in ["orders", "lines", "turns", "new_events"] {
        assert_eq!(shop.database.count(&format!("select count(*) from seckill_{table}")), 0, "{table}");
    }
    assert!(shop.redis().raw(0).unwrap().demand(&["KEYS", "*rehearsal*"]).unwrap().texts().is_empty());
}
