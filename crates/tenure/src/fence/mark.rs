//! The mark of a resource, and the rule by which it refuses (R17).

use crate::engine::Mode;
use crate::fence::FenceError;
use crate::key::Token;

/// What a resource remembers of the tokens it has seen: the largest of a writer and of a reader.
///
/// This is the rule alone, without a store: the guards keep a mark beside what it protects, and carry
/// the rule out in one step there. [`Mark::default`] is that of a resource that no holder has entered yet.
///
/// ```
/// use tenure::engine::Mode;
/// use tenure::fence::{FenceError, Mark};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let (early, late) = ("1024".parse()?, "2048".parse()?);
/// let mark = Mark::default().enter(Mode::Exclusive, late)?;
/// assert!(mark.enter(Mode::Exclusive, late).is_ok()); // the same holder, as often as it likes
/// assert!(matches!(mark.enter(Mode::Exclusive, early), Err(FenceError::Stale { .. })));
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Mark {
    /// The largest token of an exclusive holder that entered.
    pub writers: u64,
    /// The largest token of a shared holder that entered.
    pub readers: u64,
}

impl Mark {
    /// The mark after a holder has entered.
    ///
    /// A writer is refused behind a later writer, and behind a later reader, who relied on what it read.
    /// A reader is refused behind a later writer only: readers do not bar each other.
    ///
    /// # Errors
    /// [`Stale`](FenceError::Stale) if a later holder was there, [`Unsupported`](FenceError::Unsupported)
    /// for permits, [`Degraded`](FenceError::Degraded) for the token 0.
    pub fn enter(self, mode: Mode, token: Token) -> Result<Mark, FenceError> {
        admissible(mode, token)?;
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

    /// The larger of both: no writer below it gets in.
    #[must_use]
    pub fn seen(self) -> u64 {
        self.writers.max(self.readers)
    }
}

/// Refuses what no mark can admit: permits, and the token of a degraded lease.
pub(crate) fn admissible(mode: Mode, token: Token) -> Result<(), FenceError> {
    match mode {
        // Several holders at once have several numbers, and the largest must not bar the others.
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
    fn a_refusal_says_what_was_seen_and_what_was_given() {
        let error = Mark { writers: 7, readers: 9 }.enter(Mode::Exclusive, token(8)).unwrap_err();
        assert!(matches!(error, FenceError::Stale { seen: 9, given: 8, .. }), "{error:?}");
    }

    proptest! {
        /// Checked against the history: a holder is refused exactly when a conflicting later holder has entered.
        #[test]
        fn a_mark_remembers_all_that_matters(entries in prop::collection::vec(entry(), 0..60)) {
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
