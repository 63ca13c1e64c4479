//! Finds the highest rate of the peak's load at which orders meet the latency goal, and the rate at saturation.
//!
//! A saturated node's latency measures only its backlog, so one fixed rate cannot describe every machine.

use std::time::Duration;

use serde_json::{Value, json};
use tenure_seckill::database::Guard;

use super::mixed::Mix;
use super::steady::{ORDERS_PER_SECOND, Steady};
use super::traffic::median;
use super::{ROUNDS, Stores};
use crate::Result;

pub(super) const DURATION: Duration = Duration::from_secs(8);
const P99_GOAL_US: f64 = 28_000.0;
/// The resolution of the search, in requests per second.
const STEP: u32 = 10_000;
/// A node is saturated if it answers less than this share of the offered rate.
const SATURATED_BELOW: f64 = 0.95;

/// The search for saturation begins at the rate of `peak`.
pub(super) async fn measure(stores: &Stores, peak: Steady<'_>, guard: Guard) -> Result<Value> {
    let run = async |rate: u32| {
        let mix = Mix { rejections_per_second: rate - ORDERS_PER_SECOND, ..peak.mix };
        let figures = Steady { mix, ..peak }.run(stores, guard).await?.figures;
        stores.remove_sales().await?;
        Ok(figures)
    };
    search(peak.mix.rejections_per_second + ORDERS_PER_SECOND, run).await
}

/// `run` offers a rate once, and returns the figures of [`Steady::run`].
async fn search(first_rate: u32, run: impl AsyncFn(u32) -> Result<Value>) -> Result<Value> {
    let mut rate = first_rate;
    while number(&run(rate).await?, "answered_per_second") >= f64::from(rate) * SATURATED_BELOW {
        // A backlog delays the orders too, so a much higher rate would leave fewer of them in each second.
        rate += rate / 4;
    }
    let saturation = Trial::at(rate, &run).await?;

    let mut trials = Vec::new();
    let mut passing_steps = 0_u32;
    let mut failing_steps = rate.div_ceil(STEP);
    while failing_steps - passing_steps > 1 {
        let steps = passing_steps.midpoint(failing_steps);
        let trial = Trial::at(steps * STEP, &run).await?;
        if trial.meets_goal() {
            passing_steps = steps;
        } else {
            failing_steps = steps;
        }
        trials.push(trial);
    }
    Ok(json!({
        "p99_goal_us": P99_GOAL_US,
        "within_goal": trials.iter().rfind(|trial| trial.meets_goal()).map(Trial::figures),
        "saturation": saturation.figures(),
        "trials": trials.iter().map(Trial::figures).collect::<Value>(),
    }))
}

/// The runs at one offered rate.
struct Trial {
    rate: u32,
    runs: Vec<Value>,
}

impl Trial {
    async fn at(rate: u32, run: &impl AsyncFn(u32) -> Result<Value>) -> Result<Trial> {
        tracing::info!(requests_per_second = rate, "measuring");
        let mut runs = Vec::new();
        for _ in 0..ROUNDS {
            runs.push(run(rate).await?);
        }
        Ok(Trial { rate, runs })
    }

    fn median(&self, figure: &str) -> f64 {
        median(self.runs.iter().map(|run| number(run, figure)).collect())
    }

    /// A node could otherwise meet the goal by rejecting orders, or by skipping their locks.
    fn meets_goal(&self) -> bool {
        let is_complete =
            |run: &Value| run["not_accepted"] == 0 && run["degraded"] == 0 && run["audit"]["sound"] == true;
        self.runs.iter().all(is_complete) && self.median("p99_us") <= P99_GOAL_US
    }

    fn figures(&self) -> Value {
        json!({
            "offered_per_second": self.rate,
            "answered_per_second": self.median("answered_per_second"),
            "p99_us": self.median("p99_us"),
            "runs": self.runs,
        })
    }
}

fn number(figures: &Value, name: &str) -> f64 {
    figures[name].as_f64().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// The figures of a node that saturates at 130,000 requests per second.
    fn figures(rate: u32, p99_us: u32) -> Value {
        json!({
            "answered_per_second": rate.min(130_000),
            "p99_us": p99_us,
            "not_accepted": 0,
            "degraded": 0,
            "audit": { "sound": true },
        })
    }

    #[tokio::test]
    async fn the_result_depends_neither_on_the_first_rate_nor_on_one_outlier() {
        for first_rate in [ORDERS_PER_SECOND, 100_000, 1_000_000] {
            for outlier_us in [1, 900_000] {
                let runs = Cell::new(0_usize);
                let run = async |rate| {
                    runs.set(runs.get() + 1);
                    Ok(figures(
                        rate,
                        if runs.get().is_multiple_of(ROUNDS) { outlier_us } else { rate * 2 / 5 },
                    ))
                };
                let found = search(first_rate, run).await.unwrap();
                assert_eq!(found["within_goal"]["offered_per_second"], 70_000, "{found}");
                assert_eq!(found["saturation"]["answered_per_second"], 130_000.0, "{found}");
            }
        }
    }

    #[tokio::test]
    async fn a_fast_run_with_a_fault_does_not_meet_the_goal() {
        for (name, fault) in
            [("not_accepted", json!(1)), ("degraded", json!(1)), ("audit", json!({ "sound": false }))]
        {
            let run = async |rate| {
                let mut figures = figures(rate, 1000);
                figures[name] = fault.clone();
                Ok(figures)
            };
            assert_eq!(search(100_000, run).await.unwrap()["within_goal"], Value::Null, "{name}");
        }
    }
}
