//! The latency of orders: at a steady rate, in a burst, and the floor that the stores set.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tenure::unpoisoned::Mutex;
use tenure_measure::plot::{BLUE, GREEN, ORANGE};
use tokio::time::sleep;

use super::cpu::CpuTimes;
use super::node::{ITEM, Node, PLENTY};
use super::traffic::{Samples, median, open_loop};
use super::{Stores, rejections, wrk};
use crate::Result;
use crate::command::plot;

/// The share of 100,000 requests per second that the cache lets through.
const ORDERS_PER_SECOND: f64 = 700.0;
const REJECTIONS_PER_SECOND: f64 = 10_000.0;
const STEADY_DURATION: Duration = Duration::from_secs(30);
const CPU_DURATION: Duration = Duration::from_secs(10);
const BURST_BUYERS: u32 = 1000;
const BURST_DURATION: Duration = Duration::from_millis(200);
const BURSTS: usize = 5;

/// Measures orders at a steady rate while `wrk` asks for a sold-out item of the same sale, and then the floor.
pub(super) async fn steady(
    stores: &Stores,
    node: &Node,
    lock: Option<&str>,
    plot: Option<&Path>,
) -> Result<Value> {
    let sale = node.create_sale(stores, PLENTY).await?;
    let buyers = node.buyers(&sale, ITEM);
    let degraded_before = node.degraded_orders().await;
    let background = async {
        if !wrk::is_installed() {
            return Ok(0.0);
        }
        let mut wrk = rejections::sold_out_orders(node, &sale, STEADY_DURATION);
        wrk.per_second = REJECTIONS_PER_SECOND;
        Ok(wrk.run().await?.per_second)
    };
    let orders = open_loop(ORDERS_PER_SECOND, STEADY_DURATION, |buyer| buyers.clone().order(buyer));
    let (orders, rejections_per_second) = tokio::try_join!(orders, background)?;
    let degraded = node.degraded_orders().await - degraded_before;
    let floor = floor(stores, lock).await?;
    if let Some(file) = plot {
        let title = format!(
            "Latency in ms at {ORDERS_PER_SECOND} orders and {rejections_per_second:.0} sold-out requests per second"
        );
        let lines = vec![
            plot::line("orders, p99", ORANGE, orders.latency_ms_by_second(990)),
            plot::line("orders, p50", GREEN, orders.latency_ms_by_second(500)),
            plot::line("floor, p99", BLUE, floor.latency_ms_by_second(990)),
        ];
        plot::write(file, &[plot::chart(&title, lines)])?;
    }
    Ok(json!({
        "orders_per_second": ORDERS_PER_SECOND,
        "sold_out_per_second": rejections_per_second,
        "p50_us": orders.latency_us(500),
        "p99_us": orders.latency_us(990),
        "p999_us": orders.latency_us(999),
        "not_accepted": orders.failures(),
        "degraded": degraded,
        "floor_p50_us": floor.latency_us(500),
        "floor_p99_us": floor.latency_us(990),
        "floor_failures": floor.failures(),
    }))
}

/// Measures one write to the lock store followed by one commit, at the rate of the orders and with no other load.
async fn floor(stores: &Stores, lock: Option<&str>) -> Result<Samples> {
    let sale = stores.new_sale_id();
    let tenure = match lock {
        Some(url) => Some(tenure::connect(url).await?),
        None => None,
    };
    // The locks are held until the end, because a release would be a second write.
    let leases = Arc::new(Mutex::new(Vec::new()));
    let samples = open_loop(ORDERS_PER_SECOND, STEADY_DURATION, |number| {
        let lock = tenure.as_ref().map(|tenure| tenure.mutex(format!("seckill/{sale}/{number}")));
        let leases = leases.clone();
        let commit = stores.database.clone().commit_one_row(sale.clone());
        async move {
            if let Some(lock) = lock {
                let Ok(lease) = lock.ttl(STEADY_DURATION * 4).acquire_within(STEADY_DURATION).await else {
                    return false;
                };
                leases.lock().push(lease);
            }
            commit.await
        }
    })
    .await?;
    drop(leases);
    if let Some(tenure) = tenure {
        // A lock that is not released in time expires by itself.
        let _ = tenure.close().await;
    }
    Ok(samples)
}

/// Measures the CPU time of each component per accepted order, at the steady rate and with no other load.
pub(super) async fn cpu_per_order(stores: &Stores, node: &Node) -> Result<Value> {
    let buyers = node.buyers(&node.create_sale(stores, PLENTY).await?, ITEM);
    let cpu = CpuTimes::now(node.process_id());
    let orders = open_loop(ORDERS_PER_SECOND, CPU_DURATION, |buyer| buyers.clone().order(buyer)).await?;
    Ok(json!(cpu.per_request(orders.0.len() as f64)))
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
