//! A cache that fails over, and shops that share their cache or their lock store.

use tenure_lab::server::ReplicatedRedis;

use crate::support::served::{Served, wait_until};
use crate::support::{TestDatabase, with_long_timeout};

const WITHOUT_CACHE: &str = "seckill_degraded_total{without=\"cache\"}";

#[test]
fn a_node_follows_a_failover_of_its_cache() {
    let database = TestDatabase::sqlite();
    let pair = ReplicatedRedis::start().unwrap();
    let node = Served::start(&database.url(), &with_long_timeout(pair.url()));
    node.open(10_000);
    assert_eq!(node.buy("first").unwrap().0, 201);
    pair.fail_over().unwrap();
    let mut sold = 1;
    wait_until("an order uses the cache", || {
        let degraded = node.metric(WITHOUT_CACHE);
        assert_eq!(node.buy(&sold.to_string()).unwrap().0, 201);
        sold += 1;
        node.metric(WITHOUT_CACHE) == degraded
    });
    wait_until("the stock is right", || node.get("/sales/s/stock").1["tea"] == 10_000 - sold);
    assert_eq!(node.get("/ready").1["cache"], "ok");
}
