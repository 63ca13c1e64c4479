//! Virtual time, and clocks that drift against it.

use std::sync::Arc;

use tenure::engine::{Clock, Moment};
use tokio::time::Instant;

/// Runs a future on a new runtime, whose clock advances only when every task is waiting.
pub fn on_a_paused_clock<T>(run: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap_or_else(|error| panic!("failed to create a runtime: {error}")).block_on(run)
}

/// The runtime's clock, or one that is a little fast or slow.
#[derive(Debug)]
pub struct SimClock {
    start: Instant,
    rate: u64,
}

impl Clock for SimClock {
    fn now(&self) -> Moment {
        // The clock starts above zero, so that subtracting a duration from an early moment does not saturate.
        let elapsed = u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX);
        Moment::from_nanos(10_000_000_000 + elapsed / 1000 * self.rate)
    }
}

impl SimClock {
    /// Creates a clock that runs at `rate` thousandths of the speed of the runtime's clock.
    pub fn new(rate: u64) -> Arc<SimClock> {
        Arc::new(SimClock { start: Instant::now(), rate })
    }
}
