//! The `--grace` option of `run`, `elect` and `hold`.

use std::time::Duration;

use crate::exit::{Exit, Failure};

/// The default time between SIGTERM and SIGKILL.
const DEFAULT_GRACE: Duration = Duration::from_secs(2);

pub(crate) fn default_grace(ttl: Duration) -> Duration {
    DEFAULT_GRACE.min(ttl / 3)
}

/// Returns the requested grace period, or the default. Fails if it exceeds a third of the TTL.
pub(crate) fn grace_period(requested: Option<Duration>, ttl: Duration) -> Result<Duration, Failure> {
    let max_grace = ttl / 3;
    let grace = requested.unwrap_or(default_grace(ttl));
    if grace > max_grace {
        return Err(Exit::Usage.because(format!(
            "--grace {grace:?} must not exceed a third of the TTL, which is {ttl:?}; \
             pass a shorter --grace or a longer --ttl"
        )));
    }
    Ok(grace)
}
