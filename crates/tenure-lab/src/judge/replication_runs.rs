//! Clients do not break the store's replication, as a write to a demoted primary would.

use super::{Annotation, Expectations, History, Violation};

/// Looks for a replica that has stopped.
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    for annotation in history.annotations() {
        if let Annotation::ReplicationStopped { at, why } = annotation {
            let index = history.events().partition_point(|event| event.at <= *at).saturating_sub(1);
            return Err(Violation::new(index, format!("the replica has stopped: {why}")));
        }
    }
    Ok(())
}
