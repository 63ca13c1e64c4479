//! What a node still serves at three times its capacity, and how quickly it answers the operator meanwhile.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use axum::http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::Stores;
use super::cpu::CpuTimes;
use super::node::{ITEM, Node, PLENTY};
use super::wrk::Wrk;
use crate::Result;
use crate::command::client::micros;

const DURATION: Duration = Duration::from_secs(8);
const OVERLOAD_FACTOR: f64 = 3.0;
const CONNECTIONS_AT_CAPACITY: usize = 512;
/// Three times the default backlog of a node. A connection waits for its answer, so a slow node receives less than is
/// offered.
const CONNECTIONS_IN_OVERLOAD: usize = 6000;
/// More than one node serves within the duration.
const BUYERS: usize = 250_000;
const OPERATOR_PAUSE: Duration = Duration::from_millis(150);

/// Measures the capacity in a closed loop, and then sends three times as many new buyers, who do not retry.
pub(super) async fn measure(stores: &Stores, node: &Node) -> Result<Value> {
    let mut wrk = Wrk::orders(node, &node.create_sale(stores, PLENTY).await?, ITEM, BUYERS, DURATION);
    wrk.connections = CONNECTIONS_AT_CAPACITY;
    let cpu = CpuTimes::now(node.process_id());
    let at_capacity = wrk.run().await?;
    let cpu_at_capacity = cpu.per_request(at_capacity.requests);
    let capacity = at_capacity.successes_per_second;
    // The orders that wrk has abandoned must end before their sale is removed.
    sleep(Duration::from_secs(1)).await;
    stores.remove_sales().await?;

    let sale = node.create_sale(stores, PLENTY).await?;
    let mut wrk = Wrk::orders(node, &sale, ITEM, BUYERS, DURATION);
    wrk.connections = CONNECTIONS_IN_OVERLOAD;
    wrk.per_second = capacity * OVERLOAD_FACTOR;
    let degraded_before = node.degraded_orders().await;
    let cpu = CpuTimes::now(node.process_id());
    let (overloaded, mut slowest) = tokio::try_join!(wrk.run(), operate(node, &sale))?;
    // An audit reads all orders, so its time depends on the size of the sale and not only on the load.
    let audit = slowest.remove("audit");
    Ok(json!({
        "capacity_per_second": capacity,
        "offered_per_second": capacity * OVERLOAD_FACTOR,
        "answered_per_second": overloaded.per_second,
        "served_per_second": overloaded.successes_per_second,
        "share_of_capacity": overloaded.successes_per_second / capacity,
        "degraded": node.degraded_orders().await - degraded_before,
        "slowest_operator_us": slowest.values().max(),
        "slowest_operator_us_by_request": slowest,
        "slowest_audit_us": audit,
        "cpu_us_per_order_at_capacity": cpu_at_capacity,
        "cpu_us_per_request_in_overload": cpu.per_request(overloaded.requests),
    }))
}

/// Sends the operator's requests during the overload. Returns the slowest answer to each, in microseconds.
async fn operate(node: &Node, sale: &str) -> Result<BTreeMap<&'static str, u64>> {
    let start = Instant::now();
    let mut slowest = BTreeMap::new();
    let mut send = async |name: &'static str, method: Method, path: String, body: Value| {
        let sent = Instant::now();
        let answer =
            node.shop.as_operator(method, &path, &format!("{:x}", rand::random::<u64>()), &body).await?;
        let longest: &mut u64 = slowest.entry(name).or_default();
        *longest = micros(sent.elapsed()).max(*longest);
        sleep(OPERATOR_PAUSE).await;
        Result::Ok(answer)
    };
    while start.elapsed() < DURATION {
        send("ready", Method::GET, "/ready".to_owned(), Value::Null).await?;
        send("stock", Method::GET, format!("/sales/{sale}/stock"), Value::Null).await?;
        send("restock", Method::POST, format!("/sales/{sale}/stock"), json!({ "item": ITEM, "quantity": 1 }))
            .await?;
        let page =
            send("orders", Method::GET, format!("/sales/{sale}/orders?state=reserved&limit=1"), Value::Null)
                .await?;
        if let Some(number) = page["orders"][0]["number"].as_str() {
            send("payment", Method::POST, format!("/orders/{number}/payment"), Value::Null).await?;
        }
        send("figures", Method::GET, "/operator/figures".to_owned(), Value::Null).await?;
        send("audit", Method::GET, format!("/sales/{sale}/audit"), Value::Null).await?;
    }
    Ok(slowest)
}
