//! Fencing (R17): a register that compares tokens rejects every stale holder, and never rejects a holder whose lease is
//! valid.
//!
//! A holder is stale after a later writer. A writer is also stale after a later reader.

use std::collections::HashMap;

use tenure::Key;
use tenure::engine::Mode;

use super::leases::leases;
use super::{Expectations, History, LeaseId, Violation, What};

/// Looks for a stale write that was accepted, and for a valid holder that was rejected.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    let leases: HashMap<LeaseId, _> = leases(history).into_iter().map(|lease| (lease.id, lease)).collect();
    // The largest tokens of writers and of readers.
    let mut newest: HashMap<&Key, (u64, u64)> = HashMap::new();
    for (at, event) in history.events().iter().enumerate() {
        let (What::Wrote { lease, token, accepted }, Some(key)) = (&event.what, &event.key) else { continue };
        let (writers, readers) = newest.entry(key).or_default();
        let reads = leases.get(lease).is_some_and(|lease| lease.mode == Mode::Shared);
        let mark = if reads { *writers } else { (*writers).max(*readers) };
        if *accepted && *token < mark {
            let what = format!("{key:?} accepted a write with token {token} after one with {mark}");
            return Err(Violation::new(at, what));
        }
        let valid = leases.get(lease).is_some_and(|lease| event.at < lease.end());
        if !accepted && valid {
            let what = format!(
                "{key:?} rejected token {token} of lease {lease}, which was valid; the high-water mark is {mark}"
            );
            return Err(Violation::new(at, what));
        }
        if *accepted {
            let mark = if reads { readers } else { writers };
            *mark = (*mark).max(*token);
        }
    }
    Ok(())
}
