//! Acquires the locks that the options of `run` and `hold` describe.

use std::time::Duration;

use tenure::{Error, LockSet, Retry, Tenure};
use tokio::time::timeout;

use crate::args::lock::LockArgs;
use crate::client::held::Held;
use crate::client::retry::RetryBudget;
use crate::exit::{Exit, Failure};
use crate::output::holder::{self, Host};

/// Makes the same attempt as `try_acquire`, but fails with an error that names the holder. The interval is not used.
const SINGLE_ATTEMPT: Retry = Retry::new(1, Duration::from_secs(1));
/// How long a busy message waits for the name of the holder.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// Acquires the locks, and retries within `retries`.
pub(crate) async fn acquire_locks(
    tenure: &Tenure,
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
            Err(with_holder(tenure, error.advice("not enough permits are available")).await)
        }
        Err(error) => Err(with_holder(tenure, error).await),
    }
}

/// Converts an error. If it says that a lock is busy, adds who holds the lock and why, because a store's reply to the
/// acquire request may name neither.
pub(crate) async fn with_holder(tenure: &Tenure, error: Error) -> Failure {
    let key = error.context().key.clone();
    let mut failure = Failure::from(error);
    if let (Exit::NotAcquired, Some(key), Some(message)) = (failure.exit, key, &mut failure.reason)
        && let Ok(Ok(holders)) = timeout(LOOKUP_TIMEOUT, tenure.blocking_holders(&key)).await
        // The store's reply may have named any of several holders.
        && let Some(shown) = holders.iter().find(|held| is_named_in(message, held)).or(holders.first())
        && let Some(host) = Host::parse(shown.host.as_deref()).describe()
    {
        let article = if holders.len() == 1 { "the" } else { "one" };
        if !is_named_in(message, shown) {
            message.push_str(&format!("; {article} holder is {host}"));
        }
        if let Some(reason) = holder::reason(shown) {
            message.push_str(&format!("; that holder's value is {reason}"));
        }
    }
    failure
}

fn is_named_in(message: &str, holder: &tenure::engine::Holder) -> bool {
    holder.host.as_ref().is_some_and(|label| message.contains(label))
}
