//! The latency of orders in a burst and on a new node, and their CPU time.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tenure_seckill::books::Guard;
use tokio::time::sleep;

use super::Stores;
use super::cpu::CpuTimes;
use super::node::{ITEM, Node, PLENTY, guard_name};
use super::steady::ORDERS_PER_SECOND;
use super::traffic::{median, open_loop};
use crate::Result;

pub(super) const CPU_DURATION: Duration = Duration::from_secs(10);
const BURST_BUYERS: u32 = 1000;
const BURST_DURATION: Duration = Duration::from_millis(200);
const BURSTS: usize = 5;
const COLD_REQUESTS_PER_SECOND: f64 = 5000.0;
/// The units are gone after a fifth of this time. The losers keep coming while the winners wait for their orders.
const COLD_DURATION: Duration = Duration::from_secs(1);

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

/// Measures the first winners of a node that has just started, on several new nodes.
pub(super) async fn cold(stores: &Stores, lock: Option<&str>, guard: Guard, nodes: u32) -> Result<Value> {
    let mut p99s = Vec::new();
    let mut send_delays = Vec::new();
    let mut winners = Vec::new();
    let mut unexpected = BTreeMap::<String, u64>::new();
    let mut degraded = 0;
    for _ in 0..nodes {
        // Another node creates the sale, because that request would warm up the node that is measured.
        let sale = Node::start_cold(stores, None, &[]).await?.create_sale(stores, BURST_BUYERS).await?;
        let node = Node::start_cold(stores, lock, &["--guard", &guard_name(guard)]).await?;
        node.open_connections().await;
        let buyers = node.buyers(&sale, ITEM);
        let orders =
            open_loop(COLD_REQUESTS_PER_SECOND, COLD_DURATION, |buyer| buyers.clone().order(buyer)).await?;
        p99s.push(orders.latency_us(990) as f64);
        send_delays.push(orders.send_delay_p99_us());
        winners.push(orders.successes());
        for (outcome, count) in node.unexpected_outcomes(&BTreeMap::new(), &["accepted", "sold-out"]).await {
            *unexpected.entry(outcome).or_default() += count;
        }
        degraded += node.degraded_orders().await;
        drop(node);
        stores.remove_sales().await?;
    }
    Ok(json!({
        "requests_per_second": COLD_REQUESTS_PER_SECOND,
        "p99_us": median(p99s.clone()),
        "min_p99_us": p99s.iter().copied().reduce(f64::min),
        "max_p99_us": p99s.iter().copied().reduce(f64::max),
        "each_p99_us": p99s,
        "each_send_delay_p99_us": send_delays,
        "not_accepted": winners.iter().map(|won| (BURST_BUYERS as usize).saturating_sub(*won)).sum::<usize>(),
        "unexpected_outcomes": unexpected,
        "degraded": degraded,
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
