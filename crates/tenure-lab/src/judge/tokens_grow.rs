//! Monotonic fencing tokens (R6): a lease has a greater token than each earlier lease of its key that it conflicts
//! with, and no token is issued twice, whatever faults occur.
//!
//! Conflicting leases are delivered in the order of their grants, because a lease that is still valid on delivery still
//! holds the key. A holder that was paused until its lease expired may learn of its grant later. Such a lease must
//! exceed only those that were delivered before it was requested. Compatible leases are ordered only by their
//! acquire requests, because a task may get a turn on an older grant.

use std::collections::HashMap;

use tenure::Key;
use tenure::engine::Mode;

use super::leases::{Lease, leases};
use super::{Expectations, History, Violation, What, fits};

/// Looks for a token that is not larger than an earlier one.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    let mut requests = HashMap::new();
    for (at, event) in history.events().iter().enumerate() {
        if let What::ClaimBegins { owner, .. } = event.what {
            requests.entry(owner).or_insert(at);
        }
    }
    let mut earlier: HashMap<Key, Vec<Lease>> = HashMap::new();
    for lease in leases(history) {
        let before = earlier.entry(lease.key.clone()).or_default();
        // A degraded lease has token 0, which every fence rejects, so it is exempt.
        let late = lease.valid_until < lease.acquired;
        let conflict = before.iter().find(|other| {
            let is_later = !late || other.acquired_at < lease.asked_at;
            let must_exceed = is_later && !fits(lease.mode, [other.mode]);
            lease.token != 0 && (lease.token == other.token || (must_exceed && lease.token < other.token))
        });
        // In any mode, a grant is newer than every lease that was delivered before its first request.
        let conflict = conflict.or_else(|| {
            let requested_at = *requests.get(&lease.owner).filter(|_| lease.token != 0)?;
            before.iter().find(|other| other.acquired_at < requested_at && lease.token < other.token)
        });
        if let Some(other) = conflict {
            let what = format!(
                "lease {} of {:?} has token {}, lease {} before it had {}",
                lease.id, lease.key, lease.token, other.id, other.token
            );
            return Err(Violation::new(lease.acquired_at, what));
        }
        // An exclusive holder's token exceeds all earlier ones, so later tokens need to be compared only with
        // it.
        if lease.mode == Mode::Exclusive && lease.token != 0 && !late {
            before.clear();
        }
        before.push(lease);
    }
    Ok(())
}
