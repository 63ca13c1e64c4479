//! Which waiters of a queue may enter: a pure function, so that it can be tested exhaustively.
//!
//! One rule makes a mutex, a writer-fair read-write lock and a strict semaphore: a waiter is admitted when its weight fits
//! together with those of all holders and of all waiters ahead of it.

use std::time::Duration;

use crate::engine::Mode;
use crate::error::{Error, ErrorKind, Result};
use crate::key::Owner;
use crate::time::refresh_interval;

/// The total of a key without permits, all of which an exclusive holder takes.
const WHOLE: u64 = u64::MAX / 2;

/// Timers round down to whole milliseconds, so a waiter refreshes slightly after a hold expires.
const AFTER_EXPIRY: Duration = Duration::from_millis(2);

/// How much a mode takes, of how much.
pub(in crate::engine) const fn weight(mode: Mode) -> (u64, u64) {
    match mode {
        Mode::Exclusive => (WHOLE, WHOLE),
        Mode::Shared => (1, WHOLE),
        Mode::Permits { take, of } => (take as u64, of as u64),
    }
}

/// Whether `mine` fits beside all of `ahead`.
pub(in crate::engine) fn fits(ahead: impl IntoIterator<Item = Mode>, mine: Mode) -> bool {
    let (amount, total) = weight(mine);
    let taken = ahead.into_iter().fold(0u64, |sum, mode| sum.saturating_add(weight(mode).0));
    taken.saturating_add(amount) <= total
}

/// How many from the head of `waiting` are admitted beside the `held` ones.
///
/// Weights only add up along the queue, so a waiter that does not fit blocks all behind it: the admitted waiters are always a
/// prefix of the queue.
pub(in crate::engine) fn admitted(
    held: impl IntoIterator<Item = Mode>,
    waiting: impl IntoIterator<Item = Mode>,
) -> usize {
    let mut taken = held.into_iter().fold(0u64, |sum, mode| sum.saturating_add(weight(mode).0));
    let enters = |mode: &Mode| {
        let (amount, total) = weight(*mode);
        taken = taken.saturating_add(amount);
        taken <= total
    };
    waiting.into_iter().take_while(enters).count()
}

/// Refuses a mode that cannot be compared with the one a key is used in.
pub(in crate::engine) fn check(mode: Mode, in_use: Option<Mode>) -> Result<()> {
    let refuse = |what: String| Err(Error::new(ErrorKind::Invalid, what));
    match (mode, in_use) {
        (Mode::Permits { of, .. }, Some(Mode::Permits { of: stored, .. })) if of != stored => {
            refuse(format!(
                "the key has a total of {stored} permits, not {of}; all clients of a key must use the same total"
            ))
        }
        (Mode::Permits { .. }, Some(Mode::Exclusive | Mode::Shared)) => {
            refuse("the key is used as a lock, not by permits".to_owned())
        }
        (Mode::Exclusive | Mode::Shared, Some(Mode::Permits { of, .. })) => {
            refuse(format!("the key is used by permits of {of}, not as a lock"))
        }
        _ => Ok(()),
    }
}

/// The mode a key is used in by others than `owner`, who may change its own.
pub(in crate::engine) fn in_use(all: impl IntoIterator<Item = (Owner, Mode)>, owner: Owner) -> Option<Mode> {
    let mut used = all.into_iter();
    used.find(|(who, mode)| *who != owner || matches!(mode, Mode::Permits { .. })).map(|(_, mode)| mode)
}

/// When to refresh: the first waiter when a hold may expire, the others when their queue entries need it.
pub(in crate::engine) fn ask_within(
    ahead: Option<usize>,
    holds_end: impl IntoIterator<Item = Duration>,
    term: Duration,
) -> Duration {
    let recheck = refresh_interval(term);
    match (ahead, holds_end.into_iter().min()) {
        (Some(0), Some(soonest)) => (soonest + AFTER_EXPIRY).min(recheck),
        _ => recheck,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn lock_mode() -> impl Strategy<Value = Mode> {
        prop_oneof![1 => Just(Mode::Exclusive), 3 => Just(Mode::Shared)]
    }

    fn modes() -> impl Strategy<Value = Vec<Mode>> {
        let locks = proptest::collection::vec(lock_mode(), 0..12);
        let permits = (1u32..8).prop_flat_map(|of| {
            proptest::collection::vec((1..=of).prop_map(move |take| Mode::Permits { take, of }), 0..12)
        });
        prop_oneof![locks, permits]
    }

    /// A reachable state of a queue: the owners arrived in order and none has left.
    fn arrived(all: &[Mode]) -> (Vec<Mode>, Vec<Mode>) {
        let inside = admitted([], all.iter().copied());
        (all[..inside].to_vec(), all[inside..].to_vec())
    }

    fn together(held: &[Mode]) -> bool {
        let sum: u64 = held.iter().map(|mode| weight(*mode).0).sum();
        held.first().is_none_or(|mode| sum <= weight(*mode).1)
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 2_000, failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn nobody_admissible_sleeps_and_none_is_admitted_who_does_not_fit(
            all in modes(),
            leaving in proptest::collection::vec(any::<prop::sample::Index>(), 0..6),
        ) {
            let (mut held, mut waiting) = arrived(&all);
            for leaver in leaving {
                if held.is_empty() { break; }
                held.remove(leaver.index(held.len()));
                let inside = admitted(held.iter().copied(), waiting.iter().copied());
                held.extend(waiting.drain(..inside));
                prop_assert!(together(&held));
                if let Some(head) = waiting.first() {
                    prop_assert!(!fits(held.iter().copied(), *head), "the head could enter, and sleeps");
                }
            }
            prop_assert!(!held.is_empty() || waiting.is_empty(), "a free key has no waiters");
        }

        #[test]
        fn a_release_wakes_at_most_those_it_admits(all in modes()) {
            let (held, waiting) = arrived(&all);
            for leaver in 0..held.len() {
                let mut rest = held.clone();
                let freed = weight(rest.remove(leaver)).0;
                let woken = admitted(rest, waiting.iter().copied());
                let taken: u64 = waiting[..woken].iter().map(|mode| weight(*mode).0).sum();
                let spare = held.first().map_or(0, |mode| {
                    weight(*mode).1 - held.iter().map(|mode| weight(*mode).0).sum::<u64>()
                });
                prop_assert!(taken <= freed + spare);
            }
        }

        #[test]
        fn nobody_passes(all in modes(), newcomer in lock_mode()) {
            let (held, waiting) = arrived(&all);
            let lock = all.iter().all(|mode| matches!(mode, Mode::Exclusive | Mode::Shared));
            if lock && !waiting.is_empty() {
                prop_assert!(!fits(held.iter().chain(&waiting).copied(), newcomer));
            }
        }
    }

    #[test]
    fn one_key_has_one_total_and_the_message_names_it() {
        let stored = Some(Mode::Permits { take: 1, of: 5 });
        let error = check(Mode::Permits { take: 1, of: 4 }, stored).unwrap_err();
        assert!(error.to_string().contains("total of 5 permits, not 4"), "{error}");
        assert!(check(Mode::Permits { take: 5, of: 5 }, stored).is_ok());
        assert!(check(Mode::Exclusive, stored).is_err());
        assert!(check(Mode::Permits { take: 1, of: 1 }, Some(Mode::Shared)).is_err());
        assert!(check(Mode::Shared, Some(Mode::Exclusive)).is_ok());
    }
}
