//! Two shops on one Redis server, of which one runs version 0.1.0.

use crate::compatibility::mixed_fleet::{current, node};
use crate::releases;
use crate::support::served::{Served, wait_until};
use crate::support::{Database, redis};

#[test]
fn a_released_node_of_another_shop_does_not_keep_this_shops_orders_from_expiring() {
    let redis = redis();
    let [staging, production] = [Database::postgres(), Database::postgres()];
    let _foreign_node = Served::ready(&mut node(&releases::program("bd52f63", "seckill"), &staging, &redis));
    let node = Served::ready(&mut node(current(), &production, &redis));
    node.open(1);
    assert_eq!(node.buy_until_decided("ann").0, 201);
    production.run("update seckill_orders set pay_until = 0");
    wait_until("the order expires", || {
        production.value("select state from seckill_orders").unwrap() == "expired"
    });
}
