//! The position of an entry in its key's queue, and the entries that block it: for stores that order entries.
//!
//! An entry is admitted when it fits beside all older entries, holding or waiting. So every client reaches the same result by
//! reading the queue, no client has to be told who holds, and the entry's number is the fencing token.

use super::Mode;
use super::admission;
use crate::error::Result;

/// The holders and waiters of a key, in order of arrival. `E` is the store's record of one.
#[derive(Clone, Debug)]
pub(super) struct Ordered<E> {
    pub(super) entries: Vec<E>,
    mode: fn(&E) -> Mode,
    /// The first `held` entries hold the key.
    held: usize,
}

/// Where in the queue an entry is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Position {
    /// The entry holds the key.
    In,
    /// The entry waits behind this many waiters.
    Waits(usize),
    /// The entry is not in the queue.
    Gone,
}

impl<E> Ordered<E> {
    pub(super) fn new(entries: Vec<E>, mode: fn(&E) -> Mode) -> Ordered<E> {
        let held = admission::admitted([], entries.iter().map(mode));
        Ordered { entries, mode, held }
    }

    pub(super) fn holders(&self) -> &[E] {
        &self.entries[..self.held]
    }

    pub(super) fn waiters(&self) -> &[E] {
        &self.entries[self.held..]
    }

    pub(super) fn position(&self, at: Option<usize>) -> Position {
        match at {
            None => Position::Gone,
            Some(at) if at < self.held => Position::In,
            Some(at) => Position::Waits(at - self.held),
        }
    }

    /// The entries before index `at`, or all entries for `None`.
    pub(super) fn before(&self, at: Option<usize>) -> &[E] {
        &self.entries[..at.unwrap_or(self.entries.len())]
    }

    /// Refuses a mode that is incompatible with that of the entries before `at`.
    pub(super) fn check(&self, mode: Mode, at: Option<usize>) -> Result<()> {
        admission::check(mode, self.before(at).first().map(self.mode))
    }

    /// Whether a newcomer would hold the key at once.
    ///
    /// # Errors
    /// `Invalid` if the key is used in another way.
    pub(super) fn admits(&self, mode: Mode) -> Result<bool> {
        self.check(mode, None)?;
        Ok(admission::fits(self.entries.iter().map(self.mode), mode))
    }

    /// The nearest entries that together leave no room for the entry at index `of`. It cannot be admitted while they all exist,
    /// so it need not watch the others.
    #[cfg(any(test, feature = "zookeeper"))]
    pub(super) fn blockers(&self, of: usize) -> Vec<&E> {
        if of < self.held {
            return Vec::new();
        }
        let weight = |entry: &E| admission::weight((self.mode)(entry));
        let (amount, total) = weight(&self.entries[of]);
        let room = total.saturating_sub(amount);
        let (mut taken, mut found) = (0_u64, Vec::new());
        for entry in self.entries[..of].iter().rev() {
            found.push(entry);
            taken = taken.saturating_add(weight(entry).0);
            if taken > room {
                break;
            }
        }
        // Readers before a writer do not matter: the writer alone blocks all later entries.
        found.retain(|entry| {
            let without = taken - weight(entry).0;
            let is_needed = without <= room;
            if !is_needed {
                taken = without;
            }
            is_needed
        });
        found
    }
}

/// How a mode is written in the name of an entry.
pub(super) fn word(mode: Mode) -> String {
    match mode {
        Mode::Exclusive => "x".to_owned(),
        Mode::Shared => "s".to_owned(),
        Mode::Permits { take, of } => format!("{take}of{of}"),
    }
}

/// The inverse of [`word`].
pub(super) fn read_word(word: &str) -> Option<Mode> {
    match word {
        "x" => Some(Mode::Exclusive),
        "s" => Some(Mode::Shared),
        permits => {
            let (take, of) = permits.split_once('o')?;
            Some(Mode::Permits { take: take.parse().ok()?, of: of.strip_prefix('f')?.parse().ok()? })
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::error::ErrorKind;

    const X: Mode = Mode::Exclusive;
    const S: Mode = Mode::Shared;
    const P: Mode = Mode::Permits { take: 1, of: 3 };

    fn queue(modes: &[Mode]) -> Ordered<(usize, Mode)> {
        Ordered::new(modes.iter().copied().enumerate().collect(), |entry| entry.1)
    }

    #[test]
    fn each_has_its_place_and_is_kept_out_by_the_nearest_who_leave_no_room() {
        use Position::{In, Waits};
        // Modes in order of arrival; the position of the last entry, and its blockers.
        for (modes, position, blockers) in [
            (&[X][..], In, &[][..]),
            (&[X, X], Waits(0), &[0]),
            (&[X, X, X], Waits(1), &[1]),
            (&[S, S, S], In, &[]),
            (&[X, S, S, S], Waits(2), &[0]),
            (&[S, S, X], Waits(0), &[1]),
            (&[S, S, X, S], Waits(1), &[2]),
            (&[S, X, S, X], Waits(2), &[2]),
            (&[P, P, P], In, &[]),
            (&[P, P, P, P, P, P], Waits(2), &[4, 3, 2]),
        ] {
            let (queue, last) = (queue(modes), modes.len() - 1);
            let found: Vec<_> = queue.blockers(last).iter().map(|entry| entry.0).collect();
            assert_eq!((queue.position(Some(last)), &found[..]), (position, blockers), "{modes:?}");
            assert_eq!((queue.before(Some(last)).len(), queue.before(None).len()), (last, modes.len()));
            assert_eq!(queue.holders().len() + queue.waiters().len(), modes.len());
        }
        assert_eq!(queue(&[X]).position(None), Position::Gone);
    }

    #[test]
    fn a_newcomer_enters_only_beside_all_who_are_there() {
        for (modes, mine, admits) in [
            (&[][..], P, true),
            (&[X], S, false),
            (&[S], X, false),
            (&[S, S], S, true),
            (&[S, X], S, false),
            (&[P, P], P, true),
            (&[P, P, P], P, false),
        ] {
            assert_eq!(queue(modes).admits(mine).unwrap(), admits, "{modes:?}");
        }
    }

    #[test]
    fn those_who_came_first_say_how_a_key_is_used() {
        let mixed = queue(&[X, P]);
        assert!(mixed.check(X, Some(0)).is_ok() && mixed.position(Some(0)) == Position::In);
        assert_eq!(mixed.check(P, Some(1)).unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(mixed.check(P, None).unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(mixed.admits(P).unwrap_err().kind(), ErrorKind::Invalid);
    }

    fn modes() -> impl Strategy<Value = Vec<Mode>> {
        let locks = proptest::collection::vec(prop_oneof![Just(X), Just(S)], 1..12);
        let permits = (1u32..6).prop_flat_map(|of| {
            proptest::collection::vec((1..=of).prop_map(move |take| Mode::Permits { take, of }), 1..12)
        });
        prop_oneof![locks, permits]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

        /// Whichever other entries leave, a waiter cannot be admitted while those it watches remain. So no wake is missed.
        #[test]
        fn nobody_enters_past_those_it_watches(modes in modes(), leaves in proptest::collection::vec(any::<bool>(), 12)) {
            let (queue, last) = (queue(&modes), modes.len() - 1);
            let (holds, blockers) = (queue.position(Some(last)) == Position::In, queue.blockers(last));
            prop_assert_eq!(holds, blockers.is_empty());
            let stay = queue.entries[..last].iter().zip(&leaves)
                .filter(|(entry, leaves)| !**leaves || blockers.contains(entry))
                .map(|(entry, _)| entry.1);
            if !holds {
                prop_assert!(!admission::fits(stay, modes[last]));
            }
        }
    }
}
