//! Sold-out rejections per second, compared with an empty handler of the same node.

use std::time::Duration;

use serde_json::{Value, json};

use super::cpu::CpuTimes;
use super::node::{Node, SOLD_OUT_ITEM};
use super::traffic::{closed_loop, median};
use super::wrk::{self, Wrk};
use super::{ROUNDS, Stores};
use crate::Result;

pub(super) const DURATION: Duration = Duration::from_secs(3);
const TASKS: usize = 64;
const LATE_BUYERS: usize = 1000;

fn sold_out_orders(node: &Node, sale: &str, duration: Duration) -> Wrk {
    Wrk::orders(node, sale, SOLD_OUT_ITEM, LATE_BUYERS, duration)
}

pub(super) async fn throughput(stores: &Stores, node: &Node, duration: Duration) -> Result<Value> {
    let sale = node.create_sale(stores, 1).await?;
    let has_wrk = wrk::is_installed();
    let outcomes_before = node.outcomes().await;
    let mut rejected = Vec::new();
    let mut empty = Vec::new();
    for _ in 0..ROUNDS {
        if has_wrk {
            rejected.push(sold_out_orders(node, &sale, duration).run().await?.per_second);
            // The empty handler gets the same headers and body, so the ratio shows the cost of deciding the order.
            let mut health = sold_out_orders(node, &sale, duration);
            health.method = "GET";
            health.url = format!("{}/health", node.url);
            empty.push(health.run().await?.per_second);
        } else {
            rejected.push(rejections_without_wrk(node, &sale, duration).await?);
            empty.push(health_checks_without_wrk(node, duration).await?);
        }
    }
    // Neither generator looks at the codes, so the node confirms that it rejected the orders for the right reason.
    if node.outcomes().await.get("sold-out").is_none_or(|count| *count == 0) {
        return Err("the node did not answer the orders with sold-out".into());
    }
    let unexpected = node.unexpected_outcomes(&outcomes_before, &["sold-out"]).await;
    let rejected = median(rejected);
    let empty = median(empty);
    Ok(json!({
        "protocol": "HTTP/1.1, one request per packet",
        "generator": if has_wrk { "wrk" } else { "seckill" },
        "refused_per_second": rejected,
        "empty_per_second": empty,
        "over_empty": rejected / empty,
        "unexpected_outcomes": unexpected,
    }))
}

/// Measures the CPU time of each component per sold-out rejection, on a saturated node.
pub(super) async fn cpu_per_rejection(stores: &Stores, node: &Node, duration: Duration) -> Result<Value> {
    if !wrk::is_installed() {
        return Ok(Value::Null);
    }
    let sale = node.create_sale(stores, 1).await?;
    let cpu = CpuTimes::now(node.process_id());
    let throughput = sold_out_orders(node, &sale, duration).run().await?;
    Ok(json!(cpu.per_request(throughput.requests)))
}

async fn rejections_without_wrk(node: &Node, sale: &str, duration: Duration) -> Result<f64> {
    let buyers = node.buyers(sale, SOLD_OUT_ITEM);
    closed_loop(TASKS, duration, move |buyer| {
        let order = buyers.clone().order(buyer);
        async move { Ok(!order.await) }
    })
    .await
}

async fn health_checks_without_wrk(node: &Node, duration: Duration) -> Result<f64> {
    let shop = node.shop.clone();
    closed_loop(TASKS, duration, move |_| {
        let shop = shop.clone();
        async move { shop.check_health().await.map(|()| true) }
    })
    .await
}
