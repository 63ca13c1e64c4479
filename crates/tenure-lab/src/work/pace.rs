//! How long a worker waits for a lock, and how long it holds it.

use std::time::Duration;

use rand::RngExt;
use tenure::{Lease, Lock};

use super::RETRY_DELAY;
use crate::judge::Outcome;

/// The longest wait that a restless worker abandons. It is about as long as a few leases, so that it races with the
/// grant.
const SHORT_WAIT: Duration = Duration::from_millis(30);

/// How a worker waits and holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// It waits until it is served, and holds for milliseconds.
    Steady,
    /// Like `Steady`, but it abandons some waits, and sometimes tries without waiting.
    Restless,
    /// It often holds across a renewal. It abandons every wait that lasts too long, mostly after a queue refresh.
    Slow,
    /// Like `Slow`, but it holds for longer than clients need to reach a new server.
    Lasting,
}

impl Pace {
    /// Makes one attempt. The inner error is the outcome of an attempt that gave up.
    pub(super) async fn acquire(
        self,
        lock: &Lock,
        longest_ttl: Duration,
    ) -> tenure::Result<Result<Lease, Outcome>> {
        let draw = rand::rng().random_range(0..16);
        let wait = match (self, draw) {
            (Pace::Slow | Pace::Lasting, _) => share_of(longest_ttl, 0.1, 0.6),
            (Pace::Restless, 0) => return Ok(try_until_decided(lock).await?.ok_or(Outcome::Busy)),
            (Pace::Restless, 1 | 2) => share_of(SHORT_WAIT, 0.0, 1.0),
            _ => return lock.acquire().await.map(Ok),
        };
        match tokio::time::timeout(wait, lock.acquire()).await {
            Ok(acquired) => acquired.map(Ok),
            Err(_) => Ok(Err(Outcome::Cancelled)),
        }
    }

    /// Waits for as long as a holder keeps the lock before it does its work.
    pub(super) async fn linger(self, longest_ttl: Duration) {
        match self {
            Pace::Steady | Pace::Restless => {}
            Pace::Slow => tokio::time::sleep(share_of(longest_ttl, 0.0, 0.4)).await,
            Pace::Lasting => tokio::time::sleep(share_of(longest_ttl, 0.7, 1.7)).await,
        }
    }
}

/// Contention inside the store fails a single attempt without any fault (R24), so it is repeated. The history has one
/// attempt for all of them, which must end within the run's maximum wait.
async fn try_until_decided(lock: &Lock) -> tenure::Result<Option<Lease>> {
    loop {
        match lock.try_acquire().await {
            Err(error) if error.is_contended() => tokio::time::sleep(RETRY_DELAY).await,
            decided => return decided,
        }
    }
}

/// A random part of `whole`.
pub(super) fn share_of(whole: Duration, least: f64, most: f64) -> Duration {
    whole.mul_f64(rand::rng().random_range(least..most))
}
