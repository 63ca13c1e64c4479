//! Retries while the store is unavailable or at its connection limit.

use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::time::Duration;

use tenure::engine::Moment;
use tokio::time;

use crate::args::lock::LockArgs;
use crate::client::seen_errors::SeenErrors;
use crate::errors;
use crate::output::duration;
use crate::output::log;

/// The delay between retries while the store is unavailable.
pub(crate) const OUTAGE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// An attempt that lasts this long has probably waited for the lock, so its error belongs to a new outage. It
/// exceeds any usual request timeout, or a silent store would be reported after every attempt.
const LONG_ATTEMPT: Duration = Duration::from_secs(90);
/// The bounds of the exponential backoff while the server is at its connection limit.
const INITIAL_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(15);

/// Stands for "no limit". Unlike `Duration::MAX`, it can be added to the current time.
pub(crate) const FOREVER: Duration = Duration::from_secs(100 * 365 * 86_400);

/// How long a subcommand retries.
#[derive(Clone, Copy)]
pub(crate) struct RetryBudget {
    /// How long each operation is retried while the store is unavailable.
    pub(crate) outage: Duration,
    /// The remaining wait for the lock. Retries while the server is at its connection limit are deducted from it.
    pub(crate) wait: Duration,
}

impl RetryBudget {
    /// Retries until the process is interrupted.
    pub(crate) const UNLIMITED: RetryBudget = RetryBudget { outage: FOREVER, wait: FOREVER };
    /// Never retries.
    pub(crate) const NONE: RetryBudget = RetryBudget { outage: Duration::ZERO, wait: Duration::ZERO };

    /// The budget for a lock's options. `outage` is the value of `--outlast`.
    pub(crate) fn for_lock(lock: &LockArgs, outage: Duration) -> RetryBudget {
        RetryBudget { outage, wait: lock.wait_limit().unwrap_or(FOREVER) }
    }

    /// Runs an operation, and retries it within this budget. Each attempt receives the remaining wait.
    pub(crate) async fn retry<T, F: Future<Output = tenure::Result<T>>>(
        &mut self,
        attempt: impl Fn(Duration) -> F,
    ) -> tenure::Result<T> {
        self.retry_if(tenure::Error::is_unavailable, attempt).await
    }

    /// Like [`retry`](RetryBudget::retry), but `is_outage` selects the errors that can pass.
    pub(crate) async fn retry_if<T, F: Future<Output = tenure::Result<T>>>(
        &mut self,
        is_outage: impl Fn(&tenure::Error) -> bool,
        attempt: impl Fn(Duration) -> F,
    ) -> tenure::Result<T> {
        let outage_deadline = Moment::now() + self.outage;
        let mut backoff = INITIAL_BACKOFF;
        let mut was_announced = false;
        let mut seen = SeenErrors::default();
        loop {
            let began = Moment::now();
            let error = match attempt(self.wait).await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            let limit = if error.is_at_connection_limit() && !self.wait.is_zero() {
                self.wait
            } else if is_outage(&error) && Moment::now() < outage_deadline {
                self.outage
            } else {
                return Err(error);
            };
            if Moment::now().since(began) >= LONG_ATTEMPT {
                seen.clear();
            }
            // Limited retries end with their last error, but in endless ones only the log shows a new cause.
            let is_new = seen.insert(&error);
            if !was_announced || (is_new && limit == FOREVER) {
                was_announced = true;
                announce(&error, limit);
            }
            if error.is_at_connection_limit() {
                self.back_off(with_jitter(backoff)).await;
                backoff = (backoff * 2).min(MAX_BACKOFF);
            } else {
                time::sleep(OUTAGE_RETRY_DELAY).await;
            }
        }
    }

    /// Sleeps, and deducts the delay from the wait.
    async fn back_off(&mut self, delay: Duration) {
        // Once the wait is used up, the outage budget is what allows the retry, so the wait does not limit the delay.
        let delay = if self.wait.is_zero() { delay } else { delay.min(self.wait) };
        time::sleep(delay).await;
        self.deduct(delay);
    }

    /// Deducts time from the wait, unless that is unlimited.
    pub(crate) fn deduct(&mut self, spent: Duration) {
        if self.wait != FOREVER {
            self.wait = self.wait.saturating_sub(spent);
        }
    }
}

/// Logs an error that is about to be retried for `limit`.
pub(crate) fn announce(error: &tenure::Error, limit: Duration) {
    let error = errors::describe(error);
    if limit == FOREVER {
        log::notice(&format!("{error}; retrying until the store responds"));
    } else {
        log::notice(&format!("{error}; retrying for {}", duration::brief(limit)));
    }
}

/// Shortens a delay at random by up to half, so that clients that were rejected together do not retry together.
fn with_jitter(delay: Duration) -> Duration {
    let random = u32::try_from(RandomState::new().build_hasher().finish() % 1024).unwrap_or(0);
    delay - delay / 2048 * random
}
