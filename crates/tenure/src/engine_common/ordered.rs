//! The queue of a lock on a store that orders entries but does not decide who holds the lock: etcd and ZooKeeper.
//!
//! An entry is admitted when it is compatible with all older entries, whether they hold or wait. Every client that
//! reads the queue therefore reaches the same result, and the store's sequence number for an entry can serve as its
//! fencing token. This module performs no I/O.

use super::admission;
use crate::base::error::Result;
use crate::contract::Mode;

/// The holders and waiters of a key, in order of arrival. `E` is the engine's type for an entry.
#[derive(Clone, Debug)]
pub(crate) struct Ordered<E> {
    pub(crate) entries: Vec<E>,
    mode_of: fn(&E) -> Mode,
    /// The number of entries at the front that hold the lock.
    holder_count: usize,
}

/// The position of an entry in its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Position {
    /// The entry holds the lock.
    Holds,
    /// The entry waits behind this many other waiters.
    Waits(usize),
    /// The entry is not in the queue.
    Gone,
}

impl<E> Ordered<E> {
    /// `entries` must be sorted from oldest to newest.
    pub(crate) fn new(entries: Vec<E>, mode_of: fn(&E) -> Mode) -> Ordered<E> {
        let holder_count = admission::admitted([], entries.iter().map(mode_of));
        Ordered { entries, mode_of, holder_count }
    }

    pub(crate) fn holders(&self) -> &[E] {
        &self.entries[..self.holder_count]
    }

    pub(crate) fn waiters(&self) -> &[E] {
        &self.entries[self.holder_count..]
    }

    /// The position of the entry at `index`, where `None` stands for an entry that was not found.
    pub(crate) fn position(&self, index: Option<usize>) -> Position {
        match index {
            None => Position::Gone,
            Some(index) if index < self.holder_count => Position::Holds,
            Some(index) => Position::Waits(index - self.holder_count),
        }
    }

    /// The entries before `index`, or all entries for `None`.
    pub(crate) fn predecessors(&self, index: Option<usize>) -> &[E] {
        &self.entries[..index.unwrap_or(self.entries.len())]
    }

    /// Checks that an entry at `index`, or a new one for `None`, uses the key in the same way as the oldest entry.
    ///
    /// # Errors
    /// `Invalid` if the modes cannot share a queue, such as permits and an exclusive lock.
    pub(crate) fn check_mode(&self, mode: Mode, index: Option<usize>) -> Result<()> {
        admission::check(mode, self.predecessors(index).first().map(self.mode_of))
    }

    /// Whether a new entry would hold the lock immediately.
    ///
    /// # Errors
    /// As for [`check_mode`](Ordered::check_mode).
    pub(crate) fn admits(&self, mode: Mode) -> Result<bool> {
        self.check_mode(mode, None)?;
        Ok(admission::fits(self.entries.iter().map(self.mode_of), mode))
    }

    /// The nearest predecessors that together leave no room for the entry at `index`. The entry cannot be admitted
    /// while all of them exist, so it does not need to watch any others.
    #[cfg(any(test, feature = "zookeeper"))]
    pub(crate) fn blockers(&self, index: usize) -> Vec<&E> {
        if index < self.holder_count {
            return Vec::new();
        }
        let weight = |entry: &E| admission::weight((self.mode_of)(entry));
        let (amount, total) = weight(&self.entries[index]);
        let room = total.saturating_sub(amount);
        let mut taken = 0_u64;
        let mut blockers = Vec::new();
        for entry in self.entries[..index].iter().rev() {
            blockers.push(entry);
            taken = taken.saturating_add(weight(entry).0);
            if taken > room {
                break;
            }
        }
        // Drop the entries that are not needed to block this one, such as readers between it and a writer.
        blockers.retain(|entry| {
            let taken_by_others = taken - weight(entry).0;
            let is_needed = taken_by_others <= room;
            if !is_needed {
                taken = taken_by_others;
            }
            is_needed
        });
        blockers
    }
}

/// Formats a mode for the name of an entry. This is part of the stored format.
pub(crate) fn format_mode(mode: Mode) -> String {
    match mode {
        Mode::Exclusive => "x".to_owned(),
        Mode::Shared => "s".to_owned(),
        Mode::Permits { take, of } => format!("{take}of{of}"),
    }
}

/// The inverse of [`format_mode`].
pub(crate) fn parse_mode(text: &str) -> Option<Mode> {
    match text {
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
    use crate::base::error::ErrorKind;

    const X: Mode = Mode::Exclusive;
    const S: Mode = Mode::Shared;
    const P: Mode = Mode::Permits { take: 1, of: 3 };

    fn queue(modes: &[Mode]) -> Ordered<(usize, Mode)> {
        Ordered::new(modes.iter().copied().enumerate().collect(), |entry| entry.1)
    }

    #[test]
    fn an_entry_is_blocked_by_the_nearest_predecessors_that_leave_no_room() {
        use Position::{Holds, Waits};
        // Each row has the modes in order of arrival, and the position and blockers of the last entry.
        for (modes, position, blockers) in [
            (&[X][..], Holds, &[][..]),
            (&[X, X], Waits(0), &[0]),
            (&[X, X, X], Waits(1), &[1]),
            (&[S, S, S], Holds, &[]),
            (&[X, S, S, S], Waits(2), &[0]),
            (&[S, S, X], Waits(0), &[1]),
            (&[S, S, X, S], Waits(1), &[2]),
            (&[S, X, S, X], Waits(2), &[2]),
            (&[P, P, P], Holds, &[]),
            (&[P, P, P, P, P, P], Waits(2), &[4, 3, 2]),
        ] {
            let queue = queue(modes);
            let last = modes.len() - 1;
            let found: Vec<_> = queue.blockers(last).iter().map(|entry| entry.0).collect();
            assert_eq!((queue.position(Some(last)), &found[..]), (position, blockers), "{modes:?}");
            assert_eq!(
                (queue.predecessors(Some(last)).len(), queue.predecessors(None).len()),
                (last, modes.len())
            );
            assert_eq!(queue.holders().len() + queue.waiters().len(), modes.len());
        }
        assert_eq!(queue(&[X]).position(None), Position::Gone);
    }

    #[test]
    fn a_new_entry_is_admitted_only_if_it_is_compatible_with_all_others() {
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
    fn the_oldest_entry_determines_how_a_key_is_used() {
        let mixed = queue(&[X, P]);
        assert!(mixed.check_mode(X, Some(0)).is_ok() && mixed.position(Some(0)) == Position::Holds);
        assert_eq!(mixed.check_mode(P, Some(1)).unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(mixed.check_mode(P, None).unwrap_err().kind(), ErrorKind::Invalid);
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

        /// A waiter that watches only its blockers misses no wakeup, whichever other entries leave.
        #[test]
        fn a_waiter_is_not_admitted_while_its_blockers_exist(modes in modes(), leaves in proptest::collection::vec(any::<bool>(), 12)) {
            let queue = queue(&modes);
            let last = modes.len() - 1;
            let holds = queue.position(Some(last)) == Position::Holds;
            let blockers = queue.blockers(last);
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
