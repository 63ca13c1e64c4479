//! No leftovers (R3): after all clients have left and every TTL has passed, the store has no holder or waiter.

use super::{Expectations, History, Violation, What};

/// Looks for holders, waiters and listeners that remain at the end of the run.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    for (at, event) in history.events().iter().enumerate() {
        let What::End { holders, waiters, listeners } = event.what else { continue };
        if holders + waiters + listeners > 0 {
            let what = format!(
                "at the end the store still has {holders} holders, {waiters} waiters, {listeners} listeners"
            );
            return Err(Violation::new(at, what));
        }
    }
    Ok(())
}
