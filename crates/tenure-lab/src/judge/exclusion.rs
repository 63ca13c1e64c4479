//! Mutual exclusion (R1): two conflicting leases are never valid at the same time.
//!
//! A writer excludes all others, readers do not exclude each other, and the permits held never exceed the total. A
//! lease counts from its delivery to the task until it is released, it is reported lost, or its last stated validity
//! ends. All clients in the history share one clock.

use std::collections::HashMap;

use tenure::Key;
use tenure::engine::Mode;

use super::leases::{Lease, leases};
use super::{Expectations, History, Violation};

/// Looks for a lease that was granted while another one excluded it.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    violations(history).next().map_or(Ok(()), Err)
}

/// Returns a violation for each lease that was granted while another one excluded it.
pub fn violations(history: &History) -> impl Iterator<Item = Violation> + use<> {
    let mut active: HashMap<Key, Vec<Lease>> = HashMap::new();
    leases(history).into_iter().filter(|lease| lease.end() > lease.acquired).filter_map(move |lease| {
        let holders = active.entry(lease.key.clone()).or_default();
        holders.retain(|other| other.end() > lease.acquired);
        let conflict = describe_conflict(holders, &lease).map(|what| Violation::new(lease.acquired_at, what));
        holders.push(lease);
        conflict
    })
}

fn describe_conflict(holders: &[Lease], lease: &Lease) -> Option<String> {
    if fits(lease.mode, holders.iter().map(|other| other.mode)) {
        return None;
    }
    // Holders of permits can each be compatible with the lease, although together they exceed the total.
    let other = holders.iter().find(|other| !fits(lease.mode, [other.mode])).or(holders.first())?;
    Some(format!(
        "client {} was granted lease {} of {:?} (token {}) at {:?}, while client {} was inside the stated \
         validity of lease {} (token {}, until {:?})",
        lease.client,
        lease.id,
        lease.key,
        lease.token,
        lease.acquired,
        other.client,
        other.id,
        other.token,
        other.end()
    ))
}

/// Returns whether a key can be held in `mode` while it is also held in all the other modes.
pub fn fits(mode: Mode, others: impl IntoIterator<Item = Mode>) -> bool {
    let mut others = others.into_iter();
    match mode {
        Mode::Exclusive => others.next().is_none(),
        Mode::Shared => others.all(|other| other == Mode::Shared),
        Mode::Permits { take, of } => {
            // A key has one total. A holder with another total or another mode counts as taking all permits.
            let taken = |other| match other {
                Mode::Permits { take, of: total } if total == of => u64::from(take),
                _ => u64::from(of),
            };
            others.map(taken).sum::<u64>() + u64::from(take) <= u64::from(of)
        }
    }
}
