//! No thundering herd (R7): a departure wakes at most the waiters that it admits.
//!
//! For each key, the check compares the number of wakeups that led to no grant with the number of departures.

use std::collections::HashMap;

use tenure::Key;

use super::{Expectations, History, Violation, What};

/// Looks for more spurious wakeups than the departures from a key allow.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, expectations: &Expectations) -> Result<(), Violation> {
    let mut keys: HashMap<&Key, Count> = HashMap::new();
    for (at, event) in history.events().iter().enumerate() {
        let Some(key) = &event.key else { continue };
        let count = keys.entry(key).or_default();
        match &event.what {
            What::GiveBegins { .. } => count.departures += 1,
            What::Woken { owner } => count.woken.push(*owner),
            What::Granted { owner } | What::Gone { owner } => count.woken.retain(|woken| woken != owner),
            What::Queued { owner, .. } if count.woken.contains(owner) => {
                count.woken.retain(|woken| woken != owner);
                count.spurious += 1;
                if count.spurious > count.departures * expectations.woken_in_vain {
                    let what = format!(
                        "{} waiters of {key:?} were woken and found it busy, after {} departures",
                        count.spurious, count.departures
                    );
                    return Err(Violation::new(at, what));
                }
            }
            _ => {}
        }
    }
    Ok(())
}

#[derive(Default)]
struct Count {
    departures: usize,
    spurious: usize,
    woken: Vec<tenure::engine::Owner>,
}
