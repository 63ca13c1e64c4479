//! The timeouts that the server applies, which follow from the client's request timeout.

use std::time::Duration;

/// Returns how long a statement may wait for another transaction's lock.
///
/// The server must give up before the client does. Its reply then shows contention, whereas silence would count as an
/// outage.
pub(crate) fn lock_timeout(request_timeout: Duration) -> Duration {
    request_timeout * 3 / 4
}
