//! Measured times, and their quantiles.

use std::time::Duration;

use hdrhistogram::Histogram;

/// In microseconds, to three digits.
pub(crate) struct Times(pub(crate) Histogram<u64>);

impl Default for Times {
    fn default() -> Times {
        Times(Histogram::new(3).unwrap_or_else(|_| unreachable!("three digits can be kept")))
    }
}

impl Times {
    /// The histogram resizes itself. A value beyond its bounds is dropped.
    pub(crate) fn record(&mut self, time: Duration) {
        let _ = self.0.record(micros(time));
    }

    /// The median, the 99th percentile, and the longest.
    pub(crate) fn quantiles(&self) -> [Duration; 3] {
        [0.5, 0.99, 1.0].map(|quantile| Duration::from_micros(self.0.value_at_quantile(quantile)))
    }
}

pub(crate) fn micros(span: Duration) -> u64 {
    u64::try_from(span.as_micros()).unwrap_or(u64::MAX)
}
