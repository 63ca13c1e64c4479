//! A circuit breaker, which stops requests to a server that keeps failing.

use std::time::Duration;

use tenure::internals::unpoisoned::Mutex;
use tokio::time::Instant;

const FAILURES_TO_OPEN: u32 = 5;
/// While the breaker is open, one request in this interval passes as a probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct Breaker(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    consecutive_failures: u32,
    open_until: Option<Instant>,
}

impl Breaker {
    /// Whether a request may be sent now.
    pub(crate) fn allows_request(&self) -> bool {
        let mut state = self.0.lock();
        let Some(open_until) = state.open_until else { return true };
        let now = Instant::now();
        if now < open_until {
            return false;
        }
        state.open_until = Some(now + PROBE_INTERVAL);
        true
    }

    pub(crate) fn record_success(&self) {
        *self.0.lock() = State::default();
    }

    pub(crate) fn record_failure(&self) {
        let mut state = self.0.lock();
        state.consecutive_failures = state.consecutive_failures.saturating_add(1);
        if state.consecutive_failures >= FAILURES_TO_OPEN {
            state.open_until = Some(Instant::now() + PROBE_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn it_opens_after_repeated_failures_and_closes_after_a_successful_probe() {
        let breaker = Breaker::default();
        for _ in 0..FAILURES_TO_OPEN {
            assert!(breaker.allows_request());
            breaker.record_failure();
        }
        assert!(!breaker.allows_request());
        tokio::time::sleep(PROBE_INTERVAL).await;
        assert!(breaker.allows_request(), "the probe");
        assert!(!breaker.allows_request());
        breaker.record_success();
        assert!(breaker.allows_request());
    }
}
