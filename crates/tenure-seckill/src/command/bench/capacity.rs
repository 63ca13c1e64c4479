//! The throughput of orders on one item, and of their expiry.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;

use super::node::{ITEM, Node, PLENTY};
use super::stores::CONNECTIONS;
use super::traffic::{closed_loop, median, open_loop};
use super::{ROUNDS, Stores};
use crate::Result;

const DURATION: Duration = Duration::from_secs(3);
const BUYERS_IN_FLIGHT: usize = 512;
/// An idle reconciler begins its next round within this time.
const RECONCILER_DELAY: Duration = Duration::from_millis(500);

async fn peak(stores: &Stores, node: &Node) -> Result<f64> {
    let buyers = node.buyers(&node.create_sale(stores, PLENTY).await?, ITEM);
    closed_loop(BUYERS_IN_FLIGHT, DURATION, move |buyer| {
        let order = buyers.clone().order(buyer);
        async move { Ok(order.await) }
    })
    .await
}

/// Makes all orders of a sale overdue together. They were created much faster than they expire, so they do not run out.
async fn expiries_per_second(stores: &Stores, sale: &str) -> Result<f64> {
    stores.database.make_orders_overdue(sale).await?;
    sleep(RECONCILER_DELAY).await;
    let start = Instant::now();
    let before = stores.database.available_units(sale).await?;
    sleep(DURATION).await;
    let returned = stores.database.available_units(sale).await? - before;
    Ok(returned as f64 / start.elapsed().as_secs_f64())
}

/// Compares orders over HTTP with one transaction per order by hand, and measures their latency at half the peak.
pub(super) async fn throughput(stores: &Stores, node: &Node) -> Result<Value> {
    let mut service = Vec::new();
    let mut by_hand = Vec::new();
    for _ in 0..ROUNDS {
        service.push(peak(stores, node).await?);
        stores.remove_sales().await?;
        let sale = node.create_sale(stores, PLENTY).await?;
        let database = stores.database.clone();
        let order = move |_| database.clone().order_by_hand(sale.clone());
        by_hand.push(closed_loop(CONNECTIONS as usize, DURATION, order).await?);
        stores.remove_sales().await?;
    }
    let peak = median(service);
    let by_hand = median(by_hand);
    let sale = node.create_sale(stores, PLENTY).await?;
    let buyers = node.buyers(&sale, ITEM);
    let orders = open_loop(peak / 2.0, DURATION, |buyer| buyers.clone().order(buyer)).await?;
    let commits =
        open_loop(peak / 2.0, DURATION, |_| stores.database.clone().commit_one_row(sale.clone())).await?;
    Ok(json!({
        "peak_per_second": peak,
        "by_hand_per_second": by_hand,
        "over_by_hand": peak / by_hand,
        "p50_us": orders.latency_us(500),
        "p99_us": orders.latency_us(990),
        "p999_us": orders.latency_us(999),
        "commit_p99_us": commits.latency_us(990),
        "p99_over_commit": orders.latency_us(990) as f64 / commits.latency_us(990) as f64,
        "expired_per_second": expiries_per_second(stores, &sale).await?,
    }))
}
