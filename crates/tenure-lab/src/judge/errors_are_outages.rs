//! A routine operation looks like an outage to clients: the errors that it causes tell them to retry.

use std::collections::HashSet;

use super::{Annotation, Attempt, Expectations, History, Outcome, Violation, What};

/// Looks for an attempt that failed with a [permanent error](Annotation::PermanentError).
///
/// # Errors
/// The first violation.
pub fn check(history: &History, _: &Expectations) -> Result<(), Violation> {
    let mut permanent: HashSet<Attempt> = HashSet::new();
    for annotation in history.annotations() {
        if let Annotation::PermanentError { attempt } = annotation {
            permanent.insert(*attempt);
        }
    }
    for (at, event) in history.events().iter().enumerate() {
        if let What::AcquireEnds { attempt, outcome: Outcome::Failed(error) | Outcome::Unknown(error) } =
            &event.what
            && permanent.contains(attempt)
        {
            return Err(Violation::new(at, format!("an error was not reported as an outage: {error}")));
        }
    }
    Ok(())
}
