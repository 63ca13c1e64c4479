//! Collects the outcomes and latencies of a load run.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use tenure_measure::plot::{BLUE, GREEN, LineChart, ORANGE, PURPLE, RED};

use crate::Result;
use crate::command::client::{NO_ANSWER, latency_histogram, micros};
use crate::command::plot;

/// The outcome of a request that was not sent because too many were in flight.
pub(super) const NOT_SENT: &str = "not-sent";

/// The kinds of answers in the plot, with their colors.
const KINDS: [(&str, &str); 5] = [
    ("accepted", GREEN),
    ("sold out", BLUE),
    ("rejected", PURPLE),
    ("told to retry", ORANGE),
    ("no answer", RED),
];

fn kind_of(outcome: &str) -> usize {
    match outcome {
        "accepted" => 0,
        "sold-out" => 1,
        "busy" | "overloaded" | "unavailable" | NOT_SENT => 3,
        NO_ANSWER => 4,
        _ => 2,
    }
}

pub(super) struct Tally {
    pub(super) start: Instant,
    /// The final outcome of each request.
    pub(super) outcomes: BTreeMap<String, u64>,
    /// The reason for each retry.
    pub(super) retries: BTreeMap<String, u64>,
    pub(super) cancellations: u64,
    /// The buyers who would win if all were served in the order in which they were sent, and who have no order yet.
    pub(super) early_buyers_without_order: BTreeSet<u32>,
    pub(super) early_buyers: u64,
    /// The buyers who got an order.
    pub(super) winners: BTreeSet<u32>,
    seconds: Vec<Second>,
}

struct Second {
    answers: [u64; KINDS.len()],
    /// The latencies of the accepted orders, in microseconds from when their requests were due.
    latencies: Histogram<u64>,
}

impl Tally {
    pub(super) fn new() -> Tally {
        Tally {
            start: Instant::now(),
            outcomes: BTreeMap::new(),
            retries: BTreeMap::new(),
            cancellations: 0,
            early_buyers_without_order: BTreeSet::new(),
            early_buyers: 0,
            winners: BTreeSet::new(),
            seconds: Vec::new(),
        }
    }

    pub(super) fn add_early_buyer(&mut self, buyer: u32) {
        self.early_buyers += 1;
        self.early_buyers_without_order.insert(buyer);
    }

    pub(super) fn count_retry(&mut self, outcome: &str) {
        *self.retries.entry(outcome.to_owned()).or_default() += 1;
        self.current_second().answers[kind_of(outcome)] += 1;
    }

    pub(super) fn count_final(&mut self, outcome: &str) {
        *self.outcomes.entry(outcome.to_owned()).or_default() += 1;
        self.current_second().answers[kind_of(outcome)] += 1;
    }

    /// Counts an answer that names a buyer's order, and returns whether it is the first.
    pub(super) fn count_order(&mut self, buyer: u32, latency: Duration) -> bool {
        self.early_buyers_without_order.remove(&buyer);
        // The histogram grows as needed, so recording cannot fail.
        let _ = self.current_second().latencies.record(micros(latency));
        self.winners.insert(buyer)
    }

    fn current_second(&mut self) -> &mut Second {
        let second = usize::try_from(self.start.elapsed().as_secs()).unwrap_or(usize::MAX);
        while self.seconds.len() <= second {
            self.seconds.push(Second { answers: Default::default(), latencies: latency_histogram() });
        }
        &mut self.seconds[second]
    }

    pub(super) fn latencies(&self) -> Result<Histogram<u64>> {
        let mut all = latency_histogram();
        for second in &self.seconds {
            all.add(&second.latencies)?;
        }
        Ok(all)
    }

    pub(super) fn charts(&self) -> [LineChart; 2] {
        let answers = KINDS.iter().enumerate().map(|(kind, (name, color))| {
            plot::line(name, color, self.seconds.iter().map(|second| second.answers[kind] as f64))
        });
        let latencies = [("p50", GREEN, 0.5), ("p99", ORANGE, 0.99), ("maximum", RED, 1.0)].map(
            |(name, color, quantile)| {
                let millis = |second: &Second| second.latencies.value_at_quantile(quantile) as f64 / 1000.0;
                plot::line(name, color, self.seconds.iter().map(millis))
            },
        );
        [
            plot::chart("Answers per second", answers.collect()),
            plot::chart("Latency of accepted orders in milliseconds", latencies.into()),
        ]
    }
}
