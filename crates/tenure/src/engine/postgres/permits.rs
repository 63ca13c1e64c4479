//! Semaphores whose totals do not fit into the 32-bit columns.
//!
//! The server counts up to [`PORTABLE_PERMITS`], so it never admits too many. It may block a request that would fit,
//! and such a request is rejected instead.

use crate::base::error::{Error, ErrorKind, Result};
use crate::contract::permits::PORTABLE_PERMITS;
use crate::contract::{AcquireRequest, Mode};
use crate::engine_common::batch::Database;

/// Fails if the true total has room for a blocked request, and the stored one has none.
pub(super) async fn check_blocked(database: &impl Database, request: &AcquireRequest) -> Result<()> {
    let Mode::Permits { take, of } = request.mode else { return Ok(()) };
    if of <= PORTABLE_PERMITS {
        return Ok(());
    }
    // Waiting is safe, so a failed read rejects nothing.
    let Ok(snapshot) = database.inspect(&request.key).await else { return Ok(()) };
    let is_granted = snapshot.holders.iter().any(|holder| holder.owner == Some(request.owner));
    let is_behind_a_waiter = snapshot.waiters.first().is_some_and(|first| *first != request.owner);
    if snapshot.holders.is_empty() || is_granted || is_behind_a_waiter {
        return Ok(());
    }
    let held = snapshot.holders.iter().map(|holder| match holder.mode {
        Mode::Permits { take, .. } if take < PORTABLE_PERMITS => u64::from(take),
        // The true number is unknown, and may be the whole total.
        _ => u64::from(of),
    });
    let needed = held.sum::<u64>() + u64::from(take);
    if needed <= u64::from(PORTABLE_PERMITS) || needed > u64::from(of) {
        return Ok(());
    }
    let what = format!("{needed} permits would be in use, but PostgreSQL counts at most {PORTABLE_PERMITS}");
    let error =
        Error::new(ErrorKind::Invalid, what).advice("count in a larger unit, such as KiB instead of bytes");
    // The caller must remove the queue entry.
    Err(if request.join { error.maybe() } else { error })
}
