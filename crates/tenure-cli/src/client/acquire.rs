//! Acquires the locks that the options of `run` and `hold` describe.

use std::time::Duration;

use tenure::{LockSet, Retry};

use crate::args::lock::LockArgs;
use crate::client::held::Held;
use crate::client::retry::RetryBudget;
use crate::exit::Failure;

/// Makes the same attempt as `try_acquire`, but fails with an error that names the holder. The interval is not used.
const SINGLE_ATTEMPT: Retry = Retry::new(1, Duration::from_secs(1));

/// Acquires the locks, and retries within `retries`.
pub(crate) async fn acquire_locks(
    args: &LockArgs,
    locks: &LockSet,
    mut retries: RetryBudget,
) -> Result<Held, Failure> {
    let attempt = |remaining| async move {
        match args.wait {
            _ if args.no_wait => locks.acquire_retrying(&SINGLE_ATTEMPT).await,
            Some(_) => locks.acquire_within(remaining).await,
            None => locks.acquire().await,
        }
    };
    match retries.retry(attempt).await {
        Ok(leases) => Ok(Held::Locks(leases)),
        // One holder does not explain why a semaphore is busy. A busy slot already has its own advice.
        Err(error)
            if args.no_wait
                && args.permits.is_some()
                && error.is_timed_out()
                && error.get_advice().is_none() =>
        {
            Err(error.advice("not enough permits are available").into())
        }
        Err(error) => Err(error.into()),
    }
}
