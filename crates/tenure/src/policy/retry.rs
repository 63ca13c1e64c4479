//! The retry policy: the number of attempts, and the delays between them.

use std::time::Duration;

use crate::base::background::Background;
use crate::base::error::{Error, ErrorKind, Result};

/// The bounds of a retry policy. Without them, a typo could produce an endless loop or one without delays.
const MAX_TRIES: u32 = 100_000;
const MIN_DELAY: Duration = Duration::from_millis(1);
const MAX_DELAY: Duration = Duration::from_secs(3600);
const MAX_FACTOR: u32 = 16;

/// A retry policy with exponential backoff and jitter, for [`Lock::acquire_retrying`](crate::Lock::acquire_retrying)
/// and [`Builder::retry`](crate::Builder::retry). It is a plain value and can be a constant.
///
/// A call with a policy outside these bounds fails with `Invalid` before it sends any request:
///
/// | Setting | Bounds |
/// | --- | --- |
/// | Attempts | 1 to 100,000 |
/// | Interval | 1 ms to 1 hour |
/// | Factor | 1 to 16 |
/// | Cap | The interval to 1 hour |
/// | Jitter | 0% to 100% |
///
/// With the feature `serde`, it is a map with the fields `tries`, `interval`, `factor`, `cap` and `jitter`.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use tenure::Retry;
///
/// /// Waits 100 ms, 200 ms, 400 ms, and then 500 ms each time. Jitter shortens each delay by up to half.
/// const POLICY: Retry =
///     Retry::new(20, Duration::from_millis(100)).factor(2).cap(Duration::from_millis(500)).jitter(50);
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> tenure::Result<()> {
/// let tenure = tenure::Tenure::builder().url("memory:").retry(POLICY).connect().await?;
/// let lease = tenure.mutex("orders/42").acquire_retrying(&POLICY).await?;
/// lease.release().await?;
/// # tenure.close().await }
/// ```
#[doc(alias = "Backoff")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(deny_unknown_fields))]
#[must_use]
pub struct Retry {
    tries: u32,
    interval: Duration,
    factor: u32,
    cap: Duration,
    jitter: u32,
}

/// Ten attempts. The delay starts at 100 ms and doubles up to 2 s, and jitter shortens each delay by up to half.
impl Default for Retry {
    fn default() -> Retry {
        Retry::new(10, Duration::from_millis(100)).factor(2).cap(Duration::from_secs(2)).jitter(50)
    }
}

impl Retry {
    /// Creates a policy of `tries` attempts in total, with a delay of `interval` from the end of one attempt to the
    /// start of the next.
    pub const fn new(tries: u32, interval: Duration) -> Retry {
        Retry { tries, interval, factor: 1, cap: MAX_DELAY, jitter: 0 }
    }

    /// Multiplies the delay by `factor` after each attempt. The default is 1.
    pub const fn factor(mut self, factor: u32) -> Retry {
        self.factor = factor;
        self
    }

    /// Sets the maximum delay. The default is one hour.
    pub const fn cap(mut self, cap: Duration) -> Retry {
        self.cap = cap;
        self
    }

    /// Shortens each delay by a random amount of up to `per_cent` percent, so that clients that failed together do not
    /// retry together. The default is 0.
    pub const fn jitter(mut self, per_cent: u32) -> Retry {
        self.jitter = per_cent;
        self
    }

    /// Validates the policy and starts a retry loop.
    pub(crate) fn begin(&self) -> Result<Tries> {
        let problem = if !(1..=MAX_TRIES).contains(&self.tries) {
            format!("{} tries are out of bounds: the number must be from 1 to {MAX_TRIES}", self.tries)
        } else if !(MIN_DELAY..=MAX_DELAY).contains(&self.interval) {
            format!(
                "an interval of {:?} is out of bounds: it must be from {MIN_DELAY:?} to {MAX_DELAY:?}",
                self.interval
            )
        } else if !(1..=MAX_FACTOR).contains(&self.factor) {
            format!("a factor of {} is out of bounds: it must be from 1 to {MAX_FACTOR}", self.factor)
        } else if !(self.interval..=MAX_DELAY).contains(&self.cap) {
            format!(
                "a cap of {:?} is out of bounds: it must be from the interval, {:?}, to {MAX_DELAY:?}",
                self.cap, self.interval
            )
        } else if self.jitter > 100 {
            format!("a jitter of {} percent is out of bounds: it must be from 0 to 100", self.jitter)
        } else {
            return Ok(Tries { policy: *self, started: 1, delay: self.interval });
        };
        Err(Error::new(ErrorKind::Invalid, problem).advice("change the retry policy"))
    }

    /// Clamps the policy to its bounds and starts a retry loop, for callers that cannot return this crate's error.
    #[cfg(any(feature = "sqlx-postgres", feature = "sqlx-mysql", feature = "sqlx-sqlite"))]
    pub(crate) fn begin_within_bounds(&self) -> Tries {
        let interval = self.interval.clamp(MIN_DELAY, MAX_DELAY);
        let policy = Retry {
            tries: self.tries.clamp(1, MAX_TRIES),
            interval,
            factor: self.factor.clamp(1, MAX_FACTOR),
            cap: self.cap.clamp(interval, MAX_DELAY),
            jitter: self.jitter.min(100),
        };
        Tries { policy, started: 1, delay: interval }
    }
}

/// The state of one retry loop.
#[derive(Debug)]
pub(crate) struct Tries {
    policy: Retry,
    /// The number of attempts that have started.
    started: u32,
    /// The next delay, before jitter.
    delay: Duration,
}

impl Tries {
    /// Waits until the next attempt is due. Returns false immediately if no attempt is left.
    pub(crate) async fn wait_for_next(&mut self, background: &Background) -> bool {
        if self.started >= self.policy.tries {
            return false;
        }
        self.started += 1;
        let delay = self.delay;
        self.delay = delay.saturating_mul(self.policy.factor).min(self.policy.cap);
        let max_jitter = delay * self.policy.jitter / 100;
        let jitter =
            if max_jitter.is_zero() { Duration::ZERO } else { background.jitter(Duration::ZERO..max_jitter) };
        background.sleep_until(background.now() + (delay - jitter)).await;
        true
    }

    /// Adds the number of attempts to the error of the last one.
    pub(crate) fn final_error(&self, last: Error) -> Error {
        match self.started {
            1 => last,
            tries => last.prefixed(&format!("{tries} tries failed; the last: ")),
        }
    }
}
