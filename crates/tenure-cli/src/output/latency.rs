//! A histogram of latencies, for `doctor`, `bench` and `torture`.

use std::time::Duration;

use hdrhistogram::Histogram;

/// The histogram is allocated for latencies of up to ten minutes, so that recording them allocates nothing.
const PREALLOCATED_NANOS: u64 = 600_000_000_000;

/// Latencies in nanoseconds, with a precision of 1%.
pub(crate) struct Latencies(pub(crate) Histogram<u64>);

impl Default for Latencies {
    fn default() -> Latencies {
        let mut histogram = Histogram::new_with_max(PREALLOCATED_NANOS, 2)
            .unwrap_or_else(|_| unreachable!("a precision of two digits is valid"));
        histogram.auto(true);
        Latencies(histogram)
    }
}

impl Latencies {
    /// The histogram resizes itself. A value beyond its bounds is dropped.
    pub(crate) fn record(&mut self, time: Duration) {
        let _ = self.0.record(u64::try_from(time.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Returns a quantile in milliseconds.
    #[cfg(lab)]
    pub(crate) fn quantile(&self, quantile: f64) -> f64 {
        self.0.value_at_quantile(quantile) as f64 / 1e6
    }

    /// Returns the p50, the p99 and the maximum.
    pub(crate) fn quantiles(&self) -> [Duration; 3] {
        [0.5, 0.99, 1.0].map(|quantile| Duration::from_nanos(self.0.value_at_quantile(quantile)))
    }
}

#[cfg(lab)]
pub(crate) fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
