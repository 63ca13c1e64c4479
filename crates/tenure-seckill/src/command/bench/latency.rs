//! The latency of orders: at a steady rate, in a burst, on a new node, and the floor that the stores set.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use tenure::unpoisoned::Mutex;
use tenure_measure::plot::{BLUE, GREEN, LineChart, ORANGE};
use tenure_seckill::books::Guard;
use tokio::time::sleep;

use super::cpu::CpuTimes;
use super::node::{ITEM, Node, PLENTY, guard_name};
use super::traffic::{Samples, median, open_loop};
use super::{Stores, rejections, wrk};
use crate::Result;
use crate::command::plot;

/// The share of 100,000 requests per second that the cache lets through.
const ORDERS_PER_SECOND: f64 = 700.0;
pub(super) const STEADY_DURATION: Duration = Duration::from_secs(30);
pub(super) const CPU_DURATION: Duration = Duration::from_secs(10);
const BURST_BUYERS: u32 = 1000;
const BURST_DURATION: Duration = Duration::from_millis(200);
const BURSTS: usize = 5;
const COLD_REQUESTS_PER_SECOND: f64 = 5000.0;
/// The units are gone after a fifth of this time. The losers keep coming while the winners wait for their orders.
const COLD_DURATION: Duration = Duration::from_secs(1);

/// The settings of the measurement at a steady rate.
pub(super) struct Steady<'a> {
    pub(super) lock: Option<&'a str>,
    pub(super) guards: &'a [Guard],
    pub(super) rejections_per_second: u32,
    pub(super) duration: Duration,
    pub(super) plot: Option<&'a Path>,
}

struct SteadyRun {
    guard: Guard,
    orders: Samples,
    rejections_per_second: f64,
    degraded: u64,
    unexpected: BTreeMap<String, u64>,
}

impl Steady<'_> {
    /// Measures each guard on a node of its own, and then the floor. Returns the figures by the name of the guard.
    pub(super) async fn measure(&self, stores: &Stores) -> Result<Value> {
        let mut runs = Vec::new();
        for guard in self.guards {
            runs.push(self.run(stores, *guard).await?);
            stores.remove_sales().await?;
        }
        let floor = floor(stores, self.lock, self.duration).await?;
        if let Some(file) = self.plot {
            plot::write(file, &runs.iter().map(|run| run.chart(&floor)).collect::<Vec<_>>())?;
        }
        Ok(runs.iter().map(|run| (guard_name(run.guard), self.figures(run, &floor))).collect())
    }

    /// Sends orders at a steady rate while `wrk` asks for a sold-out item of the same sale.
    async fn run(&self, stores: &Stores, guard: Guard) -> Result<SteadyRun> {
        let node = Node::start(stores, self.lock, &["--guard", &guard_name(guard)]).await?;
        let sale = node.create_sale(stores, PLENTY).await?;
        let buyers = node.buyers(&sale, ITEM);
        let degraded_before = node.degraded_orders().await;
        let outcomes_before = node.outcomes().await;
        // Preparing `wrk` blocks the generator's only thread, so it must be done before the first order is due.
        let wrk = (self.rejections_per_second > 0 && wrk::is_installed())
            .then(|| rejections::sold_out_orders(&node, &sale, self.duration));
        let background = async {
            let Some(mut wrk) = wrk else { return Ok(0.0) };
            wrk.per_second = self.rejections_per_second.into();
            Ok(wrk.run().await?.per_second)
        };
        let orders = open_loop(ORDERS_PER_SECOND, self.duration, |buyer| buyers.clone().order(buyer));
        let (rejections_per_second, orders) = tokio::try_join!(background, orders)?;
        Ok(SteadyRun {
            guard,
            orders,
            rejections_per_second,
            degraded: node.degraded_orders().await - degraded_before,
            unexpected: node.unexpected_outcomes(&outcomes_before, &["accepted", "sold-out"]).await,
        })
    }

    fn figures(&self, run: &SteadyRun, floor: &Samples) -> Value {
        json!({
            "orders_per_second": ORDERS_PER_SECOND,
            "sold_out_offered_per_second": self.rejections_per_second,
            "sold_out_per_second": run.rejections_per_second,
            "p50_us": run.orders.latency_us(500),
            "p99_us": run.orders.latency_us(990),
            "p999_us": run.orders.latency_us(999),
            "send_delay_p99_us": run.orders.send_delay_p99_us(),
            "not_accepted": run.orders.failures(),
            "unexpected_outcomes": run.unexpected,
            "degraded": run.degraded,
            "floor_p50_us": floor.latency_us(500),
            "floor_p99_us": floor.latency_us(990),
            "floor_failures": floor.failures(),
        })
    }
}

impl SteadyRun {
    fn chart(&self, floor: &Samples) -> LineChart {
        let title = format!(
            "Latency in ms at {ORDERS_PER_SECOND} orders and {:.0} sold-out requests per second, --guard {}",
            self.rejections_per_second,
            guard_name(self.guard)
        );
        let lines = vec![
            plot::line("orders, p99", ORANGE, self.orders.latency_ms_by_second(990)),
            plot::line("orders, p50", GREEN, self.orders.latency_ms_by_second(500)),
            plot::line("floor, p99", BLUE, floor.latency_ms_by_second(990)),
        ];
        plot::chart(&title, lines)
    }
}

/// Measures one write to the lock store followed by one commit, at the rate of the orders and with no other load.
async fn floor(stores: &Stores, lock: Option<&str>, duration: Duration) -> Result<Samples> {
    let sale = stores.new_sale_id();
    let tenure = match lock {
        Some(url) => Some(tenure::connect(url).await?),
        None => None,
    };
    // The locks are held until the end, because a release would be a second write.
    let leases = Arc::new(Mutex::new(Vec::new()));
    let samples = open_loop(ORDERS_PER_SECOND, duration, |number| {
        let lock = tenure.as_ref().map(|tenure| tenure.mutex(format!("seckill/{sale}/{number}")));
        let leases = leases.clone();
        let commit = stores.database.clone().commit_one_row(sale.clone());
        async move {
            if let Some(lock) = lock {
                let Ok(lease) =
                    lock.ttl(duration + STEADY_DURATION * 3).acquire_within(STEADY_DURATION).await
                else {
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
pub(super) async fn cpu_per_order(stores: &Stores, node: &Node, duration: Duration) -> Result<Value> {
    let buyers = node.buyers(&node.create_sale(stores, PLENTY).await?, ITEM);
    let degraded_before = node.degraded_orders().await;
    let cpu = CpuTimes::now(node.process_id());
    let orders = open_loop(ORDERS_PER_SECOND, duration, |buyer| buyers.clone().order(buyer)).await?;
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
        node.open_connections().await?;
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
