//! Generates load in a closed or an open loop, and summarizes its latencies.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::sleep_until;

use crate::Result;
use crate::command::client::micros;

/// Tokio rounds each deadline up to a millisecond, which would count as the service's latency. So an open loop sets its
/// timer this much earlier.
pub(super) const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// Repeats `work` in concurrent tasks, each time with a new number. Returns its successes per second.
pub(super) async fn closed_loop<F>(
    tasks: usize,
    duration: Duration,
    work: impl Fn(u32) -> F + Clone + Send + 'static,
) -> Result<f64>
where
    F: Future<Output = Result<bool>> + Send,
{
    let next_number = Arc::new(AtomicU32::new(0));
    let start = Instant::now();
    let mut running = JoinSet::new();
    for _ in 0..tasks {
        let next_number = next_number.clone();
        let work = work.clone();
        running.spawn(async move {
            let mut successes = 0;
            while start.elapsed() < duration {
                successes += u32::from(work(next_number.fetch_add(1, Ordering::Relaxed)).await?);
            }
            Result::Ok(successes)
        });
    }
    let mut successes = 0;
    while let Some(result) = running.join_next().await {
        successes += result??;
    }
    Ok(f64::from(successes) / start.elapsed().as_secs_f64())
}

/// One request of an open loop.
pub(super) struct Sample {
    /// The scheduled time, from the start of the loop.
    pub(super) due: Duration,
    /// The time to the answer from `due`, or from the start of the request if that was earlier.
    pub(super) latency: Duration,
    /// The part of the latency for which the request waited in the generator.
    pub(super) send_delay: Duration,
    pub(super) succeeded: bool,
}

pub(super) struct Samples(pub(super) Vec<Sample>);

/// Starts `work` at a fixed rate, whether or not earlier calls have finished.
pub(super) async fn open_loop<F>(
    per_second: f64,
    duration: Duration,
    work: impl Fn(u32) -> F,
) -> Result<Samples>
where
    F: Future<Output = bool> + Send + 'static,
{
    let start = Instant::now();
    let mut running = JoinSet::new();
    let mut samples = Vec::new();
    for number in 0_u32.. {
        let due = Duration::from_secs_f64(f64::from(number) / per_second.max(1.0));
        if due >= duration {
            break;
        }
        let wake_at = due.saturating_sub(TIMER_RESOLUTION);
        if wake_at > start.elapsed() {
            sleep_until((start + wake_at).into()).await;
        }
        let work = work(number);
        running.spawn(async move {
            let sent = start.elapsed();
            let succeeded = work.await;
            let latency = start.elapsed() - due.min(sent);
            Sample { due, latency, send_delay: sent.saturating_sub(due), succeeded }
        });
        while let Some(sample) = running.try_join_next() {
            samples.push(sample?);
        }
    }
    while let Some(sample) = running.join_next().await {
        samples.push(sample?);
    }
    Ok(Samples(samples))
}

impl Samples {
    pub(super) fn failures(&self) -> usize {
        self.0.iter().filter(|sample| !sample.succeeded).count()
    }

    pub(super) fn successes(&self) -> usize {
        self.0.len() - self.failures()
    }

    /// Returns the p99 of the generator's own share of the latencies, in microseconds.
    pub(super) fn send_delay_p99_us(&self) -> u64 {
        let successes = self.0.iter().filter(|sample| sample.succeeded);
        quantile_us(successes.map(|sample| sample.send_delay).collect(), 990)
    }

    /// Returns a latency of the successful requests, in microseconds. 990 per mille is the p99.
    pub(super) fn latency_us(&self, per_mille: usize) -> u64 {
        latency_us(self.0.iter(), per_mille)
    }

    /// Returns the highest latency of the successful requests that were due in the first `period`, in microseconds.
    pub(super) fn slowest_us_within(&self, period: Duration) -> u64 {
        latency_us(self.0.iter().filter(|sample| sample.due < period), 1000)
    }

    /// Returns the latency for each second of the schedule, in milliseconds.
    pub(super) fn latency_ms_by_second(&self, per_mille: usize) -> Vec<f64> {
        let last = self.0.iter().map(|sample| sample.due.as_secs()).max().unwrap_or(0);
        let of_second =
            |second| latency_us(self.0.iter().filter(|sample| sample.due.as_secs() == second), per_mille);
        (0..=last).map(|second| of_second(second) as f64 / 1000.0).collect()
    }
}

fn latency_us<'a>(samples: impl Iterator<Item = &'a Sample>, per_mille: usize) -> u64 {
    quantile_us(samples.filter(|sample| sample.succeeded).map(|sample| sample.latency).collect(), per_mille)
}

fn quantile_us(mut times: Vec<Duration>, per_mille: usize) -> u64 {
    times.sort_unstable();
    let rank = (times.len() * per_mille).div_ceil(1000);
    times.get(rank.saturating_sub(1)).copied().map_or(0, micros)
}

pub(super) fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}
