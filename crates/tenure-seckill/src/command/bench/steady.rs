//! Orders at a steady rate among sold-out requests, and the floor that the stores set.
//!
//! The load begins at the opening of a new node's first sale. Nothing is warmed up for it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::num::NonZeroU32;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use serde_json::{Value, json};
use tenure::internals::unpoisoned::Mutex;
use tenure_measure::cpu::named_threads_seconds;
use tenure_measure::plot::{BLUE, GREEN, LineChart, ORANGE};
use tenure_seckill::database::Guard;
use tokio::time::sleep;

use super::Stores;
use super::cpu::CpuTimes;
use super::mixed::{Answers, Generator, Mix};
use super::node::{Node, PLENTY, guard_name};
use super::traffic::{Samples, open_loop};
use crate::Result;
use crate::command::plot;
use crate::command::threads::HTTP_THREAD;

/// The share of 100,000 requests per second that the cache lets through.
pub(super) const ORDERS_PER_SECOND: u32 = 700;
pub(super) const DURATION: Duration = Duration::from_secs(30);
/// The orders of this first period are the winners of a real sale.
const OPENING: Duration = Duration::from_millis(100);
/// The intervals of the dashboard's script.
const FIGURES_INTERVAL: Duration = Duration::from_secs(1);
const AUDIT_INTERVAL: Duration = Duration::from_secs(30);

/// The settings of the measurement.
pub(super) struct Steady<'a> {
    pub(super) lock: Option<&'a str>,
    pub(super) guards: &'a [Guard],
    pub(super) per_buyer: Option<NonZeroU32>,
    pub(super) mix: Mix,
    pub(super) has_dashboard: bool,
    pub(super) duration: Duration,
    pub(super) plot: Option<&'a Path>,
}

pub(super) struct SteadyRun {
    guard: Guard,
    answers: Answers,
    pub(super) figures: Value,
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
        let with_floor = |SteadyRun { guard, mut figures, .. }| {
            figures["floor_p50_us"] = floor.latency_us(500).into();
            figures["floor_p99_us"] = floor.latency_us(990).into();
            figures["floor_failures"] = floor.failures().into();
            (guard_name(guard), figures)
        };
        Ok(runs.into_iter().map(with_floor).collect())
    }

    /// Applies the load once, to a new node.
    pub(super) async fn run(&self, stores: &Stores, guard: Guard) -> Result<SteadyRun> {
        let guard_option = format!("--guard={}", guard_name(guard));
        let limit = self.per_buyer.map(|rate| format!("--per-buyer={rate}"));
        let arguments: Vec<&str> = limit.as_deref().into_iter().chain([&*guard_option]).collect();
        let node = Node::start_cold(stores, self.lock, &arguments).await?;
        let sale = stores.new_sale_id();
        let generator = Generator::prepare(&node, &sale, self.mix, self.duration).await?;
        node.announce_sale_and_await_opening(&sale, PLENTY).await?;
        let cpu = CpuTimes::now(node.process_id());
        let http_seconds = || named_threads_seconds(node.process_id(), HTTP_THREAD);
        let http_seconds_before = http_seconds();
        let answers = tokio::select! {
            answers = generator.run() => answers?,
            Err(error) = watch_dashboard(&node, &sale), if self.has_dashboard => return Err(error),
        };
        let Answers { orders, rejections, elapsed } = &answers;
        let answered = (orders.0.len() as u64 + rejections.len()) as f64;
        let cpu_us = cpu.per_request(answered);
        let figures = json!({
            "protocol": self.mix.protocol(),
            "with_dashboard": self.has_dashboard,
            "orders_per_second": f64::from(self.mix.orders_per_second),
            "sold_out_offered_per_second": self.mix.rejections_per_second,
            "sold_out_per_second": answers.rejections_per_second(),
            "answered_per_second": answered / elapsed.as_secs_f64(),
            "p50_us": orders.latency_us(500),
            "p99_us": orders.latency_us(990),
            "p999_us": orders.latency_us(999),
            "slowest_at_opening_us": orders.slowest_us_within(OPENING),
            "sold_out_p50_us": rejections.value_at_quantile(0.5),
            "sold_out_p99_us": rejections.value_at_quantile(0.99),
            "send_delay_p99_us": orders.send_delay_p99_us(),
            "cpu_us_per_request": cpu_us,
            "http_cpu_us_per_request": (http_seconds() - http_seconds_before) * 1e6 / answered,
            "accepted": orders.successes(),
            "not_accepted": orders.failures(),
            "unexpected_outcomes": node.unexpected_outcomes(&BTreeMap::new(), &["accepted", "sold-out"]).await,
            "degraded": node.degraded_orders().await,
            "audit": audit(&node, &sale).await?,
        });
        Ok(SteadyRun { guard, answers, figures })
    }
}

impl SteadyRun {
    fn chart(&self, floor: &Samples) -> LineChart {
        let title = format!(
            "Latency in ms at {ORDERS_PER_SECOND} orders and {:.0} sold-out requests per second, --guard {}",
            self.answers.rejections_per_second(),
            guard_name(self.guard)
        );
        let orders = &self.answers.orders;
        let lines = vec![
            plot::line("orders, p99", ORANGE, orders.latency_ms_by_second(990)),
            plot::line("orders, p50", GREEN, orders.latency_ms_by_second(500)),
            plot::line("floor, p99", BLUE, floor.latency_ms_by_second(990)),
        ];
        plot::chart(&title, lines)
    }
}

/// Sends the requests of an open dashboard. Returns only if one fails.
async fn watch_dashboard(node: &Node, sale: &str) -> Result<(Infallible, Infallible)> {
    tokio::try_join!(poll_figures(node), audit_regularly(node, sale))
}

async fn poll_figures(node: &Node) -> Result<Infallible> {
    loop {
        node.shop.as_operator(Method::GET, "/operator/figures", "", &Value::Null).await?;
        sleep(FIGURES_INTERVAL).await;
    }
}

/// The first audit falls into the middle of a run, when it has orders to read.
async fn audit_regularly(node: &Node, sale: &str) -> Result<Infallible> {
    loop {
        sleep(AUDIT_INTERVAL / 2).await;
        audit(node, sale).await?;
        sleep(AUDIT_INTERVAL / 2).await;
    }
}

async fn audit(node: &Node, sale: &str) -> Result<Value> {
    node.shop.as_operator(Method::GET, &format!("/sales/{sale}/audit"), "", &Value::Null).await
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
    let samples = open_loop(ORDERS_PER_SECOND.into(), duration, |number| {
        let lock = tenure.as_ref().map(|tenure| tenure.mutex(format!("seckill/{sale}/{number}")));
        let leases = leases.clone();
        let commit = stores.database.clone().commit_one_row(sale.clone());
        async move {
            if let Some(lock) = lock {
                let Ok(lease) = lock.ttl(duration + DURATION * 3).acquire_within(DURATION).await else {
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
