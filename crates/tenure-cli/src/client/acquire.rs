//! Acquires the locks that the options of `run` and `hold` describe.

use tenure::LockSet;

use crate::args::lock::LockArgs;
use crate::client::held::Held;
use crate::client::retry::RetryBudget;
use crate::exit::{Exit, Failure};
use crate::output::names::quoted;

/// Acquires the locks, and retries within `retries`.
pub(crate) async fn acquire_locks(
    args: &LockArgs,
    locks: &LockSet,
    engine: &str,
    mut retries: RetryBudget,
) -> Result<Held, Failure> {
    let attempt = |remaining| async move {
        match args.wait {
            _ if args.no_wait => locks.try_acquire().await,
            Some(_) => locks.acquire_within(remaining).await.map(Some),
            None => locks.acquire().await.map(Some),
        }
    };
    let leases = retries.retry(attempt).await?;
    leases.map(Held::Locks).ok_or_else(|| Exit::NotAcquired.because(busy_message(args, locks, engine)))
}

/// The message for a single attempt that found a key busy.
fn busy_message(args: &LockArgs, locks: &LockSet, engine: &str) -> String {
    let key = locks.waits_for().and_then(|lock| lock.key().ok());
    let reason = if args.permits.is_some() {
        "not enough permits are available"
    } else {
        "the lock is held by another client"
    };
    format!("{} on {engine}: {reason}", quoted(key.map_or(&args.key, |key| key.as_str())))
}
