//! Monotonic fencing tokens (R6): the tokens of a key increase strictly with every grant, whatever faults occur.
//!
//! Exclusive leases are delivered in the order of their grants, because a lease that is still valid on delivery still
//! holds the key. Holders that share a key may learn of their grants in another order, and so may a holder that was
//! paused until its lease expired. In those cases, only a lease that was requested later must have a greater token.

use std::collections::HashMap;

use tenure::Key;
use tenure::engine::Mode;

use super::leases::{Lease, leases};
use super::{Expectations, History, Violation};

/// Looks for a token that is not larger than an earlier one.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    let mut earlier: HashMap<Key, Vec<Lease>> = HashMap::new();
    for lease in leases(history) {
        let before = earlier.entry(lease.key.clone()).or_default();
        // A degraded lease has token 0, which every fence rejects, so it is exempt.
        let late = lease.valid_until < lease.acquired;
        let conflict = before.iter().find(|other| {
            let is_exclusive = !late && (lease.mode == Mode::Exclusive || other.mode == Mode::Exclusive);
            let after = is_exclusive || other.acquired_at < lease.asked_at;
            after && lease.token != 0 && lease.token <= other.token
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
