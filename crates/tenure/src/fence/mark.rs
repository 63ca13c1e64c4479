//! The high-water mark of a resource, and the rule that decides which tokens it rejects (R17 in DESIGN.md).

use crate::base::key::Token;
use crate::contract::Mode;
use crate::fence::FenceError;

/// The high-water mark of a resource: the highest fencing tokens that it has seen from writers and from readers.
///
/// This type implements only the comparison rule and stores nothing. Each fence keeps a mark next to the data that it
/// protects, and applies the rule there atomically. [`Mark::default`] is the mark of a resource that no holder has
/// entered.
///
/// # Examples
///
/// ```
/// use tenure::engine::Mode;
/// use tenure::fence::{FenceError, Mark};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (early, late) = ("1024".parse()?, "2048".parse()?);
/// let mark = Mark::default().enter(Mode::Exclusive, late)?;
/// assert!(mark.enter(Mode::Exclusive, late).is_ok()); // The same holder may enter repeatedly.
/// assert!(matches!(mark.enter(Mode::Exclusive, early), Err(FenceError::Stale { .. })));
/// # Ok(()) }
/// ```
#[doc(alias = "high-water mark", alias = "watermark")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Mark {
    /// The highest token of an admitted exclusive holder.
    pub writers: u64,
    /// The highest token of an admitted shared holder.
    pub readers: u64,
}

impl Mark {
    /// Checks a fencing token, and returns the new mark if the holder is admitted.
    ///
    /// A writer is rejected after a newer writer. It is also rejected after a newer reader, because that reader relies
    /// on what it has read. A reader is rejected only after a newer writer, because readers do not conflict.
    ///
    /// # Errors
    /// [`Stale`](FenceError::Stale) if a conflicting newer holder has entered, [`Unsupported`](FenceError::Unsupported)
    /// for semaphore permits, and [`Degraded`](FenceError::Degraded) if the token is 0.
    #[doc(alias = "check")]
    pub fn enter(self, mode: Mode, token: Token) -> Result<Mark, FenceError> {
        check_fenceable(mode, token)?;
        let given = token.get();
        let stale = || Err(FenceError::stale(self.seen(), given));
        match mode {
            Mode::Exclusive if given < self.writers || given <= self.readers => stale(),
            Mode::Exclusive => Ok(Mark { writers: given, ..self }),
            Mode::Shared if given < self.writers => stale(),
            Mode::Shared => Ok(Mark { readers: self.readers.max(given), ..self }),
            Mode::Permits { .. } => Err(FenceError::unsupported()),
        }
    }

    /// Returns the highest token seen in either mode. Writers with a lower token are rejected.
    #[doc(alias = "highest")]
    #[must_use]
    pub fn seen(self) -> u64 {
        self.writers.max(self.readers)
    }
}

/// Rejects the leases that no mark can admit: semaphore permits and degraded leases.
pub(crate) fn check_fenceable(mode: Mode, token: Token) -> Result<(), FenceError> {
    match mode {
        // Concurrent permit holders have different tokens, and the highest one must not exclude the others.
        Mode::Permits { .. } => Err(FenceError::unsupported()),
        Mode::Exclusive | Mode::Shared if token.get() == 0 => Err(FenceError::degraded()),
        Mode::Exclusive | Mode::Shared => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token(number: u64) -> Token {
        number.to_string().parse().unwrap()
    }

    fn entry() -> impl Strategy<Value = (Mode, u64)> {
        (prop_oneof![Just(Mode::Exclusive), Just(Mode::Shared)], 1u64..12)
    }

    #[test]
    fn the_rule_case_by_case() {
        let mark = Mark { writers: 10, readers: 20 };
        let enter = |mode, number| mark.enter(mode, token(number)).ok();
        assert_eq!(enter(Mode::Exclusive, 9), None);
        assert_eq!(enter(Mode::Exclusive, 10), None, "a reader came after this writer");
        assert_eq!(enter(Mode::Exclusive, 20), None, "a writer that turned reader, and back");
        assert_eq!(enter(Mode::Exclusive, 21), Some(Mark { writers: 21, readers: 20 }));
        assert_eq!(enter(Mode::Shared, 9), None);
        assert_eq!(enter(Mode::Shared, 10), Some(mark));
        assert_eq!(enter(Mode::Shared, 15), Some(mark), "an earlier reader is not barred by a later one");
        assert_eq!(enter(Mode::Shared, 21), Some(Mark { writers: 10, readers: 21 }));
        let last = (1 << 63) - 1;
        assert_eq!(enter(Mode::Exclusive, last), Some(Mark { writers: last, readers: 20 }));
    }

    #[test]
    fn permits_and_degraded_leases_are_refused_by_any_mark() {
        let permits = Mode::Permits { take: 1, of: 1 };
        for number in [0, 5] {
            let answer = Mark::default().enter(permits, token(number));
            assert!(matches!(answer, Err(FenceError::Unsupported { .. })), "{answer:?}");
        }
        for mode in [Mode::Exclusive, Mode::Shared] {
            let answer = Mark::default().enter(mode, token(0));
            assert!(matches!(answer, Err(FenceError::Degraded { .. })), "{answer:?}");
        }
    }

    #[test]
    fn a_rejection_reports_both_tokens() {
        let error = Mark { writers: 7, readers: 9 }.enter(Mode::Exclusive, token(8)).unwrap_err();
        assert!(matches!(error, FenceError::Stale { seen: 9, given: 8, .. }), "{error:?}");
    }

    proptest! {
        /// A holder is rejected if and only if the history contains a conflicting newer holder.
        #[test]
        fn a_mark_agrees_with_the_full_history(entries in prop::collection::vec(entry(), 0..60)) {
            let mut mark = Mark::default();
            let mut entered: Vec<(Mode, u64)> = Vec::new();
            for (mode, number) in entries {
                let barred = entered.iter().any(|(before, other)| match (mode, before) {
                    (Mode::Exclusive, Mode::Shared) => number <= *other,
                    (Mode::Shared, Mode::Shared) => false,
                    _ => number < *other,
                });
                match mark.enter(mode, token(number)) {
                    Ok(next) => {
                        prop_assert!(!barred);
                        prop_assert!(next.writers >= mark.writers && next.readers >= mark.readers);
                        mark = next;
                        entered.push((mode, number));
                    }
                    Err(FenceError::Stale { seen, given, .. }) => {
                        prop_assert!(barred && given == number && seen >= given);
                    }
                    Err(other) => prop_assert!(false, "{other:?}"),
                }
            }
        }
    }
}
