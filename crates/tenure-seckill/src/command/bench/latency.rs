//! The latency of orders in a burst, and their CPU time.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::sleep;

use super::Stores;
use super::cpu::CpuTimes;
use super::node::{ITEM, Node, PLENTY};
use super::steady::ORDERS_PER_SECOND;
use super::traffic::{median, open_loop};
use crate::Result;

pub(super) const CPU_DURATION: Duration = Duration::from_secs(10);
const BURST_BUYERS: u32 = 1000;
const BURST_DURATION: Duration = Duration::from_millis(200);
const BURSTS: usize = 5;

/// Measures the CPU time of each component per accepted order, at the steady rate and with no other load.
pub(super) async fn cpu_per_order(stores: &Stores, node: &Node, duration: Duration) -> Result<Value> {
    let buyers = node.buyers(&node.create_sale(stores, PLENTY).await?, ITEM);
    let degraded_before = node.degraded_orders().await;
    let cpu = CpuTimes::now(node.process_id());
    let orders = open_loop(ORDERS_PER_SECOND.into(), duration, |buyer| buyers.clone().order(buyer)).await?;
    // A rejection is cheap, so counting it as an order would flatter the result.
    let cpu_us = cpu.per_request(orders.successes() as f64);
    Ok(json!({
        "cpu_us": cpu_us,
        "accepted": orders.successes(),
        "not_accepted": orders.failures(),
        "degraded": node.degraded_orders().await - degraded_before,
    }))
}

/// Measures several bursts in which every buyer wins.
pub(super) async fn burst(stores: &Stores, node: &Node) -> Result<Value> {
    let per_second = f64::from(BURST_BUYERS) / BURST_DURATION.as_secs_f64();
    let mut p99s = Vec::new();
    let mut not_accepted = 0;
    for _ in 0..BURSTS {
        let buyers = node.buyers(&node.create_sale(stores, BURST_BUYERS).await?, ITEM);
        let orders = open_loop(per_second, BURST_DURATION, |buyer| buyers.clone().order(buyer)).await?;
        p99s.push(orders.latency_us(990) as f64);
        not_accepted += orders.failures();
        // The releases of this burst's locks must not delay the next one.
        sleep(Duration::from_millis(500)).await;
    }
    Ok(json!({ "p99_us": median(p99s.clone()), "each_p99_us": p99s, "not_accepted": not_accepted }))
}
