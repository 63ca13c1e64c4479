//! The other requests that come in crowds, each compared with a sold-out rejection on the same node.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use serde_json::{Value, json};
use tenure_seckill::now_ms;

use super::cpu::CpuTimes;
use super::node::{ITEM, Node, SOLD_OUT_ITEM};
use super::rejections::{LATE_BUYERS, sold_out_orders};
use super::traffic::median;
use super::wrk::Wrk;
use super::{ROUNDS, Stores};
use crate::Result;

const DAY_MS: i64 = 86_400_000;

/// One kind of request, with the answer that it must get.
struct Crowd {
    name: &'static str,
    wrk: Wrk,
    status: StatusCode,
    /// The members that the answer's body must have.
    answer: Value,
    rates: Vec<f64>,
    cpu_us_by_component: BTreeMap<&'static str, Vec<f64>>,
}

/// Saturates the node with each crowd in turn, for several rounds, and reports the medians.
pub(super) async fn measure(stores: &Stores, node: &Node, duration: Duration) -> Result<Value> {
    let mut crowds = prepare(stores, node, duration).await?;
    for _ in 0..ROUNDS {
        for crowd in &mut crowds {
            crowd.run_round(node).await.map_err(|error| format!("{}: {error}", crowd.name))?;
        }
    }
    let [sold_out, ..] = &crowds;
    Ok(crowds.iter().map(|crowd| (crowd.name, crowd.figures(sold_out))).collect())
}

/// Creates an open sale with one unit left, and an upcoming sale. The first crowd is the baseline.
async fn prepare(stores: &Stores, node: &Node, duration: Duration) -> Result<[Crowd; 4]> {
    let stock = json!([{ "item": ITEM, "quantity": 1 }, { "item": SOLD_OUT_ITEM, "quantity": 0 }]);
    let open = stores.new_sale_id();
    node.shop.create_sale(&open, 2, stock.clone()).await?;
    let upcoming = stores.new_sale_id();
    let opens_at = now_ms() + DAY_MS;
    node.shop.create_sale_opening_at(&upcoming, opens_at, 2, stock).await?;
    let mut two_units = Wrk::orders(node, &open, ITEM, LATE_BUYERS, duration);
    two_units.body = json!([{ "item": ITEM, "quantity": 2 }]).to_string();
    Ok([
        Crowd::new(
            "sold_out",
            sold_out_orders(node, &open, duration),
            StatusCode::CONFLICT,
            json!({ "code": "sold-out", "left": 0 }),
        ),
        Crowd::new(
            "before_opening",
            Wrk::orders(node, &upcoming, ITEM, LATE_BUYERS, duration),
            StatusCode::FORBIDDEN,
            json!({ "code": "closed", "opens_at": opens_at }),
        ),
        Crowd::new(
            "more_than_left",
            two_units,
            StatusCode::CONFLICT,
            json!({ "code": "sold-out", "left": 1 }),
        ),
        Crowd::new(
            "stock",
            Wrk::anonymous_reads(node, &format!("/sales/{open}/stock"), duration),
            StatusCode::OK,
            json!({ ITEM: 1, SOLD_OUT_ITEM: 0 }),
        ),
    ])
}

impl Crowd {
    fn new(name: &'static str, wrk: Wrk, status: StatusCode, answer: Value) -> Crowd {
        Crowd { name, wrk, status, answer, rates: Vec::new(), cpu_us_by_component: BTreeMap::new() }
    }

    /// Fails on any wrong answer, because an error may be cheaper than the right answer.
    async fn run_round(&mut self, node: &Node) -> Result<()> {
        let outcomes_before = node.outcomes().await;
        let cpu = CpuTimes::now(node.process_id());
        let throughput = self.wrk.clone().run().await?;
        for (component, cpu_us) in cpu.per_request(throughput.requests) {
            self.cpu_us_by_component.entry(component).or_default().push(cpu_us);
        }
        self.rates.push(throughput.per_second);

        let sample = self.wrk.sample().await?;
        let mut members = self.answer.as_object().into_iter().flatten();
        if sample.status != self.status || members.any(|(name, value)| sample.body[name] != *value) {
            let Crowd { status, answer, .. } = self;
            return Err(format!(
                "the answer must be {status} {answer}, but is {} {}",
                sample.status, sample.body
            )
            .into());
        }
        if let Some(code) = self.answer["code"].as_str() {
            let mut unexpected = node.unexpected_outcomes(&outcomes_before, &[code]).await;
            // The requests that the previous crowd left in flight may end in this round.
            unexpected.retain(|outcome, count| {
                !matches!(outcome.as_str(), "sold-out" | "closed") || *count > self.wrk.connections as u64
            });
            if !unexpected.is_empty() {
                return Err(format!("all outcomes must be {code}, but there were also {unexpected:?}").into());
            }
        } else if throughput.successes_per_second < throughput.per_second {
            return Err("some requests were answered with an error".into());
        }
        Ok(())
    }

    fn rate(&self) -> f64 {
        median(self.rates.clone())
    }

    fn cpu_us(&self) -> BTreeMap<&'static str, f64> {
        self.cpu_us_by_component
            .iter()
            .map(|(component, rounds)| (*component, median(rounds.clone())))
            .collect()
    }

    fn figures(&self, sold_out: &Crowd) -> Value {
        let node_cpu_us = |crowd: &Crowd| crowd.cpu_us().get("seckill").copied();
        json!({
            "per_second": self.rate(),
            "rate_over_sold_out": self.rate() / sold_out.rate(),
            "cpu_us": self.cpu_us(),
            "cpu_over_sold_out": node_cpu_us(self).zip(node_cpu_us(sold_out)).map(|(own, base)| own / base),
        })
    }
}
